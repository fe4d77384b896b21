//! Merge patches of a VM, which may have typed fields or old spellings.

use serde_json::{Value, json};

use super::spelling::{Words, store, typed, variables};
use crate::update::{merge, spec_difference};
use crate::vm::{Stdio, VmSpec};

/// The members of a patch that a node of 0.1.0 would refuse or misunderstand.
const AFFECTED: [&str; 6] = ["stdio", "cold", "awaits_files", "cloud_init", "cmdline", "restart"];

/// Whether the command line in a patch has the old spelling of an option.
fn has_words(patch: &Value) -> bool {
    patch.pointer("/spec/cmdline").and_then(Value::as_str).is_some_and(|text| Words::of(text).others != text)
}

/// What a patch is merged into: the typed form, except for the options that the patch spells the old way.
pub fn patch_base(stored: &VmSpec, patch: &Value) -> VmSpec {
    let names = |path: &str| patch.pointer(&format!("/spec/{path}")).is_some();
    let mut base = typed(stored);
    if has_words(patch) {
        // The program knows the words, so it has left out the others on purpose.
        (base.stdio, base.cold, base.awaits_files) = (Stdio::default(), false, false);
    }
    for (name, field) in variables(&mut base.cloud_init) {
        field.take_if(|_| names(&format!("env/{name}")) || patch.pointer("/spec/env") == Some(&Value::Null));
    }
    if !names("restart/after_boot") {
        base.restart = stored.restart.clone();
    }
    base
}

/// Gives a stored form the first earlier command line with the same meaning, unless `patch` spells out the
/// words. Another order would count as a change, and need a restart.
pub fn keep_word_order(spec: &mut VmSpec, earlier: &[&VmSpec], patch: Option<&Value>) {
    let words = Words::of(&spec.cmdline);
    let same = earlier.iter().find(|earlier| Words::of(&earlier.cmdline) == words);
    if let Some(same) = same.filter(|_| !patch.is_some_and(has_words)) {
        spec.cmdline.clone_from(&same.cmdline);
    }
}

/// Whether a node of 0.1.0 needs [`stored_patch`] instead of this patch.
pub fn depends_on_spelling(patch: &Value) -> bool {
    patch.get("spec").is_some_and(|spec| AFFECTED.iter().any(|name| spec.get(name).is_some()))
}

/// The same patch with old spellings, for a VM whose specification a node has sent as `present`. `None` if
/// the patch can be sent as it is: that node has shown typed fields, or will refuse the patch anyway.
pub fn stored_patch(present: &VmSpec, patch: &Value) -> Option<Value> {
    let mut stored = present.clone();
    store(&mut stored);
    if stored != *present {
        return None;
    }
    let mut wanted = json!(patch_base(present, patch));
    merge(&mut wanted, patch.get("spec")?.clone());
    let mut wanted: VmSpec = serde_json::from_value(wanted).ok()?;
    store(&mut wanted);
    keep_word_order(&mut wanted, &[present], Some(patch));
    let mut patch = patch.clone();
    // Other members stay even if they change nothing: an image that a patch names is looked up again.
    let members = patch.get_mut("spec")?.as_object_mut()?;
    members.retain(|name, _| name != "env" && !AFFECTED.contains(&name.as_str()));
    members.extend(spec_difference(present, &wanted).as_object()?.clone());
    Some(patch)
}
