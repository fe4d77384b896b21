//! The tables `[[hooks]]` of a node's settings, and their checks.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use blixard_service::Reading;
use serde::{Deserialize, Serialize};

use super::http::Endpoint;

/// Maximum number of hooks.
const HOOKS_MAX: usize = 32;
/// Possible timeouts of one hook in milliseconds.
const TIMEOUTS_MS: RangeInclusive<u64> = 10..=300_000;
/// Longest time for all hooks of one request together, in milliseconds. Clients wait for a minute.
const BEFORE_MS_MAX: u64 = 30_000;

/// When a hook runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Event {
    /// A user asks for a new VM, a fork or a job, or for another configuration of one.
    BeforeCreate,
    /// The guest of a VM is ready.
    AfterStart,
    /// A user asks to stop or restart a VM.
    BeforeStop,
    /// A VM has ended.
    AfterStop,
    /// A user asks to remove a VM or a job.
    BeforeDelete,
    /// A VM has failed or is unhealthy.
    OnFailure,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::BeforeCreate => "before-create",
            Self::AfterStart => "after-start",
            Self::BeforeStop => "before-stop",
            Self::AfterStop => "after-stop",
            Self::BeforeDelete => "before-delete",
            Self::OnFailure => "on-failure",
        })
    }
}

/// What happens to a request when its hook gives no answer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnError {
    /// The request fails.
    #[default]
    Refuse,
    /// The request continues.
    Allow,
}

/// One hook.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct HookSettings {
    /// Name, for messages and the log.
    pub name: String,
    /// When it runs.
    pub on: Vec<Event>,
    /// Program and arguments.
    pub command: Vec<String>,
    /// URL that gets a POST request.
    pub url: Option<String>,
    /// File with a bearer token for the URL.
    pub token_file: Option<PathBuf>,
    /// File with the certificate authorities of the URL, instead of those of the host.
    pub ca_file: Option<PathBuf>,
    /// It runs only for these projects. Empty: for all.
    pub projects: Vec<String>,
    /// Hooks with lower numbers run first.
    pub order: i32,
    /// Longest time of one run, with all tries.
    pub timeout_ms: u64,
    /// See [`OnError`].
    pub on_error: OnError,
}

impl Default for HookSettings {
    fn default() -> Self {
        Self {
            name: String::new(),
            on: Vec::new(),
            command: Vec::new(),
            url: None,
            token_file: None,
            ca_file: None,
            projects: Vec::new(),
            order: 0,
            timeout_ms: 5000,
            on_error: OnError::default(),
        }
    }
}

impl fmt::Debug for HookSettings {
    /// Leaves out command and URL, which may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hook({})", self.name)
    }
}

/// The timeouts of `wanted` by their names, if these hooks differ from the `running` ones in nothing else.
/// Otherwise the sums of the timeouts were checked for other hooks than those that run.
pub fn new_timeouts(running: &[HookSettings], wanted: &[HookSettings]) -> Option<BTreeMap<String, u64>> {
    let rest = |hook: &HookSettings| HookSettings { timeout_ms: 0, ..hook.clone() };
    let is_same = running.iter().map(rest).eq(wanted.iter().map(rest));
    is_same.then(|| wanted.iter().map(|hook| (hook.name.clone(), hook.timeout_ms)).collect())
}

/// Notes everything that is wrong with the hooks.
pub fn check(hooks: &[HookSettings], reading: &mut Reading) {
    if hooks.len() > HOOKS_MAX {
        reading.wrong_table("hooks", "are too many", &format!("at most {HOOKS_MAX}"));
    }
    for (index, hook) in hooks.iter().enumerate() {
        let field = |key: &str| format!("hooks[{index}].{key}");
        if let Err(form) = blixard_api::check_name(&hook.name, false) {
            reading.wrong(&field("name"), &hook.name, "is not a name", &form);
        } else if hooks.iter().take(index).any(|other| other.name == hook.name) {
            reading.wrong(&field("name"), &hook.name, "is the name of an earlier hook", "a name of its own");
        }
        if hook.on.is_empty() {
            let all =
                "a list of before-create, after-start, before-stop, after-stop, before-delete, on-failure";
            reading.wrong_table(&field("on"), "names no event", all);
        }
        for project in &hook.projects {
            if let Err(form) = blixard_api::check_name(project, false) {
                reading.wrong(&field("projects"), project, "is not a name", &form);
            }
        }
        reading.within(&field("timeout-ms"), hook.timeout_ms, &TIMEOUTS_MS);
        match (hook.command.first(), &hook.url) {
            (Some(program), None) => {
                if !Path::new(program).is_absolute() || !Path::new(program).is_file() {
                    reading.wrong(
                        &field("command"),
                        program,
                        "is not a file",
                        "the absolute path of a program",
                    );
                }
                if hook.token_file.is_some() || hook.ca_file.is_some() {
                    reading.wrong_table(
                        &field("command"),
                        "has token-file or ca-file",
                        "these only with url",
                    );
                }
            }
            (None, Some(url)) => {
                if let Err(reason) = Endpoint::new(url, hook) {
                    reading.wrong_table(&field("url"), &reason, "http://HOST/PATH or https://HOST/PATH");
                }
            }
            _ => reading.wrong_table(&format!("hooks[{index}]"), "needs one target", "either command or url"),
        }
    }
    for event in [Event::BeforeCreate, Event::BeforeStop, Event::BeforeDelete] {
        let timeouts = hooks.iter().filter(|hook| hook.on.contains(&event)).map(|hook| hook.timeout_ms);
        let sum = timeouts.fold(0, u64::saturating_add);
        if sum > BEFORE_MS_MAX {
            let reason =
                format!("the timeouts for {event} are {sum} ms together, and a request waits for them");
            reading.wrong_table("hooks", &reason, &format!("at most {BEFORE_MS_MAX} ms"));
        }
    }
}
