//! Unknown values of the types that views share with VMM and init. Those programs have no use for a variant
//! `Unknown`, so a known value takes its place. None of these values counts as a success.

use blixard_vmm_api::ExitReason;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::health::{Health, HealthState};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// The exit code of `blixard run` when it has none from the workload.
const NO_EXIT_CODE: u8 = 125;

pub(crate) trait Substitute: DeserializeOwned {
    fn substitute(unknown: &Value) -> Self;
}

impl Substitute for ExitReason {
    fn substitute(unknown: &Value) -> Self {
        Self::Internal { detail: format!("this client does not know the reason {unknown}") }
    }
}

impl Substitute for WorkloadExit {
    fn substitute(_: &Value) -> Self {
        Self::Code(NO_EXIT_CODE)
    }
}

impl Substitute for Health {
    fn substitute(unknown: &Value) -> Self {
        Self {
            state: HealthState::Starting,
            output: format!("this client does not know the health {unknown}"),
        }
    }
}

/// For `#[serde(deserialize_with)]`.
pub(crate) fn read<'de, D: Deserializer<'de>, T: Substitute>(deserializer: D) -> Result<Option<T>, D::Error> {
    let unknown = |value| Some(T::substitute(&value));
    super::variant(deserializer, Option::deserialize, |it| Option::deserialize(it), unknown)
}
