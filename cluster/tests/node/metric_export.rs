//! Metrics for a collector, decoded as OTLP defines it and compared with a scrape.

use std::collections::BTreeSet;

use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value;
use opentelemetry_proto::tonic::metrics::v1::{AggregationTemporality, Metric, ResourceMetrics};

use crate::common::telemetry::{Collector, attribute, metric};
use crate::settings::{configured, reload};

fn settings(collector: &Collector) -> String {
    format!("[metrics]\nendpoint = 'http://{}'\ninterval-ms = 200\nheaders.api-key = 'k1'", collector.address)
}

fn named<'a>(export: &'a ResourceMetrics, name: &str) -> &'a Metric {
    export.scope_metrics[0].metrics.iter().find(|metric| metric.name == name).unwrap()
}

#[test]
fn a_collector_gets_the_metrics_of_a_scrape_from_a_reload_until_the_next() {
    let (collector, (node, file)) = (Collector::start(None), configured(""));
    (0..3).for_each(|_| drop(node.get("/v1/version")));
    node.get("/metrics");
    let scraped = node.get("/metrics").text();
    let reloaded = reload(&node, &file, &settings(&collector));
    assert_eq!(reloaded.status, 200, "{}", reloaded.text());
    assert!(reloaded.json()["applied"].as_array().unwrap().contains(&"metrics.headers.api-key".into()));
    node.until("two exports have arrived", || collector.metrics().len() >= 2);
    let (export, head) = (collector.metrics().remove(1), collector.heads().remove(0));
    for part in ["post /v1/metrics ", "api-key: k1\r\n", "content-type: application/x-protobuf"] {
        assert!(head.contains(part), "{head}");
    }
    let facts = &export.resource.as_ref().unwrap().attributes;
    assert_eq!(
        [attribute(facts, "service.name"), attribute(facts, "service.instance.id")],
        ["blixard-node", "one"]
    );

    let sent: BTreeSet<&str> = export.scope_metrics[0].metrics.iter().map(|it| it.name.as_str()).collect();
    for line in scraped.lines().filter(|line| !line.starts_with('#')) {
        let name = line.split(['{', ' ']).next().unwrap();
        let family = ["_bucket", "_sum", "_count"].iter().find_map(|ending| name.strip_suffix(ending));
        assert!(sent.contains(name) || family.is_some_and(|family| sent.contains(family)), "{line}");
    }
    let Some(Data::Gauge(starts)) = &named(&export, "process_start_time_seconds").data else { panic!() };
    assert_eq!(starts.data_points[0].value, metric(&node, "process_start_time_seconds").map(Value::AsDouble));

    let Some(Data::Sum(sum)) = &named(&export, "blixard_requests_total").data else { panic!() };
    assert!(sum.is_monotonic && sum.aggregation_temporality() == AggregationTemporality::Cumulative);
    let point =
        sum.data_points.iter().find(|it| attribute(&it.attributes, "route") == "/v1/version").unwrap();
    assert_eq!(point.value, Some(Value::AsDouble(3.0)));
    assert!((1..point.time_unix_nano).contains(&point.start_time_unix_nano));

    let times = named(&export, "blixard_request_seconds");
    let Some(Data::Histogram(histogram)) = &times.data else { panic!() };
    let mut points = histogram.data_points.iter();
    let point = points.find(|it| attribute(&it.attributes, "route") == "/v1/version").unwrap();
    assert_eq!((times.unit.as_str(), point.count, point.bucket_counts.iter().sum::<u64>()), ("s", 3, 3));
    assert_eq!(point.bucket_counts.len(), point.explicit_bounds.len() + 1);
    assert_eq!(point.sum, metric(&node, r#"blixard_request_seconds_sum{method="GET",route="/v1/version"}"#));

    let other = Collector::start(None);
    assert_eq!(reload(&node, &file, &settings(&other)).status, 200);
    node.until("the other collector gets them", || other.metrics().len() >= 2);
    let count = collector.metrics().len();
    node.until("it gets further ones", || other.metrics().len() >= 4);
    assert_eq!(collector.metrics().len(), count);
}

#[test]
fn failed_exports_are_counted_and_logged_once_and_wrong_settings_are_refused() {
    let collector = Collector::start(None);
    collector.refuse(3, "401 Unauthorized");
    let (node, file) = configured(&settings(&collector));
    node.until("it is logged", || !node.logged("the collector takes metrics again").is_empty());
    assert_eq!(node.logged("cannot export metrics: the collector answers with status 401").len(), 1);
    for result in ["failed", "exported"] {
        let series = format!("blixard_metric_points_total{{result=\"{result}\"}}");
        node.until(&series, || metric(&node, &series) > Some(0.0));
    }
    let wrong =
        "[metrics]\nendpoint = 'grpc://c'\ntimeout-ms = 1\nca-files = ['/none']\nheaders.'a b' = 'secret'";
    let refusal = reload(&node, &file, wrong).text();
    for key in ["endpoint", "timeout-ms", "ca-files", "headers"] {
        assert!(refusal.contains(&format!("metrics.{key}")) && !refusal.contains("secret"), "{refusal}");
    }
}
