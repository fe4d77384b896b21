//! What the node still asks about levels. A running state has all these features.
#![allow(missing_docs, clippy::pedantic)]

use super::{LEVEL, SHARED_LEVEL};
use crate::{Command, ImageRecord, KernelRecord, MemberCommand, Refusal, Resource, State};

macro_rules! always {
    ($($name:ident)*) => { impl State { $(pub fn $name(&self) -> bool { true })* } };
}
always!(audits agents_keep_content has_project_networks tracks_agents has_versions starts_interrupted);

impl State {
    pub fn check_before_network_removal(&self, _: &str) -> Result<(), Refusal> {
        Ok(())
    }
}

impl Command {
    pub fn level(&self) -> u32 {
        let is_known = serde_json::to_value(self).is_ok_and(|json| super::gate::fits(&json, "Command"));
        if is_known { SHARED_LEVEL } else { LEVEL }
    }
}

impl MemberCommand {
    pub fn level(&self) -> u32 {
        SHARED_LEVEL
    }
}

impl Resource {
    pub fn level(&self) -> u32 {
        SHARED_LEVEL
    }
}

impl ImageRecord {
    pub fn at_level(self, _: u32) -> Self {
        self
    }
}

impl KernelRecord {
    pub fn at_level(self, _: u32) -> Self {
        self
    }
}
