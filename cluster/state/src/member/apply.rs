//! Applies commands about the cluster itself: what each changes, or why it is refused.

use std::sync::Arc;

use blixard_api::vm::Desired;

use crate::member::{NODES_MAX, TOKENS_MAX};
use crate::needs::{User, in_use};
use crate::{
    Answer, ApiTokenRecord, JoinTokenRecord, MemberCommand, NodeFacts, NodeId, NodeRecord, Outcome, Refusal,
    State, TrustRecord, upgrade,
};

impl State {
    /// Applies a command about the cluster itself.
    pub(crate) fn run_member(&mut self, command: &MemberCommand, now_ms: u64) -> Outcome {
        match command {
            MemberCommand::SetTrust(trust) => self.set_trust(trust),
            MemberCommand::PutJoinToken(token) => self.put_join_token(token, now_ms),
            MemberCommand::DeleteJoinToken { sha256 } => {
                let mut found = self.join_tokens.keys().filter(|key| key.starts_with(sha256.as_str()));
                let key = match (found.next(), found.next()) {
                    (Some(key), None) => key.clone(),
                    _ => return Err(Refusal::NoToken),
                };
                self.join_tokens.remove(&key);
                Ok(Answer::Done)
            }
            MemberCommand::Join { token, facts } => self.join(token, facts, now_ms),
            MemberCommand::Announce { node, facts } => self.announce(*node, facts),
            MemberCommand::Cordon { node, cordoned } => {
                let mut record = self.known_node(*node)?;
                record.cordoned = *cordoned;
                if !cordoned {
                    record.offer.drain_grace_ms = None;
                    record.offer.drain_grace_is_default = false;
                }
                Ok(Answer::Node(self.put_node(record)))
            }
            MemberCommand::Remove { node } => self.remove_node(*node),
            MemberCommand::RaiseLevel { level, node, knows } => {
                upgrade::raise_level(self, *level, *node, *knows)
            }
            MemberCommand::LimitDown(limit) => {
                let cluster = self.cluster.edit(()).ok_or_else(|| Refusal::Changed("the cluster".into()))?;
                cluster.down_limit = Some(*limit);
                Ok(Answer::Done)
            }
            MemberCommand::PutApiToken(token) => self.put_api_token(token),
            MemberCommand::DeleteApiToken { name } => {
                self.api_tokens.remove(name).ok_or(Refusal::NoToken)?;
                Ok(Answer::Done)
            }
        }
    }

    fn set_trust(&mut self, trust: &TrustRecord) -> Outcome {
        let present = self.trust.one().map_or(0, |trust| trust.version);
        let same = self.trust.one().is_none_or(|known| known.cluster == trust.cluster);
        if trust.version != present.saturating_add(1) || !same || trust.signer().is_none() {
            return Err(Refusal::Changed("the set of trusted authorities".into()));
        }
        self.trust.put(trust.clone());
        Ok(Answer::Done)
    }

    fn put_join_token(&mut self, token: &JoinTokenRecord, now_ms: u64) -> Outcome {
        let over: Vec<String> = self
            .join_tokens
            .values()
            .filter(|known| known.expires_at_ms <= now_ms)
            .map(|known| known.sha256.clone())
            .collect();
        for sha256 in &over {
            self.join_tokens.remove(sha256);
        }
        if self.join_tokens.len() >= TOKENS_MAX {
            return Err(Refusal::TooManyTokens(TOKENS_MAX));
        }
        self.join_tokens.put(token.clone());
        Ok(Answer::Done)
    }

    /// The node that joined with this token, to repeat the answer; `None` if the token can still be used.
    ///
    /// # Errors
    /// [`Refusal::NoToken`], [`Refusal::TokenExpired`].
    pub fn check_join(
        &self,
        token: &str,
        public_key: Option<&str>,
        now_ms: u64,
    ) -> Result<Option<&Arc<NodeRecord>>, Refusal> {
        let again = self.nodes.values().find(|node| node.joined_with.as_deref() == Some(token));
        if let Some(node) = again {
            // The answer may have been lost, so the same node may ask again. Another node with the same
            // token has another key.
            let same = node.public_key.is_some() && node.public_key.as_deref() == public_key;
            return if same { Ok(Some(node)) } else { Err(Refusal::NoToken) };
        }
        let known = self.join_tokens.get(token).ok_or(Refusal::NoToken)?;
        if known.expires_at_ms <= now_ms { Err(Refusal::TokenExpired) } else { Ok(None) }
    }

    fn join(&mut self, token: &str, facts: &NodeFacts, now_ms: u64) -> Outcome {
        if let Some(node) = self.check_join(token, facts.public_key.as_deref(), now_ms)? {
            return Ok(Answer::Node(Arc::clone(node)));
        }
        if let Some(other) = self.nodes.values().find(|node| node.name == facts.name) {
            return Err(Refusal::NodeNameTaken(other.name.clone()));
        }
        if self.nodes.len() >= NODES_MAX {
            return Err(Refusal::TooManyNodes(NODES_MAX));
        }
        let cluster = self.cluster.one().ok_or(Refusal::NoToken)?;
        upgrade::check_joining(self, facts)?;
        if facts.address.is_none() && facts.link_key.is_some() {
            self.check_nat()?;
        }
        let (id, removed_plans) = (cluster.next_node, cluster.removed_plans);
        self.cluster.edit(()).ok_or(Refusal::NoToken)?.next_node = id.next();
        self.join_tokens.remove(token);
        let mut node = NodeRecord::new(id, &facts.name);
        node.joined_with = Some(token.to_owned());
        node.joined_at_ms = now_ms;
        // The clock may be behind the one of an earlier join of the same host.
        node.plan_base = now_ms.saturating_mul(crate::member::cluster::REVISIONS_PER_MS).max(removed_plans);
        node.learn(facts);
        node.offer.awaits_mobility = true;
        self.put_node(node);
        self.mesh_changed();
        // Other nodes may keep the images.
        self.touch_all_plans();
        self.node_name_changed(id);
        let first = self.touch_plan(id);
        self.give_away(id, first);
        self.nodes.get(&id).cloned().map(Answer::Node).ok_or(Refusal::NoNode(id))
    }

    fn announce(&mut self, node: NodeId, facts: &NodeFacts) -> Outcome {
        let mut record = self.known_node(node)?;
        if self.nodes.values().any(|other| other.id != node && other.name == facts.name) {
            return Err(Refusal::NodeNameTaken(facts.name.clone()));
        }
        let is_renamed = record.name != facts.name;
        record.learn(facts);
        let record = self.put_node(record);
        if is_renamed {
            self.forget_newer_host(&facts.name);
            self.node_name_changed(node);
        }
        self.peer_changed(node);
        Ok(Answer::Node(record))
    }

    /// The record of a node that can be removed.
    ///
    /// # Errors
    /// It is unknown or the only one with an address, or it has VMs or volumes that no other node can take
    /// over.
    pub fn removable_node(&self, node: NodeId) -> Result<NodeRecord, Refusal> {
        let record = self.known_node(node)?;
        if self.nodes.len() == 1 {
            return Err(Refusal::LastNode);
        }
        self.check_reachable_without(node)?;
        let staying =
            self.vms_on(node).filter(|vm| vm.desired != Desired::Gone && self.heir_of_vm(vm).is_none());
        in_use(staying.map(|vm| User::Vm(vm)))?;
        self.check_volumes_left(node)?;
        self.check_standbys_left(node)?;
        Ok(record)
    }

    fn remove_node(&mut self, node: NodeId) -> Outcome {
        let record = self.removable_node(node)?;
        self.pass_on_stored_data(node);
        if let Some(cluster) = self.cluster.edit(()) {
            cluster.removed_plans = cluster.removed_plans.max(record.plan_generation);
        }
        self.forget_volumes_on(node);
        let leaving: Vec<_> = self.vms_on(node).cloned().collect();
        for vm in leaving {
            self.remove_vm(vm);
        }
        self.forget_node(node);
        self.mesh_changed();
        self.note_end_of_leases();
        // Other nodes may keep the images.
        self.touch_all_plans();
        self.node_name_changed(node);
        Ok(Answer::Node(Arc::new(record)))
    }

    fn put_api_token(&mut self, token: &ApiTokenRecord) -> Outcome {
        if !self.api_tokens.contains_key(&token.name) && self.api_tokens.len() >= TOKENS_MAX {
            return Err(Refusal::TooManyTokens(TOKENS_MAX));
        }
        self.api_tokens.put(token.clone());
        Ok(Answer::Done)
    }

    fn known_node(&self, node: NodeId) -> Result<NodeRecord, Refusal> {
        self.nodes.get(&node).map(|record| record.as_ref().clone()).ok_or(Refusal::NoNode(node))
    }

    pub(crate) fn note_token_use(&mut self, name: &String, at_ms: u64) {
        // A token that was created later has replaced the one that was used.
        let is_news =
            |token: &ApiTokenRecord| token.created_at_ms <= at_ms && token.last_used_ms < Some(at_ms);
        if let Some(token) = self.api_tokens.edit_if(name, is_news) {
            token.last_used_ms = Some(at_ms);
        }
    }

    /// Adds a token of another cluster, whatever their number.
    pub(crate) fn import_api_token(&mut self, token: &ApiTokenRecord) {
        self.api_tokens.put(token.clone());
    }
}

#[cfg(test)]
#[path = "apply_test.rs"]
mod tests;
