//! Gives an application the form that version 0.1.0 gave it, while its data cannot move to volumes.
//! Folders and anonymous volumes are then on the disks of the VMs.

use std::collections::BTreeSet;
use std::mem::take;

use blixard_api::application_spec::FILES;
use blixard_api::health::HealthSpec;

use super::files::content_digest;
use crate::error::ManifestError;
use crate::networks;
use crate::wanted::{ComposeService, Wanted};

/// Size of a volume whose compose file states none. Volumes of that version do not grow.
const VOLUME_MIB: u64 = 8 << 10;

/// A field that has no older form, if the application uses one.
pub fn impossible(wanted: &Wanted) -> Option<&'static str> {
    wanted.services.iter().chain(&wanted.jobs).find_map(|service| {
        let fields = [
            (service.spec.health.as_ref().is_some_and(HealthSpec::connects), "an HTTP or TCP health check"),
            (!service.volumes_from.is_empty(), "volumes_from"),
            (service.job.is_some() && !service.files.is_empty(), "a folder for a job"),
            (service.details.values().any(|it| it.content.is_some()), "a secret or config without a file"),
            (
                service.attachments.secrets.iter().any(|it| it.path.is_some()),
                "a secret outside of /run/secrets",
            ),
        ];
        fields.into_iter().find_map(|(is_used, field)| is_used.then_some(field))
    })
}

/// Returns what is left out.
///
/// # Errors
/// A file cannot be read.
pub fn lower(wanted: &mut Wanted) -> Result<BTreeSet<&'static str>, ManifestError> {
    let mut left_out = BTreeSet::from_iter(networks::lower(wanted));
    let usual_mib = wanted.together.then_some(VOLUME_MIB);
    for volume in &mut wanted.volumes {
        volume.size_mib = volume.size_mib.or(usual_mib);
        left_out.extend(take(&mut volume.shared).then_some("shared volumes"));
    }
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        left_out.extend(blixard_api::upgrade::first_release::lower(&mut service.spec));
        left_out.extend(service.use_volumes_for_folders(|_| true).then_some("driver_opts"));
        left_out.extend(drop_options(service));
        if wanted.together {
            left_out.insert("a fresh root layer after a change");
            left_out.extend(service.data_on_disk.map(|_| "volumes for the data on the disks of VMs"));
        }
        for mount in &mut service.attachments.mounts {
            mount.size_mib = mount.size_mib.or(usual_mib);
        }
        service.folders.retain(|folder| !folder.is_missing());
        service.base.files.retain(|files| service.folders.iter().any(|folder| folder.to == files.to));
        if !service.files.is_empty() {
            let digest = content_digest(service)?;
            service.spec.labels.insert(FILES.into(), digest);
        }
    }
    Ok(left_out)
}

fn drop_options(service: &mut ComposeService) -> impl Iterator<Item = &'static str> + use<> {
    const OWNERS: &str = "uid, gid and mode";
    let attachments = &mut service.base.attachments;
    attachments.anonymous.clear();
    let mut fields = vec![
        (!take(&mut attachments.tmpfs).is_empty(), "tmpfs"),
        (!take(&mut attachments.anonymous_options).is_empty(), "options of anonymous volumes"),
        (attachments.shm_bytes.take().is_some(), "shm_size"),
        (take(&mut attachments.read_only_root), "read_only"),
        (service.details.values().any(|it| it.uid.or(it.gid).or(it.mode).is_some()), OWNERS),
    ];
    for mount in &mut attachments.mounts {
        fields.extend([(mount.subpath.take().is_some(), "subpath"), (take(&mut mount.no_copy), "nocopy")]);
    }
    for secret in &mut attachments.secrets {
        fields.push((secret.has_file_options(), OWNERS));
        (secret.uid, secret.gid, secret.mode) = (None, None, None);
    }
    fields.into_iter().filter_map(|(was_set, field)| was_set.then_some(field))
}
