//! `logs`: the output of one VM, or of several with their names in front of the lines.

pub mod position;

use std::collections::VecDeque;

use blixard_api::client::{ByteStream, ClientError, LogsQuery};
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use clap::builder::PossibleValue;
use clap::{Args, ValueEnum};
use futures::StreamExt;
use tokio::io::AsyncWriteExt;

use crate::error::CliError;
use crate::options::moments;
use crate::options::vm::parse_vm;
use crate::output::results::report_errors;
use crate::output::screen::Screen;
use crate::remote::console::{copy, leave};
use crate::remote::context::{Context, REQUESTS_AT_ONCE};
use crate::units;

/// Most VMs whose logs are read at once. Each takes a connection.
const VMS_MAX: usize = 256;
/// Longest line that is kept until its end arrives, in bytes.
const LINE_BYTES_MAX: usize = 64 << 10;
/// Bytes that are written at once.
const WRITE_BYTES: usize = 64 << 10;

/// Options of `logs`.
#[derive(Debug, Args)]
pub struct LogsOptions {
    /// Keep printing new output until the VMs have ended
    #[arg(short, long)]
    pub follow: bool,
    /// Print only this many lines from the end of each log
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<u64>,
    /// Print only lines from this moment on: 10m (ago), 2026-01-31T14:00:00Z or Unix time
    ///
    /// A date and time without `Z` is in the time zone of this computer.
    #[arg(long, value_name = "TIME", value_parser = moments::parse_moment)]
    pub since: Option<u64>,
    /// Print only lines before this moment
    ///
    /// It has the same forms as --since.
    #[arg(long, value_name = "TIME", value_parser = moments::parse_moment)]
    pub until: Option<u64>,
    /// Print the time of each line
    ///
    /// Times are in UTC.
    #[arg(short, long)]
    pub timestamps: bool,
    /// Print the logs of all VMs with this label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = units::parse_label, conflicts_with = "vms")]
    pub label: Vec<(String, String)>,
    /// Do not print the names of VMs in front of lines
    #[arg(long)]
    pub no_prefix: bool,
    /// Do not remove terminal control sequences from the output
    ///
    /// Without this option, a terminal gets only text and colours. Files and pipes always get all bytes.
    #[arg(long)]
    pub raw: bool,
    /// Print only this stream, or all with the serial console first [default: the output of the workload]
    #[arg(long, value_enum, value_name = "STREAM")]
    pub stream: Option<LogStream>,
    /// Names, ids or unambiguous prefixes of ids
    #[arg(required_unless_present = "label", value_name = "VM", value_parser = parse_vm)]
    pub vms: Vec<String>,
}

/// What `logs` prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogStream {
    /// Standard output of the workload
    Stdout,
    /// Standard error of the workload
    Stderr,
    /// The serial console, with messages of the kernel
    Console,
    /// The serial console and the output of the workload
    All,
}

/// `logs`.
pub async fn logs(context: &Context, options: &LogsOptions) -> Result<u8, CliError> {
    let wanted = options.stream.and_then(|stream| stream.to_possible_value());
    let query = LogsQuery {
        follow: options.follow,
        tail: options.tail,
        stream: wanted.as_ref().map(PossibleValue::get_name),
        since_ms: options.since,
        until_ms: options.until,
        timestamps: options.timestamps,
    };
    if let ([vm], false) = (options.vms.as_slice(), options.timestamps) {
        let stream = open_one(context, vm, &query).await?;
        let mut screen = Screen::new(options.raw);
        let copied = copy(stream, 0, &mut screen).await.1;
        leave(&mut screen).await?;
        return copied.map(|()| 0);
    }
    let names = if options.vms.is_empty() { labelled(context, options).await? } else { options.vms.clone() };
    check_count(names.len())?;
    let by_label = options.vms.is_empty();
    let opened = names.iter().map(|name| async move {
        match open(context, name, query).await {
            Ok(stream) => Ok(Some(Log::new(name, stream))),
            // It has not started yet.
            Err(error) if by_label && error.status() == Some(409) => Ok(None),
            Err(error) => Err(error.into()),
        }
    });
    let opened: Vec<_> = futures::stream::iter(opened).buffered(REQUESTS_AT_ONCE).collect().await;
    let (logs, code) = report_errors(context.output, opened);
    let logs: Vec<Log> = logs.into_iter().flatten().collect();
    let width = logs.iter().map(|log| log.name.chars().count()).max().unwrap_or(0);
    let has_names = (names.len() > 1 || by_label) && !options.no_prefix;
    let printer =
        Printer { width: has_names.then_some(width), timestamps: options.timestamps, raw: options.raw };
    let printed = if options.follow { printer.as_they_come(logs).await } else { printer.by_time(logs).await };
    let (_, later) = report_errors(context.output, printed?.into_iter().map(Err::<(), _>).collect());
    Ok(if code == 0 { later } else { code })
}

/// Refuses more VMs than can be read together.
pub fn check_count(count: usize) -> Result<(), CliError> {
    if count > VMS_MAX {
        return Err(CliError::Usage {
            message: format!("these are {count} VMs, and logs of at most {VMS_MAX} can be read together"),
            suggestion: "name some of them, or add another label".into(),
        });
    }
    Ok(())
}

/// Prints whole lines of one log as they arrive. With a `width`, the VM's name precedes each.
pub async fn follow_one(
    context: &Context,
    vm: &VmView,
    query: LogsQuery<'_>,
    width: Option<usize>,
) -> Result<(), CliError> {
    let log = Log::new(&vm.name, open(context, &vm.id.to_string(), query).await?);
    let printer = Printer { width, timestamps: query.timestamps, raw: false };
    printer.as_they_come(vec![log]).await?.pop().map_or(Ok(()), Err)
}

/// Names of the VMs with the wanted labels.
async fn labelled(context: &Context, options: &LogsOptions) -> Result<Vec<String>, CliError> {
    let labels = units::show_labels(&options.label);
    let page = context.client.call(endpoint::ListVms.at([&context.project]).labelled(&labels)).await?;
    if page.items.is_empty() {
        context.output.note(&format!("No VM has the label {}.", labels.join(" and ")));
    }
    Ok(page.items.into_iter().map(|vm| vm.name).collect())
}

/// Opens a log with the times of its lines, by which logs are merged.
async fn open(context: &Context, name: &str, query: LogsQuery<'_>) -> Result<ByteStream, ClientError> {
    context.client.logs(&context.project, name, &LogsQuery { timestamps: true, ..query }).await
}

/// Opens the log of one VM. A new VM has no log yet, so `-f` waits for the start.
async fn open_one(context: &Context, name: &str, query: &LogsQuery<'_>) -> Result<ByteStream, ClientError> {
    const BEGUN: [&str; 7] = ["starting", "running", "paused", "suspended", "stopping", "stopped", "failed"];
    let first = context.client.logs(&context.project, name, query).await;
    let is_missing = first.as_ref().is_err_and(|error| matches!(error.status(), Some(404 | 409)));
    if query.follow && is_missing && context.vm(name).wait(&BEGUN, None).await.is_ok() {
        return context.client.logs(&context.project, name, query).await;
    }
    first
}

/// A log that is being read line by line.
struct Log {
    name: String,
    stream: ByteStream,
    /// The beginning of a line.
    begun: Vec<u8>,
    lines: VecDeque<Line>,
    /// Time of the last line that had one.
    time: String,
    ended: bool,
}

/// A line with its end, unless it is cut off.
#[derive(Debug, PartialEq, Eq)]
struct Line {
    /// As in RFC 3339; empty if the line has none.
    time: String,
    /// Where it belongs among the lines of other logs: its time, or that of the line before it.
    order: String,
    text: Vec<u8>,
}

impl Log {
    fn new(name: &str, stream: ByteStream) -> Self {
        let (begun, lines, time) = (vec![], VecDeque::new(), String::new());
        Self { name: name.to_owned(), stream, begun, lines, time, ended: false }
    }

    /// Reads until there is a whole line, or the log has ended.
    async fn fill(&mut self) -> Result<(), CliError> {
        while self.lines.is_empty() && !self.ended {
            match self.stream.next().await {
                Ok(Some(bytes)) => self.add(&bytes),
                Ok(None) => self.end(),
                Err(error) => {
                    self.end();
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }

    fn end(&mut self) {
        self.ended = true;
        if !self.begun.is_empty() {
            self.lines.push_back(split(std::mem::take(&mut self.begun), &self.time));
        }
    }

    fn add(&mut self, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.begun.extend_from_slice(piece);
            if !piece.ends_with(b"\n") && self.begun.len() < LINE_BYTES_MAX {
                continue;
            }
            let line = split(std::mem::take(&mut self.begun), &self.time);
            self.time.clone_from(&line.order);
            self.lines.push_back(line);
        }
    }
}

/// Splits a line into its time and its text. `before` is the time of the line before it.
fn split(mut line: Vec<u8>, before: &str) -> Line {
    let space = line.iter().position(|byte| *byte == b' ');
    let time = space.and_then(|at| std::str::from_utf8(line.get(..at)?).ok());
    // The rest of a line that was cut off has no place for a time.
    let time = time.filter(|time| time.is_empty() || time.parse::<jiff::Timestamp>().is_ok());
    let Some(time) = time.map(str::to_owned) else {
        return Line { time: String::new(), order: before.to_owned(), text: line };
    };
    let text = line.split_off(time.len() + 1);
    let order = if time.is_empty() { before.to_owned() } else { time.clone() };
    Line { time, order, text }
}

/// Prints lines of several logs.
struct Printer {
    /// Width of the names in front of the lines.
    width: Option<usize>,
    timestamps: bool,
    raw: bool,
}

impl Printer {
    /// Prints logs that end, in the order of their times. Returns the errors of those that broke off.
    async fn by_time(&self, mut logs: Vec<Log>) -> Result<Vec<CliError>, CliError> {
        let (mut errors, mut text) = (vec![], vec![]);
        loop {
            for log in &mut logs {
                errors.extend(log.fill().await.err());
            }
            logs.retain(|log| !log.lines.is_empty());
            let order = |log: &&mut Log| log.lines.front().map(|line| line.order.clone());
            let next = logs.iter_mut().min_by_key(order);
            if next.is_none() || text.len() > WRITE_BYTES {
                write(&mut text).await?;
            }
            let Some(next) = next else { return Ok(errors) };
            if let Some(line) = next.lines.pop_front() {
                self.add(&next.name, &line, &mut text);
            }
        }
    }

    /// Prints lines as they arrive, until all logs have ended.
    async fn as_they_come(&self, logs: Vec<Log>) -> Result<Vec<CliError>, CliError> {
        let lines = logs.into_iter().map(|log| {
            Box::pin(futures::stream::unfold(log, |mut log| async move {
                let filled = log.fill().await;
                let line = log.lines.pop_front();
                match (filled, line) {
                    (Err(error), _) => Some((Err(error), log)),
                    (Ok(()), Some(line)) => Some((Ok((log.name.clone(), line)), log)),
                    (Ok(()), None) => None,
                }
            }))
        });
        let (mut all, mut errors, mut text) = (futures::stream::select_all(lines), vec![], vec![]);
        while let Some(next) = all.next().await {
            match next {
                Ok((name, line)) => {
                    self.add(&name, &line, &mut text);
                    write(&mut text).await?;
                }
                Err(error) => errors.push(error),
            }
        }
        Ok(errors)
    }

    /// Adds a line to `shown`.
    fn add(&self, name: &str, line: &Line, shown: &mut Vec<u8>) {
        if let Some(width) = self.width {
            shown.extend_from_slice(format!("{name:<width$} | ").as_bytes());
        }
        if self.timestamps && !line.time.is_empty() {
            shown.extend_from_slice(line.time.as_bytes());
            shown.push(b' ');
        }
        // Colours end with the line, since the next one may be from another VM.
        let mut screen = Screen::new(self.raw);
        shown.extend(screen.show(line.text.trim_suffix(b"\n")));
        shown.extend_from_slice(screen.end());
        shown.push(b'\n');
    }
}

async fn write(text: &mut Vec<u8>) -> Result<(), CliError> {
    let mut out = tokio::io::stdout();
    out.write_all(&std::mem::take(text)).await.map_err(CliError::Output)?;
    out.flush().await.map_err(CliError::Output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_without_a_timestamp_stays_after_the_one_before_it() {
        let time = "2026-11-18T11:06:40.000Z";
        let line = |time: &str, order: &str, text: &str| Line {
            time: time.into(),
            order: order.into(),
            text: text.as_bytes().to_vec(),
        };
        let cut = |text: &str| split(text.as_bytes().to_vec(), "before");
        assert_eq!(cut(&format!("{time} a b\n")), line(time, time, "a b\n"));
        assert_eq!(
            cut(&format!(" {time} of a program\n")),
            line("", "before", &format!("{time} of a program\n"))
        );
        assert_eq!(cut("the rest of a line\n"), line("", "before", "the rest of a line\n"));
    }
}
