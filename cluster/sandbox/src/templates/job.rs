//! The state of a build, which an annotation of its builder holds. The builder's output is its log.

use blixard_api::VmId;
use blixard_api::endpoint;
use blixard_api::vm::{Desired, VmView};
use blixard_workflow::error::unless;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::caller::Caller;
use crate::error::Error;

/// The key of the annotation.
pub const KEY: &str = "blixard.template";
/// The value of [`blixard_build::LABEL`] for these builders.
pub const KIND: &str = "template";
/// How long a builder waits for the next request before the build, and keeps the result after it.
pub const IDLE_MS: u64 = 300_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Waiting,
    Building,
    Ready,
    Error,
}

/// Why a build has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    pub message: String,
    /// The number of the step from 1, `base` or `finalize`. The SDKs show the line that has added it.
    pub step: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The name without a tag, which is also the id of the template.
    pub template: String,
    /// The names that the image gets.
    pub names: Vec<String>,
    pub vcpus: Option<u8>,
    pub memory_mib: Option<u32>,
    pub status: Status,
    pub reason: Option<Reason>,
}

impl Job {
    pub fn of(vm: &VmView) -> Option<Self> {
        serde_json::from_str(vm.spec.annotations.get(KEY)?).ok().filter(|_| vm.desired != Desired::Gone)
    }

    /// The builder with this id, and its job.
    pub async fn find(caller: &Caller, id: VmId) -> Result<Option<(VmView, Self)>, Error> {
        let vm =
            unless(404, caller.client.call(endpoint::GetVm.at((&caller.project, &id.to_string()))).await)?;
        Ok(vm.and_then(|vm| Self::of(&vm).map(|job| (vm, job))))
    }

    /// The builders that wait for the files of this template, the newest first. The requests for files name
    /// no build.
    pub async fn waiting(caller: &Caller, template: &str) -> Result<Vec<VmView>, Error> {
        let label = [format!("{}={KIND}", blixard_build::LABEL)];
        let mut all =
            caller.client.call(endpoint::ListVms.at([&caller.project]).labelled(&label)).await?.items;
        all.retain(|vm| {
            Self::of(vm).is_some_and(|it| it.template == template && it.status == Status::Waiting)
        });
        all.sort_by_key(|vm| std::cmp::Reverse(vm.created_at_ms));
        Ok(all)
    }

    pub fn text(&self) -> String {
        // Serialising strings cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// The member `spec` of a patch that stores it, and gives the builder this time to live.
    pub fn patch(&self, ttl_ms: u64) -> Value {
        json!({ "annotations": { KEY: self.text() }, "expiry": { "ttl_ms": ttl_ms } })
    }
}

/// The id of a builder as a UUID, which the SDKs expect of a build.
pub fn build_id(vm: VmId) -> String {
    let part = |shift: u32, bits: u32| (vm.to_u128() >> shift) & ((1 << bits) - 1);
    let [a, b, c, d, e] = [part(96, 32), part(80, 16), part(64, 16), part(48, 16), part(0, 48)];
    format!("{a:08x}-{b:04x}-{c:04x}-{d:04x}-{e:012x}")
}

pub fn builder_id(build: &str) -> Result<VmId, Error> {
    u128::from_str_radix(&build.replace('-', ""), 16).map(VmId::from_u128).map_err(|_| missing(build))
}

pub fn missing(build: &str) -> Error {
    Error::not_found(format!(
        "build {build:.100} was not found: it has failed or was idle over {} minutes ago, or the gateway was \
         restarted during it; build the template again",
        IDLE_MS / 60_000
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_build_is_a_uuid_that_names_its_builder() {
        let vm = VmId::from_u128(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        assert_eq!(build_id(vm), "01234567-89ab-cdef-0011-223344556677");
        assert_eq!(builder_id(&build_id(vm)), Ok(vm));
    }
}
