//! Starts the tasks for metrics and traces that the settings ask for.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::driver::Driver;
use super::{metric_export, starts, usage, vm_metrics};
use crate::errors::chain;
use crate::operations::Shared;
use crate::telemetry::error::ExportError;
use crate::telemetry::export::Exporter;
use crate::telemetry::process;
use crate::telemetry::settings::{MetricsSettings, TraceSettings};
use crate::watch;

/// Counts this run of the node, and starts the tasks.
///
/// # Errors
/// See [`ExportError`].
pub fn start(
    api: &Shared,
    metrics: &watch::Sender<MetricsSettings>,
    traces: &watch::Sender<TraceSettings>,
    driver: &mut Driver,
) -> Result<(), ExportError> {
    process::began(&api.folder);
    let tuning = &api.controls.tuning;
    let settings = TraceSettings::clone(&traces.borrow());
    let exporter = Exporter::begin(&settings, &api.node_name, tuning)?;
    driver
        .start("trace export", |stop| export(Arc::clone(api), exporter, settings, traces.subscribe(), stop));
    driver.start("VM metrics", |stop| vm_metrics::read(Arc::clone(api), metrics.subscribe(), stop));
    driver.start("metric export", |stop| metric_export::run(Arc::clone(api), metrics.subscribe(), stop));
    driver.start("usage", |stop| usage::run(Arc::clone(api), metrics.subscribe(), stop));
    driver.start("VM starts", |stop| starts::follow(Arc::clone(api), stop));
    Ok(())
}

/// Runs `exporter`, which has these `settings`, and replaces it when a reload changes them.
async fn export(
    api: Shared,
    mut exporter: Option<Exporter>,
    mut settings: TraceSettings,
    mut wanted: watch::Receiver<TraceSettings>,
    stop: CancellationToken,
) {
    loop {
        let (running, end) = (exporter.take(), stop.child_token());
        let send = async {
            if let Some(running) = running {
                running.run(api.controls.breakers.clone(), end.clone()).await;
            }
        };
        let change = async {
            let changed = stop.run_until_cancelled(wanted.wait_for(|new| *new != settings)).await;
            end.cancel();
            matches!(changed, Some(Ok(())))
        };
        let ((), has_changed) = tokio::join!(send, change);
        if !has_changed {
            return;
        }
        settings = TraceSettings::clone(&wanted.borrow());
        match Exporter::begin(&settings, &api.node_name, &api.controls.tuning) {
            Ok(next) => exporter = next,
            Err(error) => tracing::error!("cannot export traces: {}", chain(&error)),
        }
    }
}
