//! The digests of secrets and configs depend on a key. A plain one would let viewers guess weak passwords.

use blixard_api::application::key_name;
use blixard_api::application_spec::FILES;
use blixard_api::attachments::DiskCopy;

use super::files::short_digest;
use super::layout::label_deliveries;
use crate::wanted::ComposeService;

/// The form of a plain digest that may be stored.
pub fn digest(key: &str, plain: &str) -> String {
    format!("{}:{}", key_name(key).unwrap_or_default(), short_digest(&(key, plain)))
}

/// Whether a copy of a service that was read from a file is a secret or a config.
pub fn is_secret(service: &ComposeService, copy: &DiskCopy) -> bool {
    service.details.get(&copy.path).is_some_and(|details| details.is_copy && details.must_exist)
}

/// Replaces the plain digests of these copies, also in the label. `new` gets the path and the plain digest.
pub fn replace(service: &mut ComposeService, new: impl Fn(&str, &str) -> String) {
    let mut copies = service.attachments.copies.clone();
    for copy in copies.iter_mut().filter(|copy| is_secret(service, copy)) {
        copy.digest = copy.digest.as_deref().map(|plain| new(&copy.path, plain));
    }
    if copies == service.attachments.copies {
        return;
    }
    // Unchanged VMs with their files on their disks are recognised by a label that they have already.
    let label = service.spec.labels.get(FILES).cloned();
    label_deliveries(service);
    let older = label.filter(|label| service.spec.labels.get(FILES) != Some(label));
    service.attachments.copies = copies;
    label_deliveries(service);
    service.spec.labels.extend(older.map(|label| (FILES.to_owned(), label)));
}
