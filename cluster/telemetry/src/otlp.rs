//! Encodes metrics as requests of OTLP. They have the names and labels of a scrape.

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Exemplar, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint,
    ResourceMetrics, ScopeMetrics, Sum, exemplar, number_data_point,
};
use opentelemetry_proto::tonic::resource::v1::Resource;
use prost::Message;

use super::sample;
use super::sample::{Bucket, Labels};
use super::tracers::NODE;

/// Most points of one request. Collectors limit its size, and thousands of VMs have 100,000 points.
const POINTS_MAX: usize = 2048;
const CUMULATIVE: i32 = AggregationTemporality::Cumulative as i32;

/// An encoded request.
#[derive(Debug)]
pub struct Request {
    /// The encoded request.
    pub body: Bytes,
    /// The number of points in it.
    pub points: u64,
}

/// The requests of one export. The points of a family must follow its head.
#[derive(Debug)]
pub struct Requests {
    resource: Resource,
    now_ns: u64,
    /// When the following counters were 0. OTLP has the value 0 for an unknown time.
    since_ns: u64,
    /// The present family, without points.
    head: Metric,
    /// The next request, and the number of its points.
    metrics: Vec<Metric>,
    points: usize,
    encoded: Vec<Request>,
}

impl Requests {
    /// No metrics yet, of the node with this name at this Unix time.
    pub fn new(node: &str, now_ms: u64) -> Self {
        let version = env!("CARGO_PKG_VERSION");
        let facts = [("service.name", NODE), ("service.instance.id", node), ("service.version", version)];
        Self {
            resource: Resource { attributes: attributes(&facts), ..Resource::default() },
            now_ns: nanoseconds(now_ms),
            since_ns: 0,
            head: Metric::default(),
            metrics: Vec::new(),
            points: 0,
            encoded: Vec::new(),
        }
    }

    pub(super) fn counted_since(&mut self, ms: Option<u64>) {
        self.since_ns = ms.map_or(0, nanoseconds);
    }

    /// Begins a family. `kind` is its type in the text of a scrape.
    pub(super) fn head(&mut self, name: &str, kind: &str, help: &str) {
        let data = match kind {
            "counter" => {
                Data::Sum(Sum { aggregation_temporality: CUMULATIVE, is_monotonic: true, ..Sum::default() })
            }
            "histogram" => {
                Data::Histogram(Histogram { aggregation_temporality: CUMULATIVE, ..Histogram::default() })
            }
            _ => Data::Gauge(Gauge::default()),
        };
        let unit = match name.trim_end_matches("_total").rsplit('_').next() {
            Some("seconds") => "s",
            Some("bytes") => "By",
            _ => "",
        };
        let (name, description, unit) = (name.to_owned(), help.to_owned(), unit.to_owned());
        self.head = Metric { name, description, unit, data: Some(data), ..Metric::default() };
    }

    pub(super) fn number(&mut self, labels: Labels<'_>, value: f64) {
        let (since_ns, value) = (self.since_ns, Some(number_data_point::Value::AsDouble(value)));
        let (attributes, time_unix_nano) = (attributes(labels), self.now_ns);
        let point = NumberDataPoint { attributes, time_unix_nano, value, ..NumberDataPoint::default() };
        match self.room_for_point() {
            Some(Data::Sum(sum)) => {
                sum.data_points.push(NumberDataPoint { start_time_unix_nano: since_ns, ..point })
            }
            Some(Data::Gauge(gauge)) => gauge.data_points.push(point),
            _ => {}
        }
    }

    pub(super) fn histogram(
        &mut self,
        labels: Labels<'_>,
        buckets: impl IntoIterator<Item = Bucket>,
        sum: Option<f64>,
    ) {
        let mut point = HistogramDataPoint {
            attributes: attributes(labels),
            start_time_unix_nano: self.since_ns,
            time_unix_nano: self.now_ns,
            sum,
            ..HistogramDataPoint::default()
        };
        for Bucket { bound, count, exemplar } in buckets {
            // In OTLP a bucket does not include the lower ones, and the last one has no bound.
            point.bucket_counts.push(count.saturating_sub(point.count));
            point.count = point.count.max(count);
            point.explicit_bounds.extend(bound.is_finite().then_some(bound));
            point.exemplars.extend(exemplar.map(|sample::Exemplar { trace, value, at_ms }| Exemplar {
                time_unix_nano: nanoseconds(at_ms),
                trace_id: trace.to_be_bytes().into(),
                value: Some(exemplar::Value::AsDouble(value)),
                ..Exemplar::default()
            }));
        }
        if let Some(Data::Histogram(histogram)) = self.room_for_point() {
            histogram.data_points.push(point);
        }
    }

    /// Returns all requests.
    pub fn finish(mut self) -> Vec<Request> {
        self.encode();
        self.encoded
    }

    /// The present family in a request that has room. So families without points are left out.
    fn room_for_point(&mut self) -> Option<&mut Data> {
        if self.points == POINTS_MAX {
            self.encode();
        }
        if self.metrics.last().is_none_or(|last| last.name != self.head.name) {
            self.metrics.push(self.head.clone());
        }
        self.points += 1;
        self.metrics.last_mut()?.data.as_mut()
    }

    fn encode(&mut self) {
        let scope = Some(InstrumentationScope { name: NODE.to_owned(), ..InstrumentationScope::default() });
        let of_scope =
            ScopeMetrics { scope, metrics: std::mem::take(&mut self.metrics), ..ScopeMetrics::default() };
        let (resource, scope_metrics) = (Some(self.resource.clone()), vec![of_scope]);
        let resource_metrics =
            vec![ResourceMetrics { resource, scope_metrics, ..ResourceMetrics::default() }];
        let body = ExportMetricsServiceRequest { resource_metrics }.encode_to_vec().into();
        self.encoded.push(Request { body, points: std::mem::take(&mut self.points) as u64 });
    }
}

/// For Prometheus an empty label is an absent one.
fn attributes(labels: Labels<'_>) -> Vec<KeyValue> {
    let attribute = |(key, value): &(&str, &str)| KeyValue {
        key: (*key).to_owned(),
        value: Some(AnyValue { value: Some(any_value::Value::StringValue((*value).to_owned())) }),
        ..KeyValue::default()
    };
    labels.iter().filter(|(_, value)| !value.is_empty()).map(attribute).collect()
}

fn nanoseconds(ms: u64) -> u64 {
    ms.saturating_mul(1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::Text;

    #[test]
    fn a_large_family_is_spread_over_requests_without_loss() {
        let mut text = Text::for_collector(Requests::new("one", 1));
        text.if_known("unknown", "Absent", None::<u64>);
        text.by_label("sent_bytes_total", "Sent", "vm", (0..5000).map(|vm| (vm.to_string(), vm)));
        let (requests, mut values) = (text.into_requests(), Vec::new());
        assert_eq!(Vec::from_iter(requests.iter().map(|request| request.points)), [2048, 2048, 904]);
        for request in requests {
            let request = ExportMetricsServiceRequest::decode(request.body).unwrap();
            let [metric] = request.resource_metrics[0].scope_metrics[0].metrics.as_slice() else { panic!() };
            assert_eq!((metric.name.as_str(), metric.unit.as_str()), ("sent_bytes_total", "By"));
            let Some(Data::Sum(sum)) = &metric.data else { panic!() };
            values.extend(sum.data_points.iter().map(|point| point.value.unwrap()));
        }
        assert_eq!(values, Vec::from_iter((0..5000).map(|vm| number_data_point::Value::AsDouble(vm.into()))));
    }
}
