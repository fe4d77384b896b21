//! Hooks: programs and HTTP endpoints that operators have this node call when something happens to a VM.
//!
//! * [`settings`]: the tables `[[hooks]]`
//! * [`notice`]: what a hook is told
//! * `program`, `http`: how it is called
//! * [`follow`]: finds the events of this node's VMs
//!
//! Requests call [`Hooks::before`] ahead of their proposal. No hook runs while a command is applied, or while
//! the state is locked.

pub mod follow;
mod http;
pub mod notice;
mod program;
pub mod settings;

use std::time::{Duration, Instant};

use blixard_api::ProjectStr;
use tokio::sync::Semaphore;

use self::http::Endpoint;
use self::notice::{Notice, Publication, Subject, Topic};
use self::settings::{Event, HookSettings, OnError};
use crate::clock;
use crate::resilience::Breakers;
use crate::tuning::Live;

/// Requests whose hooks run at once.
const REQUESTS_AT_ONCE: usize = 32;
/// How long a further request waits for a place.
const PLACE_TIME_MAX: Duration = Duration::from_secs(10);
/// Most bytes of a hook's output that are kept.
const OUTPUT_MAX: usize = 1024;

/// Why a hook has not succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Unsuccessful {
    /// It says no, with this text.
    Refuses(String),
    /// It has given no answer, for this reason.
    Fails(String),
}

/// Why a request does not continue.
#[derive(Debug, thiserror::Error)]
pub enum Stopped {
    /// A hook refuses it.
    #[error("the hook {hook} refuses this: {text}")]
    Veto {
        /// Name of the hook.
        hook: String,
        /// What the hook says.
        text: String,
    },
    /// A hook has given no answer.
    #[error("the hook {hook} has to agree to this, and gives no answer: {reason}")]
    Failed {
        /// Name of the hook.
        hook: String,
        /// What went wrong.
        reason: String,
    },
    /// A hook that may restrict ports cannot be asked.
    #[error("the hook {hook} checks the ports of VMs, and no hook checks services and pool addresses")]
    Unchecked {
        /// Name of the hook.
        hook: String,
    },
    /// Too many requests wait for hooks.
    #[error("this node already runs the hooks of {REQUESTS_AT_ONCE} requests")]
    Busy,
}

struct Hook {
    settings: HookSettings,
    /// Absent for a program.
    endpoint: Option<Endpoint>,
}

/// The hooks of this node.
pub struct Hooks {
    /// In the order in which they run.
    hooks: Vec<Hook>,
    node: String,
    tuning: Live,
    breakers: Breakers,
    places: Semaphore,
}

impl Default for Hooks {
    fn default() -> Self {
        let (tuning, breakers) = Default::default();
        Self {
            hooks: Vec::new(),
            node: String::new(),
            tuning,
            breakers,
            places: Semaphore::new(REQUESTS_AT_ONCE),
        }
    }
}

impl Hooks {
    /// Prepares the hooks of the node with this name.
    ///
    /// # Errors
    /// The name of a hook whose URL cannot be used, and the reason.
    pub fn new(
        settings: &[HookSettings],
        node: &str,
        tuning: Live,
        breakers: Breakers,
    ) -> Result<Self, String> {
        let prepare = |settings: &HookSettings| {
            let endpoint = settings.url.as_deref().map(|url| settings.endpoint(url)).transpose();
            let endpoint = endpoint.map_err(|reason| format!("{}: {reason}", settings.name))?;
            Ok(Hook { settings: settings.clone(), endpoint })
        };
        let mut hooks = settings.iter().map(prepare).collect::<Result<Vec<_>, String>>()?;
        hooks.sort_by_key(|hook| hook.settings.order);
        Ok(Self { hooks, node: node.to_owned(), tuning, breakers, ..Self::default() })
    }

    fn of<'a>(&'a self, event: Event, project: &'a ProjectStr) -> impl Iterator<Item = &'a Hook> {
        self.hooks.iter().filter(move |Hook { settings, .. }| {
            let is_for = settings.projects.is_empty() || settings.projects.iter().any(|own| own == project);
            is_for && settings.on.contains(&event)
        })
    }

    /// Whether any hook runs for this event in this project.
    pub fn any(&self, event: Event, project: &ProjectStr) -> bool {
        self.of(event, project).next().is_some()
    }

    /// Runs the hooks that have to agree to a request, up to the first that does not.
    ///
    /// # Errors
    /// See [`Stopped`].
    pub async fn before(
        &self,
        event: Event,
        subject: impl FnOnce() -> Subject,
        project: &ProjectStr,
    ) -> Result<(), Stopped> {
        if !self.any(event, project) {
            return Ok(());
        }
        self.ask(event, Topic::Vm(&subject())).await
    }

    /// Runs the hooks of `before-publish`.
    ///
    /// # Errors
    /// See [`Stopped`].
    pub async fn before_publish(&self, publication: &Publication) -> Result<(), Stopped> {
        let topic = Topic::Publication(publication);
        let (project, _) = topic.place();
        if self.any(Event::BeforePublish, project) {
            return self.ask(Event::BeforePublish, topic).await;
        }
        self.permit_publishing(project)
    }

    /// Checks that a project can publish at all. A hook of `before-create` may restrict ports, but knows only
    /// VMs and jobs. So if there is one, there must also be one of `before-publish`.
    ///
    /// # Errors
    /// [`Stopped::Unchecked`].
    pub fn permit_publishing(&self, project: &ProjectStr) -> Result<(), Stopped> {
        let is_checked = self.any(Event::BeforePublish, project);
        let bypassed = self.of(Event::BeforeCreate, project).next().filter(|_| !is_checked);
        bypassed.map_or(Ok(()), |hook| Err(Stopped::Unchecked { hook: hook.settings.name.clone() }))
    }

    async fn ask(&self, event: Event, topic: Topic<'_>) -> Result<(), Stopped> {
        let place = tokio::time::timeout(PLACE_TIME_MAX, self.places.acquire()).await;
        let Ok(Ok(_place)) = place else { return Err(Stopped::Busy) };
        let notice = self.notice(event, topic, clock::now_ms());
        for hook in self.of(event, topic.place().0) {
            let name = || hook.settings.name.clone();
            // Boxed, or each request would carry these kilobytes, also without hooks.
            match Box::pin(self.run(hook, &notice)).await {
                Ok(()) => {}
                Err(Unsuccessful::Refuses(text)) => return Err(Stopped::Veto { hook: name(), text }),
                Err(Unsuccessful::Fails(_)) if hook.settings.on_error == OnError::Allow => {}
                Err(Unsuccessful::Fails(reason)) => return Err(Stopped::Failed { hook: name(), reason }),
            }
        }
        Ok(())
    }

    /// Runs all hooks of something that has happened. Their failures are only logged.
    async fn after(&self, event: Event, subject: &Subject, at_ms: u64) {
        let notice = self.notice(event, Topic::Vm(subject), at_ms);
        for hook in self.of(event, &subject.project) {
            self.run(hook, &notice).await.ok();
        }
    }

    fn notice<'a>(&'a self, event: Event, topic: Topic<'a>, at_ms: u64) -> Notice<'a> {
        let id = ulid::Ulid::from_parts(at_ms, rand::random()).to_string();
        Notice { id, event, at_ms, node: &self.node, topic }
    }

    async fn run(&self, hook: &Hook, notice: &Notice<'_>) -> Result<(), Unsuccessful> {
        let (name, begun) = (hook.settings.name.as_str(), Instant::now());
        let result = self.call(hook, notice).await;
        let (event, (project, vm)) = (notice.event, notice.topic.place());
        let project = project.as_str();
        let ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        match &result {
            Ok(()) => {
                tracing::debug!(hook = name, %event, project, vm, ms, "a hook has run")
            }
            Err(Unsuccessful::Refuses(text)) => {
                tracing::warn!(hook = name, %event, project, vm, ms, text, "a hook reports a failure");
            }
            Err(Unsuccessful::Fails(reason)) => {
                tracing::warn!(hook = name, %event, project, vm, ms, reason, "a hook gives no answer");
            }
        }
        result
    }

    async fn call(&self, hook: &Hook, notice: &Notice<'_>) -> Result<(), Unsuccessful> {
        let fails = |error: &dyn std::fmt::Display| Unsuccessful::Fails(error.to_string());
        let mut json = serde_json::to_vec(notice).map_err(|error| fails(&error))?;
        json.push(b'\n');
        let tuning = self.tuning.get();
        let reloaded = tuning.hook_timeouts_ms.get(&hook.settings.name);
        let timeout_ms = reloaded.copied().unwrap_or(hook.settings.timeout_ms);
        let time = Duration::from_millis(timeout_ms);
        let late = |_| Err(Unsuccessful::Fails(format!("it has not ended within {timeout_ms} ms")));
        let Some(endpoint) = &hook.endpoint else {
            let run = program::run(&hook.settings.command, notice, &json);
            return tokio::time::timeout(time, run).await.unwrap_or_else(late);
        };
        let attempt = self.breakers.admit("hook", &hook.settings.name, tuning.breaker);
        let attempt = attempt.map_err(|open| fails(&open))?;
        // The notice has an id, by which the endpoint recognises a repetition.
        let is_transient = |error: &Unsuccessful| matches!(error, Unsuccessful::Fails(_));
        let tries = tuning.retry.run(|| endpoint.post(&notice.id, json.clone()), is_transient);
        let result = tokio::time::timeout(time, tries).await.unwrap_or_else(late);
        match &result {
            Err(Unsuccessful::Fails(reason)) => attempt.failed(reason),
            _ => attempt.succeeded(),
        }
        result
    }
}

/// The beginning of a hook's output as one line, or `otherwise` if there is none.
fn text_of(output: &[u8], otherwise: String) -> String {
    let text = String::from_utf8_lossy(output.get(..OUTPUT_MAX).unwrap_or(output));
    let words: Vec<&str> =
        text.split(|c: char| c.is_control() || c == ' ').filter(|word| !word.is_empty()).collect();
    if words.is_empty() { otherwise } else { words.join(" ") }
}
