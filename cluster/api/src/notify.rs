//! Notifiers: where the cluster tells a person about problems, and the messages that webhooks get.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ProjectName;
use crate::tolerant::{UnknownName, open_enum};

/// The form of a notifier's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum NotifierKind {
    /// A webhook that gets a JSON document.
    Json,
    /// An incoming webhook of Slack.
    Slack,
    /// A topic of ntfy.
    Ntfy,
    /// Mail, over SMTP.
    Mail,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(NotifierKind);

impl fmt::Display for NotifierKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Json => "json",
            Self::Slack => "slack",
            Self::Ntfy => "ntfy",
            Self::Mail => "mail",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// Body of a request that adds or replaces a notifier. The cluster stores it encrypted.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PutNotifier {
    /// `https://` or `http://` for a webhook. For mail, `smtp://` (STARTTLS), `smtps://` or `smtp+plain://`.
    /// It may have a user name and a password.
    pub url: String,
    /// Absent: `mail` for SMTP, `slack` for hooks.slack.com, `ntfy` for ntfy.sh, and otherwise `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<NotifierKind>,
    /// The sender of mail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The recipients of mail.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<String>,
    /// Certificates of further authorities that are trusted for this server, as PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_pem: Option<String>,
}

impl fmt::Debug for PutNotifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PutNotifier").field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// A notifier as the API reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NotifierView {
    /// Name.
    pub name: String,
    /// The form of its messages.
    pub kind: NotifierKind,
    /// Scheme, host and port of its URL. The rest is secret.
    pub server: String,
    /// The recipients of mail.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<String>,
    /// The number of notices that it has yet to get.
    pub pending: u64,
    /// When it last got notices, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_at_ms: Option<u64>,
    /// Why the first attempt since then has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// What is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// A node or its agent does not answer.
    HostLost,
    /// A VM has left a lost host, and does not run yet.
    Failover,
    /// A standby copy would not be used without a person's word.
    CopyBehind,
    /// The disk of a host is full.
    DiskFull,
    /// The disk of a host or a VM will soon be full.
    DiskFilling,
    /// The newest backup that a user has requested of something has failed.
    BackupFailed,
    /// The newest run of a schedule of backups or snapshots has failed.
    ScheduleFailed,
    /// A check has found damage in a backup.
    BackupDamaged,
    /// The last check of a target for backups has failed.
    TargetFailed,
    /// The newest run of a job has failed.
    JobFailed,
    /// Nothing: a user tests the notifier.
    Test,
}

/// A problem. Its kind, project and name identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// The project of what it is about. Absent for a node or a target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectName>,
    /// What it is about, such as `node:n3` or `vm:db`.
    pub subject: String,
    /// One short line for people.
    pub summary: String,
    /// The reason, or what to do.
    pub detail: String,
}

/// The beginning or the end of a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// The same for the beginning and the end, and if a message is repeated.
    pub id: String,
    /// The problem, as it was when it began.
    #[serde(flatten)]
    pub problem: Problem,
    /// When it began, in milliseconds of Unix time.
    pub began_at_ms: u64,
    /// When it ended. Absent in the notice of its beginning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
}

/// The body that a webhook of the kind `json` gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The id of the cluster.
    pub cluster: String,
    /// One line for people.
    pub title: String,
    /// The first notices as text for people.
    pub text: String,
    /// All notices, the oldest first.
    pub notices: Vec<Notice>,
}
