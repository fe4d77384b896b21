//! The tracers of the OpenTelemetry SDK, one for each service, and the bounded queue of their ended spans.
//! When the queue is full, spans are dropped and counted, so a collector that hangs delays nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use opentelemetry::trace::TracerProvider;
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    Sampler, SdkTracer, SdkTracerProvider, Span, SpanData, SpanLimits, SpanProcessor,
};
use tokio::sync::mpsc;

/// The service of this process's own spans.
pub const NODE: &str = "blixard-node";
/// The service of the agent's steps.
pub const AGENT: &str = "blixard-agent";
/// The service of the creation of a nic.
pub const NETD: &str = "blixard-netd";
/// The service of the stages of a boot.
pub const VMM: &str = "blixard-vmm";
/// Most spans that wait.
const QUEUE_MAX: usize = 4096;

/// A span with the resource of its service.
pub type Ended = (Arc<Resource>, Box<SpanData>);

struct Recording {
    tracers: BTreeMap<&'static str, SdkTracer>,
    queue: mpsc::Sender<Ended>,
}

/// `None` while nothing is exported.
static RECORDING: RwLock<Option<Recording>> = RwLock::new(None);

/// Begins to record spans for the node with this name. Returns the queue of the spans that have ended.
/// `dropped` is called for each span that finds no room there.
pub fn begin(node: &str, sample_ratio: f64, dropped: fn()) -> mpsc::Receiver<Ended> {
    let tracers =
        [NODE, AGENT, NETD, VMM].map(|service| (service, tracer(service, node, sample_ratio, dropped)));
    let (queue, spans) = mpsc::channel(QUEUE_MAX);
    *ignore_poison(RECORDING.write()) = Some(Recording { tracers: tracers.into(), queue });
    spans
}

/// Stops recording. The queue ends after the spans that it has.
pub fn end() {
    *ignore_poison(RECORDING.write()) = None;
}

/// Whether spans are recorded.
pub(super) fn are_recording() -> bool {
    ignore_poison(RECORDING.read()).is_some()
}

/// The tracer of a service, while spans are recorded.
pub(super) fn of(service: &str) -> Option<SdkTracer> {
    ignore_poison(RECORDING.read()).as_ref()?.tracers.get(service).cloned()
}

fn tracer(service: &'static str, node: &str, sample_ratio: f64, dropped: fn()) -> SdkTracer {
    let resource = Resource::builder_empty()
        .with_service_name(service)
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("service.instance.id", node.to_owned()));
    // The SDK would take resource, sampler and limits from `OTEL_*` variables if they were not set here.
    SdkTracerProvider::builder()
        .with_resource(resource.build())
        .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(sample_ratio))))
        .with_span_limits(SpanLimits::default())
        .with_span_processor(Enqueue(Arc::new(Resource::builder_empty().build()), dropped))
        .build()
        .tracer("blixard")
}

/// Queues the spans of one provider, and never waits. It does not own the sender of the queue, because a span
/// may outlive a reload of the settings, and then belongs in the new queue.
#[derive(Debug)]
struct Enqueue(Arc<Resource>, fn());

impl SpanProcessor for Enqueue {
    fn set_resource(&mut self, resource: &Resource) {
        self.0 = Arc::new(resource.clone());
    }

    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        let ended = (Arc::clone(&self.0), Box::new(span));
        let recording = ignore_poison(RECORDING.read());
        if recording.as_ref().is_none_or(|recording| recording.queue.try_send(ended).is_err()) {
            (self.1)();
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}
