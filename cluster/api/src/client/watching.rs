//! Calls that show what VMs and hosts do: use, events and logs.

use super::host::Host;
use super::stream::{ByteStream, Lines, SILENCE};
use super::{Client, ClientError};
use crate::event::Event;
use crate::stats::UsageHistory;
use crate::{ProjectStr, endpoint};

/// Which part of a log to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogsQuery<'a> {
    /// Continue with what is written from now on.
    pub follow: bool,
    /// Only so many lines from the end.
    pub tail: Option<u64>,
    /// `stdout`, `stderr`, `console` or `all`. Absent: the output of the workload, or the serial console if
    /// there is no other output.
    pub stream: Option<&'a str>,
    /// Only lines from this moment on, in milliseconds of Unix time.
    pub since_ms: Option<u64>,
    /// Only lines before this moment.
    pub until_ms: Option<u64>,
    /// Begin each line with its time and a space. Lines without a time begin with the space.
    pub timestamps: bool,
}

/// Which events to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EventsQuery<'a> {
    /// Continue with what happens from now on.
    pub follow: bool,
    /// Only events after this revision.
    pub after: Option<u64>,
    /// Only events from this moment on, in milliseconds of Unix time.
    pub since_ms: Option<u64>,
    /// Only events before this moment.
    pub until_ms: Option<u64>,
    /// Leave out the VMs of other projects.
    pub project: Option<&'a ProjectStr>,
}

impl Client {
    /// Returns the output of a VM.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if there is no such stream.
    pub async fn logs(
        &self,
        project: &ProjectStr,
        name: &str,
        query: &LogsQuery<'_>,
    ) -> Result<ByteStream, ClientError> {
        let LogsQuery { follow, tail, stream, since_ms, until_ms, timestamps } = *query;
        let request = endpoint::GetVmLogs
            .at((project, name))
            .query("follow", [follow])
            .query("tail", tail)
            .query("stream", stream)
            .query("since_ms", since_ms)
            .query("until_ms", until_ms)
            .flag("timestamps", timestamps);
        self.download(request).await
    }

    /// Returns what a VM has used recently.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn usage_history(&self, project: &ProjectStr, vm: &str) -> Result<UsageHistory, ClientError> {
        self.call(endpoint::GetUsageHistory.at([]).query("project", [project]).query("vm", [vm])).await
    }

    /// Returns events, oldest first.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn events(&self, query: &EventsQuery<'_>) -> Result<Events, ClientError> {
        let EventsQuery { follow, after, since_ms, until_ms, project } = *query;
        let request = endpoint::ListEvents
            .at([])
            .query("follow", [follow])
            .query("after", after)
            .query("since_ms", since_ms)
            .query("until_ms", until_ms)
            .query("project", project);
        Ok(Events { host: self.host.clone(), lines: Lines::new(self.download(request).await?) })
    }
}

/// Events in order of revision.
pub struct Events {
    host: Host,
    lines: Lines<Event>,
}

impl Events {
    /// Returns the next event, or `None` at the end.
    ///
    /// # Errors
    /// The connection broke, or the node sent something else.
    pub async fn next(&mut self) -> Result<Option<Event>, ClientError> {
        let silence = ClientError::NoAnswer { host: self.host.clone(), time: SILENCE };
        tokio::time::timeout(SILENCE, self.lines.next_or_end(&self.host)).await.map_err(|_| silence)?
    }
}
