//! Keeps the encryption of this node's files (`raft/vault/`) in step with the cluster's keys.

use std::io;
use std::sync::Arc;

use blixard_api::server::Finding;
use blixard_doctor::{BAD, WARNING, finding};

use crate::operations::Api;
use crate::raft::vault::Vault;

/// How many VMs and jobs with lost values a finding names.
const NAMED: usize = 10;

impl Api {
    /// Protects this node's files with the keys that the cluster uses now, and removes old plain text.
    pub(crate) async fn protect_stored_values(&self) -> io::Result<()> {
        let Some(named) = self.named_keys() else { return Ok(()) };
        let vault = Arc::clone(self.consensus.vault());
        tokio::task::spawn_blocking(move || vault.follow(&named)).await??;
        self.consensus.encrypt_old_values().await
    }

    /// The keys that the state names. `None` until a new member has received the state.
    fn named_keys(&self) -> Option<Vec<String>> {
        let state = self.consensus.replica().state();
        state.node(self.consensus.node())?;
        let mut names = state.secret_keys();
        names.extend(state.trust().into_iter().flat_map(|trust| trust.sealing_keys()));
        Some(names.into_iter().map(str::to_owned).collect())
    }

    /// Also protects this node's files with the keys of the first node's files. A cluster with an unencrypted
    /// authority and no secrets has no other common key, and a copy of any node's keys must open the backups
    /// of all. Returns whether this node has got such a key.
    pub(crate) async fn share_keys_of_first_node(&self) -> bool {
        if self.named_keys().is_none_or(|named| !named.is_empty()) {
            return false;
        }
        let first = self.consensus.replica().state().nodes().next().map(|node| node.id);
        let mut found = Vec::new();
        for name in self.ask_others::<Vec<String>>(first, "/v1/wrapping-keys").await.0.concat() {
            if self.find_key(&name).await.is_some() {
                found.push(name);
            }
        }
        let vault = Arc::clone(self.consensus.vault());
        !found.is_empty()
            && matches!(tokio::task::spawn_blocking(move || vault.share(&found)).await, Ok(Ok(())))
    }

    /// Reports values that are lost, and folders that may still have values in plain text.
    pub(in crate::operations) fn stored_value_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let lost = self.consensus.replica().state().with_lost_values();
        if !lost.is_empty() {
            let names = lost.get(..NAMED).unwrap_or(&lost).join(", ");
            let found = format!("{} VMs and jobs have lost their values, among them {names}", lost.len());
            findings.push(finding("environment values", BAD, found, Some(super::SET_VALUES_AGAIN)));
        }
        let mut plain = vec!["raft", "raft.damaged", "raft.old"];
        plain.retain(|name| Vault::may_have_plain_text(&self.folder.join(name)));
        if !plain.is_empty() {
            let found = format!("environment values may be in plain text in: {}", plain.join(", "));
            let fix = if plain.contains(&"raft") {
                "if this lasts, journalctl -u blixard-node has the reason"
            } else {
                "move these old copies out of the node's folder, so that backups do not contain them"
            };
            findings.push(finding("encryption at rest", WARNING, found, Some(fix)));
        }
        findings
    }
}
