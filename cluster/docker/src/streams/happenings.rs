//! Derives Docker's events from the states of a container. A VM that nobody can reach counts as dead, so
//! that a proxy stops using it.

use blixard_api::health::HealthState;
use blixard_api::vm::{Desired, Phase, VmView};
use blixard_vmm_api::guest::WorkloadExit;
use blixard_workflow::exit::ended;

use crate::container::Container;

/// The exit code of a workload whose end nobody has seen.
const UNKNOWN_EXIT: u8 = 255;

/// An event, with one attribute beside those of its container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Happening {
    pub action: &'static str,
    pub attribute: Option<(&'static str, String)>,
}

impl From<&'static str> for Happening {
    fn from(action: &'static str) -> Self {
        Self { action, attribute: None }
    }
}

pub fn die(exit_code: u8) -> Happening {
    Happening { action: "die", attribute: Some(("exitCode", exit_code.to_string())) }
}

/// The number of the start whose workload is known to run.
fn live(vm: &VmView) -> Option<u64> {
    let runs = matches!(vm.phase, Phase::Running | Phase::Paused | Phase::Suspended | Phase::Stopping);
    (runs && !vm.rescue && vm.start > 0 && vm.unknown.is_none()).then_some(vm.start)
}

/// The number of the start whose workload has ended.
fn over(vm: &VmView) -> Option<u64> {
    (ended(vm) && !vm.rescue && vm.start > 0).then_some(vm.start)
}

fn health(vm: &VmView) -> Option<(u64, HealthState)> {
    live(vm).zip(vm.health.as_ref().map(|health| health.state))
}

fn is_paused(vm: &VmView) -> bool {
    live(vm).is_some() && matches!(vm.phase, Phase::Paused | Phase::Suspended)
}

/// What has happened between two states. An absent state means that the container does not exist.
pub fn between(before: Option<&Container>, after: Option<&Container>) -> Vec<Happening> {
    let (old, mut found) = (before.map(|it| &it.vm), Vec::<Happening>::new());
    let was_live = old.and_then(live);
    let Some(container @ Container { vm: new, .. }) = after else {
        return was_live.map(|_| die(UNKNOWN_EXIT)).into_iter().chain(["destroy".into()]).collect();
    };
    match old {
        None => found.push("create".into()),
        Some(old) if old.name != new.name => {
            found
                .push(Happening { action: "rename", attribute: Some(("oldName", format!("/{}", old.name))) });
        }
        Some(_) => {}
    }
    let is_stopped = new.desired != Desired::Running;
    if was_live.is_some() && is_stopped && old.is_some_and(|old| old.desired == Desired::Running) {
        found.push("kill".into());
    }
    let has_ended = over(new).is_some() && over(new) != old.and_then(over);
    if was_live.is_some() && was_live != live(new) && was_live != over(new) {
        found.push(die(UNKNOWN_EXIT));
    }
    // A short workload is never seen running.
    let has_run = has_ended && matches!(new.workload, Some(WorkloadExit::Code(_) | WorkloadExit::Signal(_)));
    if (live(new).is_some() || has_run) && was_live != Some(new.start) {
        found.push("start".into());
    }
    if has_ended {
        found.push(die(container.run().map_or(UNKNOWN_EXIT, |run| run.exit_code)));
        found.extend((new.desired == Desired::Stopped).then(|| "stop".into()));
    }
    if live(new).is_some() && is_paused(new) != old.is_some_and(is_paused) {
        found.push(if is_paused(new) { "pause" } else { "unpause" }.into());
    }
    match health(new).filter(|now| Some(*now) != old.and_then(health)) {
        Some((_, HealthState::Healthy)) => found.push("health_status: healthy".into()),
        Some((_, HealthState::Unhealthy)) => found.push("health_status: unhealthy".into()),
        // A replica begins or ceases to take requests. Proxies look at it again only after such an event.
        _ if was_live.is_some()
            && was_live == live(new)
            && old.is_some_and(|old| old.withheld != new.withheld) =>
        {
            found
                .push(if new.withheld { "health_status: starting" } else { "health_status: healthy" }.into());
        }
        _ => {}
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn container(state: &Value) -> Container {
        let mut view = json!({
            "id": blixard_api::VmId::from_u128(1), "name": "web", "project": "default", "spec": { "image": "a" },
            "generation": 1, "created_at_ms": 0, "desired": "running", "phase": "running", "epoch": 1, "start": 1,
            "image_digest": "",
        });
        view.as_object_mut().unwrap().extend(state.as_object().unwrap().clone());
        serde_json::from_value::<VmView>(view).unwrap().into()
    }

    /// The events of a container that is created, has these states, and is removed.
    fn life(states: &[Value]) -> String {
        let all: Vec<_> =
            [None].into_iter().chain(states.iter().map(container).map(Some)).chain([None]).collect();
        let events = all.windows(2).flat_map(|pair| between(pair[0].as_ref(), pair[1].as_ref()));
        let text =
            |it: Happening| format!("{}{}", it.action, it.attribute.map(|(_, it)| it).unwrap_or_default());
        events.map(text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_run_starts_and_dies_once_and_a_boot_for_files_is_hidden() {
        let exited = |start| json!({ "phase": "stopped", "start": start, "workload": WorkloadExit::Code(3) });
        let states = [
            json!({ "phase": "stopped", "desired": "stopped", "start": 0 }),
            json!({ "rescue": true }),
            json!({ "rescue": true, "phase": "stopped", "desired": "stopped" }),
            json!({ "phase": "starting", "start": 2 }),
            json!({ "start": 2 }),
            exited(2),
            exited(2),
            exited(3),
        ];
        assert_eq!(life(&states), "create start die3 start die3 destroy");
    }

    #[test]
    fn a_replica_is_announced_when_it_takes_requests_and_before_it_stops() {
        let states =
            [json!({ "withheld": true }), json!({}), json!({ "withheld": true, "desired": "stopped" })];
        let events = "create start health_status: healthy kill health_status: starting die255 destroy";
        assert_eq!(life(&states), events);
    }

    #[test]
    fn a_container_dies_with_its_host_and_starts_when_that_is_back() {
        let lost = json!({ "unknown": { "reason": "", "waits_for": "" } });
        assert_eq!(
            life(&[json!({}), lost.clone(), lost, json!({})]),
            "create start die255 start die255 destroy"
        );
    }
}
