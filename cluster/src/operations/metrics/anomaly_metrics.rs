//! The gauge of the anomalies that this node has reported.

use blixard_api::anomaly::AnomalyKind;

use crate::operations::Api;
use crate::telemetry::text::Text;

pub(super) fn write(api: &Api, text: &mut Text) {
    let node = api.consensus.replica().state().node(api.consensus.node()).cloned();
    let count =
        |kind| node.iter().flat_map(|node| &node.offer.anomalies).filter(|it| it.kind == kind).count();
    let counts = AnomalyKind::ALL.iter().map(|kind| (kind.name(), count(*kind)));
    text.by_label("blixard_anomalies", "Anomalies of this host and its VMs", "kind", counts);
}
