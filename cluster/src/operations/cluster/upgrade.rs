//! Ends an upgrade at once, which the leader would do by itself a little later.

use blixard_api::cluster::{ClusterStatus, RaiseLevel};
use blixard_api::endpoint;

use super::change;
use crate::operations::{Call, Failure, Input, Operation, Replied};
use crate::state::{MemberCommand, feature_level};

impl Operation for endpoint::RaiseLevel {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RaiseLevel>) -> Replied<ClusterStatus> {
        let wanted = body.value()?;
        let (key, _) = cx.recall(body.bytes())?;
        let level = wanted.level.unwrap_or(feature_level());
        if level > feature_level() {
            let text = format!("this node supports only levels up to {}", feature_level());
            return Err(Failure::field("level", "out_of_range", text));
        }
        let command =
            MemberCommand::RaiseLevel { level, node: cx.api.consensus.node(), knows: feature_level() };
        let raised = change(cx, key, command).await?;
        // A backup may follow. The background task reports a failure, and tries again.
        cx.api.protect_stored_values().await.ok();
        Ok(raised)
    }
}
