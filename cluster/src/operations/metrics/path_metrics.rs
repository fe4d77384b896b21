//! The gauges of the mesh: the results of the probes in the background, and the problems of netd.

use crate::operations::Api;
use crate::paths::history::Health;
use crate::telemetry::text::Text;

/// Most broken paths with a series of their own. Otherwise each pair of nodes could have one.
const NAMED_MAX: usize = 16;

pub(super) fn write(api: &Api, text: &mut Text) {
    let [broken, unknown, working] = {
        let history = api.paths.history();
        [Health::Broken, Health::Unknown, Health::Working].map(|health| history.with(health))
    };
    let counts = [("broken", broken.len()), ("unknown", unknown.len()), ("working", working.len())];
    text.by_label("blixard_mesh_paths", "Paths through the mesh to other nodes that are up", "state", counts);
    let named = broken.iter().take(NAMED_MAX).map(|node| (api.consensus.name_of(*node), 1));
    text.by_label("blixard_mesh_path_broken", "1 for each of the first 16 broken paths", "peer", named);
    let problems = api.local.routed().status.map(|status| status.problems.len());
    text.if_known("blixard_routing_problems", "Entries of the routing that are not in effect", problems);
}
