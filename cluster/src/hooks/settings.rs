//! The tables `[[hooks]]` of a node's settings, and their checks.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::ptr;

use blixard_api::ProjectName;
use garde::Validate;
use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};

use super::http::Endpoint;
use crate::setting_rules::{is_name, require, require_table, within, wrong_table};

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
    /// A user asks for published ports of a service, or for an address of a pool.
    BeforePublish,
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
            Self::BeforePublish => "before-publish",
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

/// One hook. Its rules get the list that contains it.
#[derive(Clone, Deserialize, Validate)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[garde(allow_unvalidated)]
#[garde(context(Vec<HookSettings>))]
#[garde(custom(has_one_target))]
pub struct HookSettings {
    /// Name, for messages and the log.
    #[garde(custom(is_own_name(self)))]
    pub name: String,
    /// When it runs.
    #[garde(custom(has_event))]
    pub on: Vec<Event>,
    /// Program and arguments.
    #[garde(if(cond = self.url.is_none(), custom(is_program), custom(has_no_files(self))))]
    pub command: Vec<String>,
    /// URL that gets a POST request.
    #[garde(inner(if(cond = self.command.is_empty(), custom(is_endpoint(self)))))]
    pub url: Option<String>,
    /// File with a bearer token for the URL.
    pub token_file: Option<PathBuf>,
    /// File with the certificate authorities of the URL, instead of those of the host.
    pub ca_file: Option<PathBuf>,
    /// It runs only for these projects. Empty: for all.
    #[garde(inner(custom(is_name)))]
    pub projects: Vec<ProjectName>,
    /// Hooks with lower numbers run first.
    pub order: i32,
    /// Longest time of one run, with all tries.
    #[garde(custom(within(TIMEOUTS_MS)))]
    pub timeout_ms: u64,
    /// See [`OnError`].
    pub on_error: OnError,
}

impl HookSettings {
    /// The endpoint at `url`, with the files of this hook. The error is the reason.
    pub(super) fn endpoint(&self, url: &str) -> Result<Endpoint, String> {
        Endpoint::new(url, self.ca_file.as_deref(), self.token_file.as_deref())
    }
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

/// The number of hooks is limited.
pub fn are_few<C>(hooks: &[HookSettings], _: &C) -> garde::Result {
    require_table(hooks.len() <= HOOKS_MAX, "are too many", &format!("at most {HOOKS_MAX}"))
}

/// The hooks of this event must end while a client still waits.
pub fn end_in_time<C>(event: Event) -> impl FnOnce(&[HookSettings], &C) -> garde::Result {
    move |hooks, _| {
        let timeouts = hooks.iter().filter(|hook| hook.on.contains(&event)).map(|hook| hook.timeout_ms);
        let sum = timeouts.fold(0, u64::saturating_add);
        let reason = format!("the timeouts for {event} are {sum} ms together, and a request waits for them");
        require_table(sum <= BEFORE_MS_MAX, &reason, &format!("at most {BEFORE_MS_MAX} ms"))
    }
}

fn is_own_name(hook: &HookSettings) -> impl FnOnce(&str, &[HookSettings]) -> garde::Result {
    move |name, all| {
        is_name(name, &())?;
        let is_first = all.iter().find(|other| other.name == name).is_some_and(|first| ptr::eq(first, hook));
        require(is_first, name, "is the name of an earlier hook", "a name of its own")
    }
}

fn has_event<C>(on: &[Event], _: &C) -> garde::Result {
    let all = "a list of before-create, before-publish, after-start, before-stop, after-stop, \
               before-delete, on-failure";
    require_table(!on.is_empty(), "names no event", all)
}

fn has_one_target<C>(hook: &HookSettings, _: &C) -> garde::Result {
    require_table(hook.command.is_empty() == hook.url.is_some(), "needs one target", "either command or url")
}

fn is_program<C>(command: &[String], _: &C) -> garde::Result {
    let Some(program) = command.first() else { return Ok(()) };
    let is_file = Path::new(program).is_absolute() && Path::new(program).is_file();
    require(is_file, program, "is not a file", "the absolute path of a program")?;
    // The kernel also refuses this on a mount with `noexec`.
    let may_run = access(program.as_str(), AccessFlags::X_OK).is_ok();
    require(may_run, program, "cannot be executed", "a program that the node's user may execute")
}

fn has_no_files<C>(hook: &HookSettings) -> impl FnOnce(&[String], &C) -> garde::Result {
    let holds = hook.command.is_empty() || (hook.token_file.is_none() && hook.ca_file.is_none());
    move |_, _| require_table(holds, "has token-file or ca-file", "these only with url")
}

fn is_endpoint<C>(hook: &HookSettings) -> impl FnOnce(&str, &C) -> garde::Result {
    let allowed = "http://HOST/PATH or https://HOST/PATH";
    move |url, _| hook.endpoint(url).map(drop).map_err(|reason| wrong_table(&reason, allowed))
}
