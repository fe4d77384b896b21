//! Takes ended spans from their queue in batches, gives them to the OTLP exporter, and counts the results.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use opentelemetry_otlp::{Protocol, RetryPolicy, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use prost::Message;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::collector::{Collector, Unsent};
use super::error::ExportError;
use super::meters::SPANS;
use super::settings::TraceSettings;
use super::tracers::{self, Ended};
use crate::errors::chain;
use crate::resilience::Breakers;
use crate::tuning::Live;

/// Most spans of one batch.
const BATCH_MAX: usize = 1024;
/// How long a span waits for others before it is sent.
const GATHER: Duration = Duration::from_millis(500);
/// Longest time for the last spans when the node stops.
const LAST_MAX: Duration = Duration::from_millis(300);

/// Exports the spans of this process.
pub struct Exporter {
    otlp: SpanExporter,
    collector: Arc<Collector>,
    spans: mpsc::Receiver<Ended>,
    tuning: Live,
    /// The last export has failed.
    fails: bool,
}

impl Exporter {
    /// Begins to record spans for the node with this name, if the settings name a collector.
    ///
    /// # Errors
    /// See [`ExportError`].
    pub fn begin(settings: &TraceSettings, node: &str, tuning: &Live) -> Result<Option<Self>, ExportError> {
        let collector = Collector::new(settings.destination(), rejected, tuning)?.map(Arc::new);
        let Some((collector, (url, _))) = collector.zip(settings.destination().url()) else {
            return Ok(None);
        };
        let otlp = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(url.to_string())
            .with_shared_http_client(Arc::<Collector>::clone(&collector))
            // The client retries by the node's policy. The exporter's own pauses would block the thread.
            .with_retry_policy(RetryPolicy::disabled())
            .build()?;
        let spans = tracers::begin(node, settings.sample_ratio, || SPANS.add(&["dropped"], 1));
        Ok(Some(Self { otlp, collector, spans, tuning: tuning.clone(), fails: false }))
    }

    /// Sends spans until `stop`, and then those that are left.
    pub async fn run(mut self, breakers: Breakers, stop: CancellationToken) {
        let export = async {
            let mut batch = Vec::new();
            while self.spans.recv_many(&mut batch, BATCH_MAX).await > 0 {
                if batch.len() < BATCH_MAX / 2 {
                    stop.run_until_cancelled(tokio::time::sleep(GATHER)).await;
                    let room = BATCH_MAX.saturating_sub(batch.len());
                    batch.extend(std::iter::from_fn(|| self.spans.try_recv().ok()).take(room));
                }
                for (resource, spans) in by_service(std::mem::take(&mut batch)) {
                    self.otlp.set_resource(&resource);
                    self.export(spans, &breakers).await;
                }
            }
        };
        let end = async {
            stop.cancelled().await;
            tracers::end();
            tokio::time::sleep(LAST_MAX).await;
        };
        tokio::select! {
            () = export => {}
            () = end => {}
        }
    }

    /// Sends spans, counts them, and logs when the collector begins or ceases to fail.
    async fn export(&mut self, spans: Vec<SpanData>, breakers: &Breakers) {
        let (count, tuning) = (spans.len() as u64, self.tuning.get());
        let collector = self.collector.host.as_str();
        let Ok(attempt) = breakers.admit("collector", collector, tuning.breaker) else {
            return SPANS.add(&["failed"], count);
        };
        let exported = self.otlp.export(spans).await;
        // Without an outcome the exporter has made no request.
        let sent =
            self.collector.take_outcome().unwrap_or_else(|| exported.map(|()| 0).map_err(Unsent::Exporter));
        match &sent {
            Err(error) if !error.is_refusal() => attempt.failed(error),
            _ => attempt.succeeded(),
        }
        let failed = sent.as_ref().map_or(count, |rejected| count.min(*rejected));
        SPANS.add(&["exported"], count - failed);
        SPANS.add(&["failed"], failed);
        match (&sent, self.fails) {
            (Err(error), false) => tracing::warn!(collector, "cannot export traces: {}", chain(error)),
            (Ok(_), true) => tracing::info!(collector, "the collector takes traces again"),
            _ => {}
        }
        self.fails = sent.is_err();
    }
}

/// Splits a batch, because the exporter sends one resource in each request.
fn by_service(batch: Vec<Ended>) -> Vec<(Arc<Resource>, Vec<SpanData>)> {
    let mut parts: Vec<(Arc<Resource>, Vec<SpanData>)> = Vec::new();
    for (resource, span) in batch {
        match parts.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &resource)) {
            Some((_, spans)) => spans.push(*span),
            None => parts.push((resource, vec![*span])),
        }
    }
    parts
}

fn rejected(response: Bytes) -> Option<i64> {
    Some(ExportTraceServiceResponse::decode(response).ok()?.partial_success?.rejected_spans)
}
