//! Settings that were accepted, and which of them a reload changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Write;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use nix::sys::signal::{SigSet, Signal};
use toml::{Table, Value};

use crate::log::{self, Log};
use crate::{Problems, Program};

/// Why a reload refuses a change.
pub const NEEDS_RESTART: &str = "is read only at the start, so it needs a restart";

type Values = BTreeMap<String, Value>;

/// The settings with which a program runs. Clones share them.
#[derive(Clone)]
pub struct Loaded {
    program: &'static Program,
    log: Log,
    /// The values in effect, from the file and the variables.
    values: Arc<Mutex<Values>>,
    warnings: Vec<String>,
}

/// The keys of the settings that a reload found changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// These are in effect now.
    pub applied: Vec<String>,
    /// These keep their values until a restart.
    pub refused: Vec<String>,
}

impl fmt::Debug for Loaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The values may contain secrets.
        f.debug_struct("Loaded").field("log", &self.log).finish_non_exhaustive()
    }
}

impl Loaded {
    pub(crate) fn new(
        program: &'static Program,
        log: Log,
        mut values: Values,
        warnings: Vec<String>,
    ) -> Self {
        program.live.iter().for_each(|key| separate(&mut values, key));
        Self { program, log, values: Arc::new(Mutex::new(values)), warnings }
    }

    /// Prints the result of `--check-config`.
    pub fn confirm(&self) -> ExitCode {
        let warnings: String = self.warnings.iter().map(|warning| format!("warning: {warning}\n")).collect();
        let written = writeln!(std::io::stdout(), "{warnings}{}: the settings are valid", self.program.name);
        if written.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    /// Starts the log. It is written by the threads that log, until [`log::detach`] is called.
    pub fn start_log(&self) {
        log::start(&self.log, self.program.quiet);
        self.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    }

    /// Reads the settings again with `read`, changes the log, passes the rest of what `read` returns and the
    /// applied keys to `apply`, and logs the result. Reloads run one after the other.
    ///
    /// # Errors
    /// The settings are wrong. Then nothing changes.
    pub fn reload<T>(
        &self,
        read: impl FnOnce() -> Result<(Self, T), Problems>,
        apply: impl FnOnce(T, &[String]),
    ) -> Result<Changes, Problems> {
        let mut values = ignore_poison(self.values.lock());
        let (new, rest) = read().inspect_err(|problems| {
            for problem in &problems.0 {
                tracing::error!("the settings are not reloaded: {problem}");
            }
        })?;
        let wanted = ignore_poison(new.values.lock()).clone();
        let keys: BTreeSet<&String> = values.keys().chain(wanted.keys()).collect();
        let has_changed = |key: &str| values.get(key) != wanted.get(key);
        let changed: Vec<String> = keys.into_iter().filter(|key| has_changed(key)).cloned().collect();
        let (applied, refused): (Vec<_>, Vec<_>) = changed.into_iter().partition(|key| {
            self.program.is_live(key) && !key.split_once('.').is_some_and(|(list, _)| has_changed(list))
        });
        values.retain(|key, _| !applied.contains(key));
        values.extend(wanted.into_iter().filter(|(key, _)| applied.contains(key)));
        log::change(&new.log, self.program.quiet);
        apply(rest, &applied);
        refused.iter().for_each(|key| tracing::warn!("{key} has changed, but {NEEDS_RESTART}"));
        tracing::info!(changed = applied.join(", "), "the settings are reloaded");
        Ok(Changes { applied, refused })
    }

    /// Detaches the log, and reloads its settings with `read` at each SIGHUP. Call this while the process has
    /// one thread, and after it has dropped privileges: new threads inherit blocked signals and capabilities.
    pub fn follow_hangups(&self, read: impl Fn() -> Result<Self, Problems> + Send + 'static) {
        self.follow_hangups_with(move || Ok((read()?, ())), drop);
    }

    /// Like [`Self::follow_hangups`], and passes the rest of what `read` returns to `apply`.
    pub fn follow_hangups_with<T: 'static>(
        &self,
        read: impl Fn() -> Result<(Self, T), Problems> + Send + 'static,
        apply: impl Fn(T) + Send + 'static,
    ) {
        let (hangup, loaded) = (SigSet::from(Signal::SIGHUP), self.clone());
        let follow = move || {
            while hangup.wait().is_ok() {
                // The problems have been logged already.
                loaded.reload(&read, |rest, _| apply(rest)).ok();
            }
        };
        let blocked = hangup.thread_block().map_err(std::io::Error::from);
        if let Err(error) =
            blocked.and_then(|()| std::thread::Builder::new().name("reload".into()).spawn(follow))
        {
            tracing::warn!("cannot handle SIGHUP, so only a restart reads the settings again: {error}");
        }
        log::detach();
    }
}

/// If `key` is `LIST.KEY`, moves its values out of the tables of that list, so that they are compared apart.
fn separate(values: &mut Values, key: &str) {
    let Some((list, inner)) = key.split_once('.') else { return };
    let Some(Value::Array(tables)) = values.get_mut(list) else { return };
    let take =
        |(index, table): (usize, &mut Value)| Some((index.to_string(), table.as_table_mut()?.remove(inner)?));
    let taken: Table = tables.iter_mut().enumerate().filter_map(take).collect();
    if !taken.is_empty() {
        values.insert(key.to_owned(), Value::Table(taken));
    }
}
