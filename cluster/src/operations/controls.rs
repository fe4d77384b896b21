//! What operators control while the node runs: settings, their reload, rate limits and circuit breakers.

use std::sync::Arc;

use blixard_api::endpoint;
use blixard_api::server::{RefusedSetting, Reloaded};
use blixard_daemon::{Changes, NEEDS_RESTART, Problem, Problems};

use super::error::detail;
use super::in_flight::HeldKeys;
use super::probes::Probes;
use super::progress::Progress;
use super::rates::Rates;
use super::{Api, Call, Failure, Operation, Replied, Reply, mutate};
use crate::resilience::Breakers;
use crate::state::{Expected, Resource};
use crate::tuning::Live;

/// Reads the settings again and applies them. It blocks.
pub type Reload = Arc<dyn Fn() -> Result<Changes, Problems> + Send + Sync>;

/// The part of the [`Api`] that operators control.
#[derive(Default)]
pub struct Controls {
    /// The settings that a reload changes.
    pub tuning: Live,
    /// Absent where the settings come from no file.
    pub reload: Option<Reload>,
    /// The circuit breakers of other nodes and external services.
    pub breakers: Breakers,
    /// What callers and projects have used of their rate limits.
    pub rates: Rates,
    /// What health probes remember.
    pub probes: Probes,
    /// The idempotency keys of the changes of several steps that are under way.
    pub held_keys: HeldKeys,
    /// The VMs of this node whose disks are being exchanged.
    pub(crate) exchanges: super::vms::disk_image::Exchanges,
    /// The slow steps of the requests that are under way.
    pub progress: Progress,
}

impl Operation for endpoint::ReloadSettings {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Reloaded> {
        let api = &cx.api;
        let expected = cx.expected()?;
        // A reload affects one node, so a script may send the same key to all of them.
        let purpose = format!("reload-{}", api.consensus.node());
        let key = cx.key(&[])?.map(|key| mutate::derived(&purpose, &key));
        api.remembered(key, read_again(api, expected)).await
    }
}

async fn read_again(api: &Api, expected: Option<Expected>) -> Replied<Reloaded> {
    let reload = api.controls.reload.clone().ok_or_else(|| {
        Failure::conflict("this node was started without a file of settings")
            .suggest("start it with --config FILE")
    })?;
    api.check_now(expected, Resource::Node(api.consensus.node())).await?;
    let result = tokio::task::spawn_blocking(move || reload()).await;
    let result = result.map_err(|error| Failure::internal(format!("cannot reload the settings: {error}")))?;
    let Changes { applied, refused } = result.map_err(|problems| {
        let explain = |problem: &Problem| {
            let value = problem.value.as_ref().map(|value| format!("{value:?} ")).unwrap_or_default();
            let message = format!("{value}{}; allowed: {}", problem.reason, problem.allowed);
            detail(problem.field.as_str(), "bad_format", message)
        };
        Failure::invalid(problems.0.iter().map(explain).collect())
            .suggest("nothing has changed: correct the file of settings, and reload again")
    })?;
    let refused =
        refused.into_iter().map(|setting| RefusedSetting { setting, reason: NEEDS_RESTART.into() }).collect();
    Ok(Reply::new(Reloaded { node: api.node_name.clone(), applied, refused }))
}
