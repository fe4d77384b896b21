//! Finds the files of a service that the cluster has stored, for a rollback or for further replicas. Others
//! of the same name do not count: this may be another folder.

use std::path::Path;

use blixard_api::application::key_name;
use blixard_api::application_spec::FILES;

use super::files::{content_digest, folder_of};
use super::keyed;
use super::layout::{digest, label_deliveries};
use crate::wanted::ComposeService;

/// Gives a service its `folders`, if this computer has all that a new VM needs. `key` is that of its secrets.
pub fn find_again(service: &mut ComposeService, base: &Path, key: Option<&str>) {
    service.folders = service.files.iter().filter_map(|files| folder_of(files, base, true).ok()).collect();
    let is_same = |to: &str, known: Option<&String>| {
        let key = key.filter(|_| known.is_some_and(|known| key_name(known).is_some()));
        let stored = |plain: String| key.map(|key| keyed::digest(key, &plain)).unwrap_or(plain);
        digest(service, to).is_ok_and(|now| now.map(stored).as_ref() == known)
    };
    let is_found = if service.copies_in_place() {
        content_digest(service).ok().as_ref() == service.spec.labels.get(FILES)
    } else {
        service.attachments.copies.iter().all(|copy| is_same(&copy.path, copy.digest.as_ref()))
    };
    // A volume has its files already.
    let mut mounts = service.attachments.mounts.clone();
    for mount in &mut mounts {
        mount.digest.take_if(|known| !is_same(&mount.path, Some(&*known)));
    }
    if mounts != service.attachments.mounts {
        service.attachments.mounts = mounts;
        label_deliveries(service);
    }
    if !is_found {
        service.folders.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::own;
    use crate::storage::{files, layout, upgrade};
    use crate::tree::yaml;

    #[test]
    fn only_the_files_that_were_applied_are_copied_into_new_vms() {
        let folder = tempfile::tempdir().unwrap();
        let write = |text: &str| std::fs::write(folder.path().join("site.conf"), text).unwrap();
        let text = "name: shop\nvms: {web: {image: nginx, volumes: ['./site.conf:/etc/site.conf']}}";
        let mut wanted = own::read(&yaml(text).unwrap(), None, &|_| None).unwrap();
        write("one");
        files::complete(&mut wanted, folder.path(), false).unwrap();
        let mut stacked = wanted.services[0].clone();
        layout::arrange_on_disk(&mut stacked, folder.path(), &|_, _| None).unwrap();
        upgrade::lower(&mut wanted).unwrap();
        assert_eq!(stacked.spec.labels, wanted.services[0].spec.labels);
        let found = || {
            [&stacked, &wanted.services[0]].map(|service| {
                let mut again = ComposeService::from(service.base.clone());
                find_again(&mut again, folder.path(), None);
                assert_eq!(again.base, service.base);
                again.folders.len()
            })
        };
        assert_eq!(found(), [1, 1]);
        write("two");
        assert_eq!(found(), [0, 0]);
        std::fs::remove_file(folder.path().join("site.conf")).unwrap();
        assert_eq!(found(), [0, 0]);
    }
}
