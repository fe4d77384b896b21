//! The standby copies of this node's VMs and volumes.

use blixard_api::VolumeId;

use crate::operations::Api;
use crate::state::State;
use crate::state::standby::{StandbyRecord, StandbyState};
use crate::telemetry::text::Text;

/// Writes them.
pub(super) fn write(api: &Api, text: &mut Text) {
    let (here, state) = (api.consensus.node(), api.consensus.replica().state());
    let own = state.standbys_on(here).filter(|record| record.source == here);
    let own: Vec<_> = own.filter_map(|record| Some((record, labels(&state, record)?))).collect();
    let name = "blixard_standby_age_seconds";
    text.family(name, "Age of the oldest write that a standby copy lacks");
    for (record, labels) in &own {
        if let Some(ms) = api.standbys.of(record.id).and_then(|age| age.age_ms) {
            text.sample(name, labels, std::time::Duration::from_millis(ms).as_secs_f64());
        }
    }
    let name = "blixard_standby_current";
    text.family(name, "1 if a standby copy is current, 0 if it is behind");
    for (record, labels) in &own {
        text.sample(name, labels, u8::from(record.state == StandbyState::Current));
    }
}

/// A group has the name of its running VM, else of its first VM or volume.
fn labels<'a>(state: &'a State, record: &'a StandbyRecord) -> Option<[(&'static str, &'a str); 3]> {
    let (kind, name) = record.vm.into_iter().chain(record.ids()).find_map(|id| match state.vm(id) {
        Some(vm) => Some(("vm", vm.name.as_str())),
        None => state.volume(VolumeId::from_untyped(id)).map(|volume| ("volume", volume.name.as_str())),
    })?;
    Some([("kind", kind), ("name", name), ("project", record.project.as_str())])
}
