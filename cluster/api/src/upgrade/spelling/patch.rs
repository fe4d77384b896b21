//! Merge patches of a VM, which may have typed fields or old spellings.

use serde_json::Value;

use super::{Words, typed, variables};
use crate::vm::{Stdio, VmSpec};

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
