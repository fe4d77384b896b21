//! The events of moves.

use blixard_api::event::{Event, Subject as EventSubject};

use super::{MoveCause, MoveMethod, MovePhase, MoveRecord, Subject};
use crate::State;

/// Most characters of a reason.
pub(crate) const REASON_MAX: usize = 400;

/// The events of a move whose phase was `before`. Each VM of its group has them, and a volume that is its
/// subject.
pub(crate) fn of(state: &State, before: Option<MovePhase>, record: &MoveRecord, at_ms: u64) -> Vec<Event> {
    let (from, to) = (state.node_name(record.from), state.node_name(record.to));
    let (action, node, reason) = match (before, record.phase, &record.failure) {
        (None, ..) if !record.phase.has_ended() => ("moving", from, format!("to {to}{}", manner(record))),
        (Some(MovePhase::Copying), MovePhase::HandedOver, _) => {
            ("moved", to, format!("from {from}{}", manner(record)))
        }
        (Some(_), MovePhase::Failed, Some((_, why))) => ("move-failed", from, format!("to {to}: {why}")),
        _ => return Vec::new(),
    };
    let event = Event {
        revision: state.revision(),
        at_ms,
        subject: EventSubject::Volume,
        action: action.into(),
        name: record.name.clone(),
        project: record.project.clone(),
        id: None,
        node,
        image: String::new(),
        reason: reason.chars().take(REASON_MAX).collect(),
    };
    let of_vms = state.vms_in_group(&record.group).map(|vm| Event {
        subject: EventSubject::Vm,
        name: vm.name.clone(),
        id: Some(vm.id),
        image: vm.spec.image.clone(),
        ..event.clone()
    });
    let of_volume = matches!(record.subject, Subject::Volume(_)).then(|| event.clone());
    of_volume.into_iter().chain(of_vms).collect()
}

/// How and why a group moves.
fn manner(record: &MoveRecord) -> String {
    let how = match record.group.method {
        MoveMethod::Live => "live",
        MoveMethod::Restart => "with its data and a restart",
        MoveMethod::Idle | MoveMethod::Unknown(_) => "with its data",
    };
    let why = match record.cause {
        MoveCause::Drain => "its node is drained",
        MoveCause::Rebalance => "the cluster is rebalanced",
        MoveCause::Preemption => "a VM of higher priority needs its room",
        MoveCause::Resume => "its node has no room to run it",
        MoveCause::User | MoveCause::Unknown(_) => "requested",
    };
    format!(", {how}: {why}")
}
