//! The audit log: lines of JSON, each with a hash that covers the line and the hash of the line before it.

use std::fmt::Write;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::ProjectName;

/// What stands between the hashed part of a line and its hash.
const HASH_MARK: &str = ",\"hash\":\"";
/// The usual length of a line without its activity.
const FRAME_BYTES: usize = 240;

/// Who did what. It contains names, and never a value that a user stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Activity {
    /// `token:NAME`, `user:NAME`, `applicant` for a node that joins, `local` for a client of `listen`, or
    /// `node`.
    pub by: String,
    /// The number of a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// The address of a client that came over the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<IpAddr>,
    /// The node that got the request.
    pub node: String,
    /// The id of the request, which is also in the log of that node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub request_id: String,
    /// The action of the request, as policies call it.
    pub action: String,
    /// The project.
    #[serde(skip_serializing_if = "str::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Name of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The change of the cluster's state. One request can cause several.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub command: String,
    /// More about it, for people.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// For how many requests this stands, if for more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
}

/// A line of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = AuditEntry))]
pub struct Entry {
    /// Its number. The first line of a cluster has 1.
    pub seq: u64,
    /// The revision of the state at which it was added.
    pub revision: u64,
    /// When it happened by the clock of the node that got the request, in milliseconds of Unix time.
    pub at_ms: u64,
    /// `done` or `failed` for a change of the state, `allowed` for other requests, or `denied`.
    pub outcome: String,
    /// Who did what.
    #[serde(flatten)]
    pub activity: Activity,
    /// The hash of the line before it.
    pub prev: String,
    /// SHA-256 of the line's bytes before `,"hash":`, in hexadecimal.
    pub hash: String,
}

/// The newest line of a chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = AuditHead))]
pub struct Head {
    /// Its number; 0 before the first line.
    pub seq: u64,
    /// Its hash.
    pub hash: String,
}

impl Default for Head {
    fn default() -> Self {
        Self { seq: 0, hash: "0".repeat(64) }
    }
}

/// SHA-256 in hexadecimal.
fn hash(text: &str) -> String {
    blixard_util::hex::of(&Sha256::digest(text))
}

impl Head {
    /// Appends a line and returns it, without a line end. `activity` is an [`Activity`] as JSON, which is
    /// copied and not parsed. Nodes of all versions must produce the same bytes here, so this form never
    /// changes.
    pub fn append(&mut self, revision: u64, at_ms: u64, outcome: &str, activity: &str) -> String {
        let fields = activity.strip_circumfix('{', '}').unwrap_or("\"by\":\"\"");
        self.seq = self.seq.saturating_add(1);
        let Self { seq, hash: prev } = &*self;
        let mut line = String::with_capacity(fields.len() + FRAME_BYTES);
        // Writing to a string cannot fail.
        write!(line, r#"{{"seq":{seq},"revision":{revision},"at_ms":{at_ms},"outcome":""#).ok();
        line.extend([outcome, "\",", fields, ",\"prev\":\"", prev, "\""]);
        self.hash = hash(&line);
        line.extend([HASH_MARK, &self.hash, "\"}"]);
        line
    }
}

impl Entry {
    /// Parses a line. Returns `None` if it is damaged or does not have the hash that it names.
    pub fn verified(line: &str) -> Option<Self> {
        let (hashed, rest) = line.rsplit_once(HASH_MARK)?;
        let is_intact = rest.strip_suffix("\"}")? == hash(hashed);
        serde_json::from_str(line).ok().filter(|_| is_intact)
    }
}

/// How far the audit log of a node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeChain {
    /// Name of the node.
    pub node: String,
    /// Its newest line.
    #[serde(flatten)]
    pub head: Head,
}

/// How far the audit logs of all nodes are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = AuditChains))]
pub struct Chains {
    /// The node that answers comes first.
    pub nodes: Vec<NodeChain>,
    /// Names of nodes that did not answer.
    #[serde(default)]
    pub unanswered: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_of_a_line_is_fixed_and_keeps_fields_of_later_versions() {
        let line = Head::default().append(7, 9, "done", r#"{"by":"token:ci","later":[1]}"#);
        let zeros = "0".repeat(64);
        let hashed = format!(
            r#"{{"seq":1,"revision":7,"at_ms":9,"outcome":"done","by":"token:ci","later":[1],"prev":"{zeros}""#
        );
        // From sha256sum.
        let hash = "404ffd50a4df18894f8f8e97786361e8911d95a2dad0dde8c586ad846a796299";
        assert_eq!(line, format!(r#"{hashed},"hash":"{hash}"}}"#));
        assert_eq!(Entry::verified(&line).unwrap().activity.by, "token:ci");
        assert_eq!(Entry::verified(&line.replace("token:ci", "token:cd")), None);
    }
}
