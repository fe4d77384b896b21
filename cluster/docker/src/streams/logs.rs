//! `logs`. The node does not say to which stream a line belongs, so each stream has its own request, and
//! their lines are merged by time.

use std::time::Duration;

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use blixard_api::client::{ByteStream, LogsQuery, now_ms};
use blixard_api::vm::Stdio;
use blixard_cli_base::options::moments::parse_moment;
use blixard_vmm_api::output::OutputStream;
use blixard_workflow::error::unless;
use futures::future::select_all;
use tokio::time::{sleep, timeout};

use super::hijack::{content_type, piece};
use super::log_lines::{Line, Splitter};
use crate::container::{self, Container};
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::pipe;
use crate::query::Query;
use crate::version::Version;

/// How long a line waits for older ones of the other stream, before that counts as quiet.
const QUIET_TIME: Duration = Duration::from_millis(250);
/// How often, and after which pause, a new VM is asked for its record. Without one it uses the console.
const BEGIN: (u32, Duration) = (30, Duration::from_millis(100));
/// For how long after its start a VM counts as new.
const NEW_MS: u64 = 60_000;

#[derive(Debug, Clone, Copy, Default)]
pub struct Selection {
    pub stdout: bool,
    pub stderr: bool,
    pub follow: bool,
    pub tail: Option<u64>,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
}

pub async fn logs(
    State(gateway): Shared,
    Extension(version): Extension<Version>,
    Path(name): Path<String>,
    query: Query,
) -> Result<Response> {
    let selection = Selection {
        stdout: query.flag("stdout"),
        stderr: query.flag("stderr"),
        follow: query.flag("follow"),
        // As in Docker, all other texts mean all lines.
        tail: query.number("tail").ok().flatten(),
        since_ms: moment(&query, "since")?,
        until_ms: moment(&query, "until")?,
    };
    if !selection.stdout && !selection.stderr {
        return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
    }
    let container = Container::find(&gateway, &name).await?;
    let (has_frames, has_times) = (!container.has_terminal(), query.flag("timestamps"));
    let reader = gateway.readers.enter(container.vm.id);
    let mut log = Log::open(&gateway, &container, selection).await?;
    Ok(pipe::respond(content_type(version, has_frames), async move |pipe| {
        let _until_the_end = reader;
        while let Some(line) = log.next().await? {
            let from = line.from;
            pipe.send(piece(from, &if has_times { line.with_time() } else { line.bytes }, has_frames))
                .await
                .ok();
        }
        Ok(())
    }))
}

/// A parameter in milliseconds of Unix time. Clients send 0 for none.
pub fn moment(query: &Query, name: &str) -> Result<Option<u64>> {
    let read = |text| parse_moment(text).map_err(|why| Error::invalid(format!("{name}: {why}")));
    Ok(query.text(name).map(read).transpose()?.filter(|ms| *ms > 0))
}

struct Source {
    /// Absent after its end.
    stream: Option<ByteStream>,
    splitter: Splitter,
    is_quiet: bool,
}

/// The lines of both streams.
#[derive(Default)]
pub struct Log {
    sources: Vec<Source>,
    follows: bool,
    /// Lines that are still to be left out.
    surplus: u64,
    is_in_surplus: bool,
}

impl Log {
    pub async fn open(gateway: &Gateway, container: &Container, mut selection: Selection) -> Result<Self> {
        if container.state() == container::State::Created {
            return Ok(Self::default());
        }
        selection.follow &= !container.vm.rescue;
        let mut log = Self::merged(gateway, container, selection).await?;
        // Each request has the last lines of its own stream.
        if let Some(tail @ 1..) = selection.tail.filter(|_| log.sources.len() > 1) {
            let mut history =
                Self::merged(gateway, container, Selection { follow: false, ..selection }).await?;
            while let Some(line) = history.next().await? {
                log.surplus += u64::from(line.begins);
            }
            log.surplus = log.surplus.saturating_sub(tail);
        }
        Ok(log)
    }

    async fn merged(gateway: &Gateway, container: &Container, selection: Selection) -> Result<Self> {
        let Selection { stdout, stderr, follow, tail, since_ms, until_ms } = selection;
        let (client, project, key) = (gateway.client(), gateway.project(), &container.key);
        let query = |stream| LogsQuery { follow, tail, stream, since_ms, until_ms, timestamps: true };
        let is_new = container.state() == container::State::Running
            && container.vm.spec.stdio != Stdio::Console
            && container.vm.started_at_ms.is_none_or(|begin| now_ms() < begin.saturating_add(NEW_MS));
        let mut attempts = if is_new { BEGIN.0 } else { 0 };
        let stderr = stderr && !container.has_terminal();
        let mut sources = vec![];
        for (from, name, is_wanted) in
            [(OutputStream::Stdout, "stdout", stdout), (OutputStream::Stderr, "stderr", stderr)]
        {
            if !is_wanted {
                continue;
            }
            let mut stream = loop {
                let stream = unless(409, client.logs(project, key, &query(Some(name))).await)?;
                if stream.is_some() || attempts == 0 {
                    break stream;
                }
                attempts -= 1;
                sleep(BEGIN.1).await;
            };
            if stream.is_none() && from == OutputStream::Stdout {
                stream = Some(client.logs(project, key, &query(None)).await?);
            }
            if stream.is_some() {
                sources.push(Source { stream, splitter: Splitter::new(from), is_quiet: false });
            }
        }
        Ok(Self { sources, follows: follow, ..Self::default() })
    }

    pub async fn next(&mut self) -> Result<Option<Line>> {
        while let Some(line) = self.oldest().await? {
            if line.begins {
                self.is_in_surplus = self.surplus > 0;
                self.surplus = self.surplus.saturating_sub(1);
            }
            if !self.is_in_surplus {
                return Ok(Some(line));
            }
        }
        Ok(None)
    }

    async fn oldest(&mut self) -> Result<Option<Line>> {
        loop {
            let has_line = self.sources.iter().any(|source| !source.splitter.lines.is_empty());
            let mut empty: Vec<_> = self
                .sources
                .iter_mut()
                .filter(|it| it.stream.is_some() && it.splitter.lines.is_empty())
                .collect();
            if empty.is_empty() {
                break;
            }
            let are_quiet = empty.iter().all(|source| source.is_quiet);
            let read = select_all(empty.iter_mut().map(|source| Box::pin(source.read())));
            let read = async { read.await.0 };
            let result = match (has_line && self.follows, are_quiet) {
                (false, _) => Some(read.await),
                (true, false) => timeout(QUIET_TIME, read).await.ok(),
                (true, true) => futures::FutureExt::now_or_never(read),
            };
            let Some(result) = result else {
                empty.iter_mut().for_each(|source| source.is_quiet = true);
                break;
            };
            result?;
        }
        let waiting =
            self.sources.iter_mut().map(|source| &mut source.splitter.lines).filter(|it| !it.is_empty());
        let time = |lines: &std::collections::VecDeque<Line>| lines.front().map(|line| line.time.clone());
        Ok(waiting.min_by_key(|lines| time(lines)).and_then(|lines| lines.pop_front()))
    }
}

impl Source {
    async fn read(&mut self) -> Result<()> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        match stream.next().await? {
            Some(bytes) => self.splitter.add(&bytes),
            None => self.stream = None,
        }
        Ok(())
    }
}
