//! Follows a log with several requests, and prints each byte once.

use blixard_api::client::LogsQuery;
use blixard_api::vm::VmView;

use super::{Line, Log, Printer, open, write};
use crate::error::CliError;
use crate::remote::context::Context;

/// How much of a log needs no more printing. Recorded output has times, and outlasts the starts of its VM.
/// Lines of the serial console have none, and each start begins them again.
#[derive(Debug, Default)]
pub struct Position {
    /// The last lines are found, so `tail` has done its work.
    is_found: bool,
    /// The time of the newest line of output.
    time_ms: Option<u64>,
    /// Bytes of the lines with that time.
    output: usize,
    /// Bytes of the console.
    console: usize,
}

impl Position {
    /// The VM has started again.
    pub fn forget_console(&mut self) {
        self.console = 0;
    }

    /// Prints what follows, until the log ends. With a `width`, the VM's name precedes each line.
    pub async fn follow(
        &mut self,
        context: &Context,
        vm: &VmView,
        query: LogsQuery<'_>,
        width: Option<usize>,
    ) -> Result<(), CliError> {
        if let Some(tail) = query.tail.filter(|_| !self.is_found) {
            *self = Self::before_last(context, vm, query, tail).await?;
        }
        let printer = Printer { width, timestamps: query.timestamps, raw: false };
        let query =
            LogsQuery { follow: true, tail: None, since_ms: self.time_ms.or(query.since_ms), ..query };
        let mut lines = Lines::open(context, vm, query).await?;
        let (mut old_output, mut old_console, mut text) = (self.output, self.console, vec![]);
        while let Some((time_ms, mut line)) = lines.next().await? {
            if time_ms.is_some() && time_ms != self.time_ms {
                (self.time_ms, self.output, old_output) = (time_ms, 0, 0);
            }
            let (printed, old) = match time_ms {
                Some(_) => (&mut self.output, &mut old_output),
                None => (&mut self.console, &mut old_console),
            };
            // A start may continue the line that the one before it has left unfinished.
            let known = line.text.len().min(*old);
            line.text.drain(..known);
            *old -= known;
            *printed += line.text.len();
            if known == 0 || !line.text.trim_suffix(b"\n").is_empty() {
                printer.add(&vm.name, &line, &mut text);
                write(&mut text).await?;
            }
        }
        Ok(())
    }

    /// The position before the last `tail` lines. Earlier lines may have the same time as the first of them.
    async fn before_last(
        context: &Context,
        vm: &VmView,
        query: LogsQuery<'_>,
        tail: u64,
    ) -> Result<Self, CliError> {
        let query = LogsQuery { follow: false, tail: None, ..query };
        let last = Self::first_of(context, vm, LogsQuery { tail: Some(tail.max(1)), ..query }).await?;
        if last.time_ms.is_none() && last.console == 0 {
            return Ok(last);
        }
        // No output is older than 1 ms of Unix time, so that leaves only the console.
        let until_ms = Some(last.time_ms.map_or(1, |time| time + 1));
        let all =
            Self::first_of(context, vm, LogsQuery { since_ms: last.time_ms, until_ms, ..query }).await?;
        let before = |all: usize, last: usize| if tail == 0 { all } else { all.saturating_sub(last) };
        Ok(Self {
            output: before(all.output, last.output),
            console: before(all.console, last.console),
            ..last
        })
    }

    /// The position after the console, and after the output with the first time in a part of a log.
    async fn first_of(context: &Context, vm: &VmView, query: LogsQuery<'_>) -> Result<Self, CliError> {
        let mut position = Self { is_found: true, ..Self::default() };
        let mut lines = Lines::open(context, vm, query).await?;
        while let Some((time_ms, line)) = lines.next().await? {
            position.time_ms = position.time_ms.or(time_ms);
            if time_ms.is_none() {
                position.console += line.text.len();
            } else if time_ms == position.time_ms {
                position.output += line.text.len();
            }
        }
        Ok(position)
    }
}

/// The lines of a log with their times.
struct Lines {
    log: Log,
    time_ms: Option<u64>,
    /// The last line was cut off, so the next one is its rest and has its time.
    is_cut: bool,
}

impl Lines {
    async fn open(context: &Context, vm: &VmView, query: LogsQuery<'_>) -> Result<Self, CliError> {
        let log = Log::new(&vm.name, open(context, &vm.id.to_string(), query).await?);
        Ok(Self { log, time_ms: None, is_cut: false })
    }

    async fn next(&mut self) -> Result<Option<(Option<u64>, Line)>, CliError> {
        self.log.fill().await?;
        let Some(line) = self.log.lines.pop_front() else { return Ok(None) };
        if !self.is_cut {
            let time = line.time.parse::<jiff::Timestamp>().ok();
            self.time_ms = time.and_then(|time| u64::try_from(time.as_millisecond()).ok());
        }
        self.is_cut = !line.text.ends_with(b"\n");
        Ok(Some((self.time_ms, line)))
    }
}
