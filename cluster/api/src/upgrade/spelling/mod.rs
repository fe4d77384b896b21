//! Converts between typed fields and their old spellings. Stored records have the old ones, and the manual
//! allows both. So a specification has three forms:
//!
//! | form | has | used by |
//! |---|---|---|
//! | typed ([`make_typed`]) | only the fields | programs that use the client |
//! | stored ([`store`]) | only the old spellings | the log, the state, plans, and requests of the client |
//! | shown ([`shown`]) | both | responses, and JSON that the command line prints |
//!
//! A field without an old spelling is the same in all three forms, and needs no code here.

mod patch;

use std::mem::take;

use blixard_vmm_api::cloud_init::{SSH_KEYS, USER_DATA};
use blixard_vmm_api::guest::FILES_WORD;
use blixard_vmm_api::streams::StreamMode;
use blixard_vmm_api::template::{COLD_WORD, has_word};

pub use self::patch::{keep_word_order, patch_base};
use crate::placement::RestartWhen;
use crate::vm::{CloudInit, Stdio, VmSpec};

const MODES: [(Stdio, StreamMode); 3] = [
    (Stdio::Recorded, StreamMode::Recorded),
    (Stdio::Followed, StreamMode::Followed),
    (Stdio::Connected, StreamMode::Connected),
];
/// `when` and `limit` of a policy that starts a VM only after a boot of its host.
const AFTER_BOOT: (RestartWhen, Option<u32>) = (RestartWhen::OnFailure, Some(0));

/// The options in a kernel's command line, and its other words.
#[derive(PartialEq, Eq)]
struct Words {
    stdio: Option<Stdio>,
    cold: bool,
    awaits_files: bool,
    others: String,
}

impl Words {
    fn of(cmdline: &str) -> Self {
        let mode = StreamMode::in_cmdline(cmdline);
        let is_option = |word: &str| {
            let is_mode = || StreamMode::in_cmdline(word).is_some_and(|found| found.word() == word);
            word == COLD_WORD || word == FILES_WORD || (mode.is_some() && is_mode())
        };
        Self {
            stdio: MODES.iter().find(|(_, known)| Some(*known) == mode).map(|(stdio, _)| *stdio),
            cold: has_word(cmdline, COLD_WORD),
            awaits_files: has_word(cmdline, FILES_WORD),
            // Splitting at single spaces keeps those within a quoted value.
            others: cmdline.split(' ').filter(|word| !is_option(word)).collect::<Vec<_>>().join(" "),
        }
    }
}

/// The environment variable of each field.
fn variables(data: &mut CloudInit) -> [(&'static str, &mut Option<String>); 2] {
    [(USER_DATA, &mut data.user_data), (SSH_KEYS, &mut data.ssh_keys)]
}

/// The typed fields that are set, among those whose old spelling is a word or a variable.
fn set_options(spec: &VmSpec) -> impl Iterator<Item = &'static str> + use<> {
    let options = [
        ("stdio", spec.stdio != Stdio::default()),
        ("cold", spec.cold),
        ("awaits_files", spec.awaits_files),
        ("cloud_init.user_data", spec.cloud_init.user_data.is_some()),
        ("cloud_init.ssh_keys", spec.cloud_init.ssh_keys.is_some()),
    ];
    options.into_iter().filter_map(|(name, is_set)| is_set.then_some(name))
}

/// Turns off the options of which a program has removed one spelling in its copy of a response.
fn honour_removals(spec: &mut VmSpec) {
    let mut removed = take(&mut spec.mirrored);
    if removed.is_empty() {
        return;
    }
    let mut old = VmSpec { cmdline: spec.cmdline.clone(), env: spec.env.clone(), ..VmSpec::of_image("") };
    make_typed(&mut old);
    removed.retain(|name| ![&*spec, &old].iter().all(|form| set_options(form).any(|set| set == name)));
    if !removed.is_empty() {
        make_typed(spec);
    }
    for name in removed {
        match name.as_str() {
            "stdio" => spec.stdio = Stdio::default(),
            "cold" => spec.cold = false,
            "awaits_files" => spec.awaits_files = false,
            "cloud_init.user_data" => spec.cloud_init.user_data = None,
            "cloud_init.ssh_keys" => spec.cloud_init.ssh_keys = None,
            _ => {}
        }
    }
}

/// Replaces old spellings with typed fields. If an option has both, the old spelling counts: a script that
/// edits a response sends the fields back without knowing them.
pub fn make_typed(spec: &mut VmSpec) {
    honour_removals(spec);
    let words = Words::of(&spec.cmdline);
    spec.stdio = words.stdio.unwrap_or(spec.stdio);
    spec.cold |= words.cold;
    spec.awaits_files |= words.awaits_files;
    spec.cmdline = words.others;
    for (name, field) in variables(&mut spec.cloud_init) {
        *field = spec.env.remove(name).or(field.take());
    }
    let restart = &mut spec.restart;
    if (restart.when, restart.limit) == AFTER_BOOT {
        (restart.when, restart.limit, restart.after_boot) = (RestartWhen::Never, None, true);
    }
}

/// A copy after [`make_typed`].
pub fn typed(spec: &VmSpec) -> VmSpec {
    let mut spec = spec.clone();
    make_typed(&mut spec);
    spec
}

/// Replaces typed fields with their old spellings. Old spellings that are there already stay as they are.
pub fn store(spec: &mut VmSpec) {
    honour_removals(spec);
    let has = Words::of(&spec.cmdline);
    let mode = MODES.iter().find(|(stdio, _)| *stdio == spec.stdio).map(|(_, mode)| mode.word());
    if mode.is_some() {
        spec.stdio = Stdio::default();
    }
    // Stored digests of jobs depend on this order.
    let missing = [
        mode.as_deref().filter(|_| has.stdio.is_none()),
        (take(&mut spec.cold) && !has.cold).then_some(COLD_WORD),
        (take(&mut spec.awaits_files) && !has.awaits_files).then_some(FILES_WORD),
    ];
    for word in missing.into_iter().flatten() {
        let separator = if spec.cmdline.is_empty() { "" } else { " " };
        spec.cmdline.extend([separator, word]);
    }
    for (name, field) in variables(&mut spec.cloud_init) {
        if let Some(text) = field.take() {
            spec.env.entry(name.to_owned()).or_insert(text);
        }
    }
    let restart = &mut spec.restart;
    // With the limit of the old spelling, a program has changed `when` in a response to turn restarts off.
    if take(&mut restart.after_boot) && restart.when == RestartWhen::Never && restart.limit != AFTER_BOOT.1 {
        (restart.when, restart.limit) = AFTER_BOOT;
    }
}

/// A copy with both the typed fields and their old spellings.
pub fn shown(spec: &VmSpec) -> VmSpec {
    let mut spec = spec.clone();
    store(&mut spec);
    let words = Words::of(&spec.cmdline);
    spec.stdio = words.stdio.unwrap_or(spec.stdio);
    (spec.cold, spec.awaits_files) = (words.cold, words.awaits_files);
    for (name, field) in variables(&mut spec.cloud_init) {
        *field = spec.env.get(name).cloned();
    }
    spec.restart.after_boot = (spec.restart.when, spec.restart.limit) == AFTER_BOOT;
    spec.mirrored = set_options(&spec).map(str::to_owned).collect();
    spec
}

/// For `#[serde(with)]`: a view writes the shown form, and reads any form as the typed one.
pub(crate) mod in_view {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::vm::VmSpec;

    pub fn serialize<S: Serializer>(spec: &VmSpec, serializer: S) -> Result<S::Ok, S::Error> {
        super::shown(spec).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<VmSpec, D::Error> {
        let mut spec = VmSpec::deserialize(deserializer)?;
        super::make_typed(&mut spec);
        Ok(spec)
    }
}

#[cfg(test)]
mod tests;
