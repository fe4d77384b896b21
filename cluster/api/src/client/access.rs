//! Calls about policies and the audit log. Without a project, they are about the whole cluster.

use std::collections::VecDeque;

use super::host::Host;
use super::stream::{ByteStream, LINE_BYTES_MAX, SILENCE};
use super::{Client, ClientError};
use crate::Page;
use crate::policy::{PolicyView, PutPolicy, TestPolicies, Verdict};
use crate::{ProjectStr, endpoint};

/// Which lines of the audit log to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AuditQuery<'a> {
    /// Only those of this project.
    pub project: Option<&'a ProjectStr>,
    /// Continue with new lines.
    pub follow: bool,
    /// Only those after this number.
    pub after: Option<u64>,
    /// Only those from this moment on, in milliseconds of Unix time.
    pub since_ms: Option<u64>,
    /// Only those before this moment.
    pub until_ms: Option<u64>,
    /// Only those of this token or user.
    pub by: Option<&'a str>,
    /// Only those with this action, or with one about this kind of object.
    pub action: Option<&'a str>,
    /// Only those about the object with this name.
    pub name: Option<&'a str>,
    /// Only those with this outcome.
    pub outcome: Option<&'a str>,
}

impl Client {
    /// Lists policies in order of name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_policies(&self, project: Option<&ProjectStr>) -> Result<Page<PolicyView>, ClientError> {
        let request = match project {
            Some(project) => endpoint::ListProjectPolicies.at([project]),
            None => endpoint::ListClusterPolicies.at([]),
        };
        self.call(request).await
    }

    /// Returns a policy.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn policy(&self, project: Option<&ProjectStr>, name: &str) -> Result<PolicyView, ClientError> {
        let request = match project {
            Some(project) => endpoint::GetProjectPolicy.at((project, name)),
            None => endpoint::GetClusterPolicy.at([name]),
        };
        self.call(request).await
    }

    /// Stores a policy, in place of one with the same name.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 with the problems of the text.
    pub async fn put_policy(
        &self,
        project: Option<&ProjectStr>,
        name: &str,
        wanted: &PutPolicy,
    ) -> Result<PolicyView, ClientError> {
        let request = match project {
            Some(project) => endpoint::PutProjectPolicy.at((project, name)),
            None => endpoint::PutClusterPolicy.at([name]),
        };
        self.call(request.json(wanted)).await
    }

    /// Removes a policy.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_policy(&self, project: Option<&ProjectStr>, name: &str) -> Result<(), ClientError> {
        let request = match project {
            Some(project) => endpoint::DeleteProjectPolicy.at((project, name)),
            None => endpoint::DeleteClusterPolicy.at([name]),
        };
        self.call(request).await
    }

    /// Asks how a request would be decided.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 for an unknown token or action.
    pub async fn test_policies(
        &self,
        project: Option<&ProjectStr>,
        test: &TestPolicies,
    ) -> Result<Verdict, ClientError> {
        let request = match project {
            Some(project) => endpoint::TestProjectPolicies.at([project]),
            None => endpoint::TestClusterPolicies.at([]),
        };
        self.call(request.json(test)).await
    }

    /// Returns lines of the audit log, oldest first.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn audit(&self, query: &AuditQuery<'_>) -> Result<AuditLines, ClientError> {
        let AuditQuery { project, follow, after, since_ms, until_ms, by, action, name, outcome } = *query;
        let request = match project {
            Some(project) => endpoint::ReadProjectAudit.at([project]),
            None => endpoint::ReadClusterAudit.at([]),
        };
        let request = request
            .query("follow", [follow])
            .query("after", after)
            .query("since_ms", since_ms)
            .query("until_ms", until_ms)
            .query("by", by)
            .query("action", action)
            .query("name", name)
            .query("outcome", outcome);
        let stream = self.download(request).await?;
        Ok(AuditLines { host: self.host.clone(), stream, partial: Vec::new(), whole: VecDeque::new() })
    }
}

/// Lines of the audit log. They are not parsed, because their hashes cover their bytes.
pub struct AuditLines {
    host: Host,
    stream: ByteStream,
    partial: Vec<u8>,
    whole: VecDeque<String>,
}

impl AuditLines {
    /// Returns the next line without its end, or `None` after the last one.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn next(&mut self) -> Result<Option<String>, ClientError> {
        while self.whole.is_empty() {
            let data = tokio::time::timeout(SILENCE, self.stream.next()).await;
            let data = data.map_err(|_| ClientError::NoAnswer { host: self.host.clone(), time: SILENCE })?;
            let Some(data) = data? else { return Ok(None) };
            self.partial.extend_from_slice(&data);
            let end = self.partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            let lines: Vec<u8> = self.partial.drain(..end).collect();
            let lines = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
            self.whole.extend(lines.map(|line| String::from_utf8_lossy(line).into_owned()));
            if self.partial.len() > LINE_BYTES_MAX {
                return Err(ClientError::TooLong { host: self.host.clone(), limit: LINE_BYTES_MAX });
            }
        }
        Ok(self.whole.pop_front())
    }
}
