//! Removes the files of images and kernels that this node no longer needs.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::images::FREE_BYTES_MIN;
use crate::operations::Api;

/// Time between two sweeps of content that is no longer needed.
const SWEEP_PAUSE: Duration = Duration::from_secs(10 * 60);
/// Time between two checks of the layer cache. It is short, because volumes may need the same disk.
const TRIM_PAUSE: Duration = Duration::from_secs(10);

/// Removes content that is no longer needed, until `stop`.
pub async fn run(api: Arc<Api>, stop: CancellationToken) {
    let sweeps = async {
        loop {
            Api::sweep(Arc::clone(&api)).await;
            tokio::time::sleep(SWEEP_PAUSE).await;
        }
    };
    stop.run_until_cancelled(futures::future::join(sweeps, trim_layers(&api))).await;
}

/// Keeps the layer cache within its limits.
async fn trim_layers(api: &Api) {
    let mut reloads = api.controls.tuning.changes();
    loop {
        let layers = api.importer.blobs().layers().clone();
        let limit = api.controls.tuning.get().registries.cache_bytes();
        tokio::task::spawn_blocking(move || layers.trim(limit, FREE_BYTES_MIN)).await.ok();
        tokio::time::timeout(TRIM_PAUSE, reloads.changed()).await.ok();
    }
}
