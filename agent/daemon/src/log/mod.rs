//! The log of a process: text or JSON on standard error, one line for each event.
//!
//! * `upgrade`: the paths that modules had in releases
//! * `queue`: a thread of its own writes the lines, so that a slow or full target delays nothing else
//! * `sample`: drops most lines of a kind that is logged very often

mod queue;
mod sample;
mod upgrade;

use std::io::{self, IsTerminal};
use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::sync::{Once, OnceLock};
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::Deserialize;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

use self::queue::Queue;
use self::sample::Sampler;
use crate::{Reading, runs};

/// The settings of the log that change without a restart.
pub(crate) const LIVE: [&str; 3] = ["log.level", "log.burst", "log.buffer"];
const BURSTS: RangeInclusive<u32> = 0..=1_000_000;
const BUFFERS_KIB: RangeInclusive<u32> = 16..=65_536;
/// Longest wait for the target when the process ends.
const FLUSH_MAX: Duration = Duration::from_secs(1);

static QUEUE: Queue = Queue::new();
static SAMPLER: Sampler = Sampler::new();
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// The table `[log]`.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    /// What is logged: off, error, warn, info, debug or trace, and other levels for parts, as in
    /// info,request=warn [default: info]
    #[arg(id = "log.level", long = "log-level", value_name = "LEVEL")]
    level: Option<String>,
    /// Form of the lines of the log [default: text]
    #[arg(id = "log.format", long = "log-format", value_name = "FORM")]
    format: Option<Format>,
    /// Lines of one kind in a second, after which only each hundredth is written; 0 writes all. Errors are
    /// always written [default: 100]
    #[arg(id = "log.burst", long = "log-burst", value_name = "LINES")]
    burst: Option<u32>,
    /// KiB of lines that may wait for a slow target, 16 to 65536; further lines are lost [default: 1024]
    #[arg(id = "log.buffer", long = "log-buffer", value_name = "KIB")]
    buffer: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Format {
    Text,
    Json,
}

/// The complete settings of the log.
#[derive(Debug, Clone)]
pub(crate) struct Log {
    level: String,
    format: Format,
    burst: u32,
    buffer_kib: u32,
}

impl LogSettings {
    /// Completes these options with what was read, and checks the result.
    pub(crate) fn over(self, read: Self, reading: &mut Reading) -> Log {
        let given = [
            ("log.level", self.level.is_some()),
            ("log.format", self.format.is_some()),
            ("log.burst", self.burst.is_some()),
            ("log.buffer", self.buffer.is_some()),
        ];
        given.into_iter().filter(|(_, given)| *given).for_each(|(key, _)| reading.overridden(key));
        let log = Log {
            level: self.level.or(read.level).unwrap_or_else(|| "info".into()),
            format: self.format.or(read.format).unwrap_or(Format::Text),
            burst: self.burst.or(read.burst).unwrap_or(100),
            buffer_kib: self.buffer.or(read.buffer).unwrap_or(1024),
        };
        if !is_level(&log.level) {
            let allowed = "off, error, warn, info, debug or trace, and PART=LEVEL, with commas between them";
            reading.wrong("log.level", &log.level, "is not a level", allowed);
        }
        reading.within("log.burst", log.burst, &BURSTS);
        reading.within("log.buffer", log.buffer_kib, &BUFFERS_KIB);
        log
    }
}

/// The filter treats any other word as the name of a part, so a misspelled level would have no effect.
pub(crate) fn is_level(text: &str) -> bool {
    let is_known =
        |one: &str| one.contains('=') || ["blixard", "openraft"].iter().any(|part| one.starts_with(part));
    (has_general_level(text) || text.split(',').all(is_known)) && parse(text).is_some()
}

/// Parses a list of levels. `EnvFilter` would link a regex engine into each daemon, only to match spans.
fn parse(text: &str) -> Option<Targets> {
    // Our programs have no spans, so entries for them are ignored. `Targets` takes an empty level for
    // `error`, but `PART=` means all levels.
    let is_for_span = |one: &str| one.contains(['[', ']']);
    let entries: Vec<&str> = text
        .split(',')
        .map(|one| one.trim().trim_end_matches('='))
        .filter(|one| !one.is_empty() && !is_for_span(one))
        .collect();
    entries.join(",").parse().ok().map(upgrade::with_present_paths)
}

/// Whether there is a level for the parts that are not named.
fn has_general_level(text: &str) -> bool {
    text.split(',').any(|one| !one.is_empty() && one.parse::<LevelFilter>().is_ok())
}

fn filter(level: &str, quiet: &str) -> Targets {
    // The filter would leave out even the errors of all other parts.
    let level = if has_general_level(level) { level.to_owned() } else { format!("info,{level}") };
    let library = quiet.split('=').next().unwrap_or_default();
    let warns = |one: &str| one.parse::<LevelFilter>().is_ok_and(|level| level >= LevelFilter::WARN);
    if level.contains(library) || !level.split(',').any(warns) {
        return parse(&level).unwrap_or_default();
    }
    parse(&format!("{level},{quiet}")).unwrap_or_default()
}

pub(crate) fn start(log: &Log, quiet: &str) {
    let (filter, handle) = reload::Layer::new(filter(&log.level, quiet));
    let lines = fmt::layer().with_writer(|| &QUEUE);
    let lines = match log.format {
        Format::Json => lines.json().flatten_event(true).with_span_list(false).boxed(),
        Format::Text => {
            let colours = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
            lines.with_ansi(colours).boxed()
        }
    };
    // This fails only if the process has a log already.
    if Registry::default().with(filter).with(sample::Sampling(&SAMPLER)).with(lines).try_init().is_ok() {
        FILTER.get_or_init(|| handle);
        limit(log);
    }
}

pub(crate) fn change(log: &Log, quiet: &str) {
    if let Some(Err(error)) = FILTER.get().map(|handle| handle.reload(filter(&log.level, quiet))) {
        tracing::warn!("cannot change the level of the log: {error}");
    }
    limit(log);
}

fn limit(log: &Log) {
    SAMPLER.set_burst(log.burst);
    QUEUE.set_room(usize::try_from(log.buffer_kib).unwrap_or(0) << 10);
}

/// Starts the thread that writes the log from now on. A privileged process calls this after it has dropped
/// capabilities, because each thread has its own. Call [`flush`] before the process ends.
/// Only the first call has an effect.
pub fn detach() {
    static STARTED: Once = Once::new();
    STARTED.call_once(start_threads);
}

fn start_threads() {
    if runs::has_file()
        && let Err(error) = QUEUE.report_dropped(runs::save_dropped_lines)
    {
        tracing::warn!("cannot start the thread that counts lost lines of the log: {error}");
    }
    if let Err(error) = QUEUE.detach(io::stderr()) {
        return tracing::warn!("cannot start the thread that writes the log: {error}");
    }
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        flush();
        report(panic);
    }));
}

/// Logs why the process ends if that is an error, with its causes, and waits for the log.
pub fn conclude(result: Result<(), impl std::fmt::Display>) -> ExitCode {
    if let Err(error) = result {
        fatal(&error);
        return ExitCode::FAILURE;
    }
    flush();
    ExitCode::SUCCESS
}

/// Writes why the process ends, at any level. Drops the lines that a slow target has not taken in time.
pub fn fatal(error: &impl std::fmt::Display) {
    flush();
    QUEUE.discard();
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{error:#}");
    } else {
        QUEUE.push(format!("Error: {error:#}").as_bytes());
    }
    flush();
}

/// Waits up to a second until all lines are written, and saves the count of those that were lost.
pub fn flush() {
    QUEUE.flush_within(FLUSH_MAX);
    runs::save_dropped_lines(QUEUE.dropped());
}

/// How many lines were lost, because the target was too slow or refused them.
pub fn dropped_lines() -> u64 {
    QUEUE.dropped()
}

/// How many lines were left out, because there were many of their kind.
pub fn sampled_lines() -> u64 {
    SAMPLER.left_out()
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn parts_that_are_not_named_keep_the_default_level() {
        assert_eq!(filter("request=warn", "").default_level(), Some(LevelFilter::INFO));
        assert_eq!(filter("error,request=warn", "").default_level(), Some(LevelFilter::ERROR));
    }

    #[test]
    fn the_longest_part_decides_and_spaces_empty_entries_and_spans_are_ignored() {
        let level = "info, blixard=warn,blixard_node::raft=debug,[span{id=1}]=trace,hyper=,";
        let logs = |part, at| filter(level, "openraft=warn").would_enable(part, &at);
        assert!(is_level(level) && logs("hyper", Level::TRACE));
        assert!(logs("request", Level::INFO) && logs("blixard_node::raft::peer", Level::DEBUG));
        assert!(!logs("blixard_node::api", Level::INFO) && !logs("openraft::core", Level::INFO));
    }

    #[test]
    fn a_released_path_sets_the_level_of_the_modules_that_have_replaced_it() {
        let level = "blixard_node::api=debug,blixard_node::api::pull=off,blixard_node::http=warn";
        let logs = |part, at| filter(level, "").would_enable(&format!("blixard_node::{part}"), &at);
        assert!(logs("operations::kernels", Level::DEBUG) && logs("member_client", Level::DEBUG));
        assert!(!logs("operations::images::pull", Level::ERROR) && !logs("raft", Level::DEBUG));
        assert!(!logs("http::serve", Level::INFO), "a present path wins");
    }

    #[test]
    fn a_level_for_the_node_or_its_released_modules_applies_to_the_crates_that_have_left_it() {
        let logs = |level, part, at| filter(level, "openraft=warn").would_enable(part, &at);
        for part in ["blixard_consensus", "blixard_consensus::audit", "blixard_auth::local"] {
            assert!(logs("info", part, Level::INFO) && !logs("info", part, Level::DEBUG));
            assert!(logs("blixard_node=debug", part, Level::DEBUG));
        }
        let level = "blixard_node=warn,blixard_node::raft=debug,blixard_node::raft::peer::lane=off";
        assert!(logs(level, "blixard_consensus::peer::call", Level::DEBUG));
        assert!(logs(level, "blixard_node::transfer::content", Level::DEBUG));
        assert!(!logs(level, "blixard_consensus::peer::lane", Level::ERROR));
        assert!(!logs(level, "blixard_consensus::audit", Level::INFO));
        let level = "blixard_node=debug,blixard_consensus=warn";
        assert!(!logs(level, "blixard_consensus::audit", Level::INFO), "a present path wins");
    }

    #[test]
    fn a_former_name_sets_the_level_of_the_renamed_module_and_of_those_in_it() {
        let level = "blixard_node::service=debug,blixard_node::service::vms=off,blixard_node::api=warn,\
            blixard_service=off,blixard_daemon=warn";
        let logs = |part, at| filter(level, "").would_enable(part, &at);
        assert!(logs("blixard_node::operations::jobs", Level::DEBUG));
        assert!(!logs("blixard_node::operations::vms::fork", Level::ERROR));
        assert!(logs("blixard_daemon::log", Level::WARN), "a present path wins");
    }

    #[test]
    fn any_part_may_follow_a_level_and_a_misspelled_level_is_refused() {
        assert!(is_level("info,rtnetlink") && is_level("request=warn"));
        assert!(!is_level("verbose") && !is_level("verbose,request=warn") && !is_level(""));
    }
}
