//! Who looks after a restored VM, and when it ends. Pure.

use std::collections::BTreeMap;

use blixard_api::annotations::SANDBOX;
use blixard_api::application::OWNER_LABELS;
use blixard_api::expiry::ExpiryAction;
use blixard_api::vm::VmSpec;
use serde_json::{Map, Value, json};

use super::format::Vm;
use crate::state::backup_restore::RestoreItem;
use crate::state::{State, upgrade};

/// Removes the labels by which an application or a job would take a copy for its own.
pub(super) fn disown(labels: &mut BTreeMap<String, String>) {
    labels.retain(|label, _| !label.starts_with(OWNER_LABELS));
}

/// A copy belongs to the user who asks for it, and stays until that user removes it.
pub(super) fn make_copy(spec: &mut VmSpec, notes: &mut Vec<String>) {
    disown(&mut spec.labels);
    spec.annotations.remove(SANDBOX);
    if spec.auto_remove.take().is_some() {
        notes.push("the copy is not removed at its end, although its original had --rm".to_owned());
    }
    if spec.expiry.take().is_some() {
        notes.push("the copy does not expire, although its original had --ttl".to_owned());
    }
}

/// Gives a VM back to its owner. Returns whether its time to live begins only with its first start.
pub(super) fn give_back(
    state: &State,
    (item, vm): (&RestoreItem, &Vm),
    spec: &mut VmSpec,
    notes: &mut Vec<String>,
) -> bool {
    // A fork of a sandbox has the same annotation, and is no sandbox because that names another VM.
    if let Some(text) = spec.annotations.get_mut(SANDBOX)
        && let Ok(mut record) = serde_json::from_str::<Map<String, Value>>(text)
        && vm.id.is_some_and(|id| record.get("id") == Some(&json!(id)))
    {
        record.insert("id".to_owned(), json!(item.id));
        *text = Value::Object(record).to_string();
    }
    // Its user may have decided to keep it since the backup.
    if let Some(replaced) = item.replaces.and_then(|id| state.vm(id)) {
        (spec.auto_remove, spec.expiry) = (replaced.spec.auto_remove, replaced.spec.expiry);
    }
    if spec.auto_remove.is_some() {
        notes.push("a VM with --rm is removed at its end; to keep it: blixard update VM --keep".to_owned());
    }
    let is_removed = spec.expiry.is_some_and(|expiry| expiry.action == ExpiryAction::Remove);
    // A suspended VM comes back stopped, and a stopped one would expire before its owner has returned.
    let awaits_start = is_removed && !item.starts && (vm.ran || !vm.aged);
    if awaits_start && !upgrade::is_finished(state) {
        spec.expiry = None;
        notes.push(
            "a VM with --ttl that is not started has lost it, because an upgrade is under way".to_owned(),
        );
        return false;
    }
    if is_removed {
        notes.push(
            "a VM with --ttl gets its whole time again; to keep it: blixard update VM --ttl never".to_owned(),
        );
    }
    awaits_start
}
