//! Sends metrics to a collector, and counts the results.

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceResponse;
use prost::Message;

use super::collector::Collector;
use super::error::ExportError;
use super::meters::POINTS;
use super::otlp::Request;
use super::settings::MetricsSettings;
use crate::errors::chain;
use crate::tuning::Live;

/// Sends the metrics of this node.
pub struct Pusher {
    collector: Collector,
    /// The last export has failed.
    fails: bool,
}

impl Pusher {
    /// A pusher, if the settings name a collector.
    ///
    /// # Errors
    /// See [`ExportError`].
    pub fn new(settings: &MetricsSettings, tuning: &Live) -> Result<Option<Self>, ExportError> {
        let collector = Collector::new(settings.destination(), rejected, tuning)?;
        Ok(collector.map(|collector| Self { collector, fails: false }))
    }

    /// Sends the requests of one export. What fails is not kept, because the next export has newer values.
    pub async fn push(&mut self, requests: Vec<Request>) {
        let (all, mut exported, mut failure) = (requests.iter().map(|it| it.points).sum::<u64>(), 0, None);
        for Request { body, points } in requests {
            match self.collector.send(body).await {
                Ok(rejected) => exported += points.saturating_sub(rejected),
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            }
        }
        POINTS.add(&["exported"], exported);
        POINTS.add(&["failed"], all - exported);
        let collector = self.collector.host.as_str();
        match (&failure, self.fails) {
            (Some(error), false) => tracing::warn!(collector, "cannot export metrics: {}", chain(error)),
            (None, true) => tracing::info!(collector, "the collector takes metrics again"),
            _ => {}
        }
        self.fails = failure.is_some();
    }
}

fn rejected(response: Bytes) -> Option<i64> {
    Some(ExportMetricsServiceResponse::decode(response).ok()?.partial_success?.rejected_data_points)
}
