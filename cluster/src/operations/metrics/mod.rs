//! The metrics of the node. A scrape reads only this process and local files: it asks neither the agent nor
//! another node.

mod anomaly_metrics;
mod backup_metrics;
mod job_metrics;
mod node_metrics;
mod path_metrics;
mod standby_metrics;
pub(crate) mod starts;
mod storage_metrics;
pub(crate) mod vm_metrics;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use blixard_api::endpoint;
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::starts::TracedStarts;
use self::vm_metrics::Readings;
use super::{Api, Call, Failure, Operation, Replied, Reply, Shared};
use crate::clock;
use crate::telemetry::daemons::Daemons;
use crate::telemetry::otlp::{Request, Requests};
use crate::telemetry::text::{Format, Text};
use crate::telemetry::{meters, process};

/// Most scrapes whose text is in memory. That of thousands of VMs has megabytes.
const SCRAPES_MAX: usize = 8;
/// How long a further scrape waits for one of them to end.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The number of requests whose response has not begun. Front ends count them.
pub(crate) static IN_FLIGHT: AtomicU64 = AtomicU64::new(0);

/// What the node keeps for its metrics and traces. Counters belong to the process (`telemetry::meters`).
#[derive(Debug)]
pub struct Metrics {
    node: String,
    daemons: Daemons,
    scrapes: Arc<Semaphore>,
    /// Length of the last text. A text that grows step by step would need twice the memory.
    last_bytes: AtomicUsize,
    pub(crate) readings: Readings,
    pub(crate) starts: TracedStarts,
}

impl Metrics {
    /// Prepares the metrics of the node with this name, whose agent listens at the socket `agent`.
    ///
    /// # Errors
    /// A name is used twice: a bug in this program.
    pub fn new(node: &str, agent: &Path) -> Result<Self, prometheus::Error> {
        meters::prepare()?;
        Ok(Self {
            node: node.to_owned(),
            daemons: Daemons::beside(agent),
            scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)),
            last_bytes: AtomicUsize::new(0),
            readings: Readings::default(),
            starts: TracedStarts::default(),
        })
    }
}

/// The text of a scrape. It keeps its place until it has been sent.
struct Scrape {
    text: String,
    _place: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Scrape {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Operation for endpoint::GetMetrics {
    type Options = Format;

    async fn run(cx: &Call<Self>, format: Format, (): ()) -> Replied<(Format, Bytes)> {
        scrape(Arc::clone(&cx.api), format).await.map(|text| Reply::new((format, text)))
    }
}

/// The text of the metrics.
///
/// # Errors
/// 503 while too many other clients read metrics.
pub(crate) async fn scrape(api: Shared, format: Format) -> Result<Bytes, Failure> {
    let place = tokio::time::timeout(WAIT_MAX, Arc::clone(&api.metrics.scrapes).acquire_owned()).await;
    let Ok(Ok(place)) = place else {
        return Err(
            Failure::unavailable(format!("{SCRAPES_MAX} other clients are reading metrics")).retryable()
        );
    };
    api.metrics.readings.want().await;
    let written =
        tokio::task::spawn_blocking(move || Scrape { text: text(&api, format), _place: place }).await;
    let scrape = written.map_err(|error| Failure::internal(format!("cannot write the metrics: {error}")))?;
    Ok(Bytes::from_owner(scrape))
}

/// The metrics as requests for a collector.
pub(crate) async fn for_collector(api: Shared) -> Vec<Request> {
    api.metrics.readings.want().await;
    let encoded = tokio::task::spawn_blocking(move || {
        let mut text = Text::for_collector(Requests::new(&api.metrics.node, clock::now_ms()));
        write(&api, &mut text);
        text.into_requests()
    });
    encoded.await.unwrap_or_default()
}

fn text(api: &Api, format: Format) -> String {
    let last = api.metrics.last_bytes.load(Ordering::Relaxed);
    let mut text = Text::new(format, last.saturating_add(last / 8));
    write(api, &mut text);
    let text = text.finish();
    api.metrics.last_bytes.store(text.len(), Ordering::Relaxed);
    text
}

fn write(api: &Api, text: &mut Text) {
    text.family("blixard_build_info", "Version and name of this node; always 1");
    text.sample(
        "blixard_build_info",
        &[("node", &api.metrics.node), ("version", env!("CARGO_PKG_VERSION"))],
        1,
    );
    process::write(text);
    api.metrics.daemons.write(text);
    let help = "Requests whose response has not begun";
    text.single("blixard_requests_in_flight", help, IN_FLIGHT.load(Ordering::Relaxed));
    meters::write(text, process::began_ms());
    node_metrics::write(api, text);
    anomaly_metrics::write(api, text);
    backup_metrics::write(api, text);
    standby_metrics::write(api, text);
    storage_metrics::write(api, text);
    path_metrics::write(api, text);
    vm_metrics::write(api, text);
}
