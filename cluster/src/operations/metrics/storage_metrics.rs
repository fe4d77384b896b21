//! Storages, as this node has last reported them.

use blixard_api::storage::StorageState;

use crate::operations::Api;
use crate::operations::storages::view::on_node;
use crate::telemetry::text::Text;

/// Writes them.
pub(super) fn write(api: &Api, text: &mut Text) {
    let state = api.consensus.replica().state();
    let name = "blixard_storage_state";
    text.family(name, "1 for the state that a storage has on this node, and 0 for the others");
    for storage in state.storages() {
        let Some(node) = state.node(api.consensus.node()) else { break };
        let now = on_node(node, &storage.name).state;
        for one in StorageState::ALL {
            let labels = [("node", node.name.as_str()), ("state", one.name()), ("storage", &storage.name)];
            text.sample(name, &labels, u8::from(one == now));
        }
    }
    let spaces = || state.storages().filter_map(|storage| Some((&storage.name, storage.space?)));
    let used = spaces().map(|(name, space)| (name, space.used_bytes));
    text.by_label("blixard_storage_used_bytes", "Bytes of data in the pool of a storage", "storage", used);
    let free = spaces().map(|(name, space)| (name, space.free_bytes));
    let help = "Bytes that the pool of a storage can still take";
    text.by_label("blixard_storage_available_bytes", help, "storage", free);
}
