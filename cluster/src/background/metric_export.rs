//! Sends the metrics to a collector at an interval, if the settings name one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::errors::chain;
use crate::operations::{Shared, metrics};
use crate::telemetry::push::Pusher;
use crate::telemetry::settings::MetricsSettings;
use crate::watch;

/// Runs until `stop`, and follows the settings through reloads.
pub(super) async fn run(api: Shared, mut wanted: watch::Receiver<MetricsSettings>, stop: CancellationToken) {
    let work = async {
        loop {
            let settings = MetricsSettings::clone(&wanted.borrow_and_update());
            tokio::select! {
                () = export(&api, &settings) => {}
                changed = wanted.changed() => if changed.is_err() { return },
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Never returns.
async fn export(api: &Shared, settings: &MetricsSettings) {
    let pusher = Pusher::new(settings, &api.controls.tuning);
    let pusher = pusher.inspect_err(|error| tracing::error!("cannot export metrics: {}", chain(error)));
    let Ok(Some(mut pusher)) = pusher else { return std::future::pending().await };
    let mut ticks = tokio::time::interval(Duration::from_millis(settings.interval_ms));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        pusher.push(metrics::for_collector(Arc::clone(api)).await).await;
    }
}
