//! Writes metrics in the text format of Prometheus, or in OpenMetrics, which also has exemplars.
//!
//! The encoder of the `prometheus` crate knows no exemplars. It also needs a copy of each label of each
//! series, which is too slow for thousands of VMs.

use std::fmt::{Display, Write};

use super::otlp::{Request, Requests};
use super::sample::{Bucket, Exemplar, Labels, from_ms};

/// A text format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// The format of Prometheus, version 0.0.4.
    Prometheus,
    /// OpenMetrics 1.0.
    OpenMetrics,
}

impl Format {
    /// The format for a client with this `Accept` header.
    pub fn accepted(accept: &str) -> Self {
        if accept.contains("application/openmetrics-text") { Self::OpenMetrics } else { Self::Prometheus }
    }

    /// The value of `Content-Type`.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Prometheus => "text/plain; version=0.0.4",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// The text of one scrape. The samples of a family must follow its head.
#[derive(Debug)]
pub struct Text {
    format: Format,
    text: String,
    /// Gets everything instead of the text.
    for_collector: Option<Requests>,
}

impl Text {
    /// An empty text with room for this many bytes.
    pub fn new(format: Format, bytes: usize) -> Self {
        Self { format, text: String::with_capacity(bytes), for_collector: None }
    }

    /// Adds the metrics to `requests` instead of writing them.
    pub fn for_collector(requests: Requests) -> Self {
        Self { for_collector: Some(requests), ..Self::new(Format::Prometheus, 0) }
    }

    /// Returns the requests of [`Self::for_collector`].
    pub fn into_requests(self) -> Vec<Request> {
        self.for_collector.map(Requests::finish).unwrap_or_default()
    }

    /// Tells a collector when the following counters were 0, in milliseconds of Unix time.
    pub fn counted_since(&mut self, ms: Option<u64>) {
        self.for_collector.iter_mut().for_each(|requests| requests.counted_since(ms));
    }

    /// Begins a family of counters if the name ends in `_total`, and else one of gauges.
    pub fn family(&mut self, name: &str, help: &str) {
        match (name.strip_suffix("_total"), self.format) {
            (None, _) => self.head(name, "gauge", help),
            (Some(_), Format::Prometheus) => self.head(name, "counter", help),
            (Some(stem), Format::OpenMetrics) => self.head(stem, "counter", help),
        }
    }

    /// Begins a family of histograms.
    pub fn histograms(&mut self, name: &str, help: &str) {
        self.head(name, "histogram", help);
    }

    /// Adds a sample to the present family.
    pub fn sample(&mut self, name: &str, labels: Labels<'_>, value: impl Display) {
        if let Some(requests) = &mut self.for_collector {
            return value.to_string().parse().into_iter().for_each(|value| requests.number(labels, value));
        }
        self.series(name, "", labels, None);
        self.add(format_args!(" {value}\n"));
    }

    /// Adds a family with one sample.
    pub fn single(&mut self, name: &str, help: &str, value: impl Display) {
        self.if_known(name, help, Some(value));
    }

    /// Adds a family with one sample, or with none if the value is unknown.
    pub fn if_known(&mut self, name: &str, help: &str, value: Option<impl Display>) {
        self.family(name, help);
        if let Some(value) = value {
            self.sample(name, &[], value);
        }
    }

    /// Adds a family with one sample for each value of a label.
    pub fn by_label(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        samples: impl IntoIterator<Item = (impl AsRef<str>, impl Display)>,
    ) {
        self.family(name, help);
        for (key, value) in samples {
            self.sample(name, &[(label, key.as_ref())], value);
        }
    }

    /// Adds a histogram to the present family.
    pub fn histogram(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        buckets: impl IntoIterator<Item = Bucket>,
        sum: impl Display,
    ) {
        if let Some(requests) = &mut self.for_collector {
            return requests.histogram(labels, buckets, sum.to_string().parse().ok());
        }
        let mut all = 0;
        for Bucket { bound, count, exemplar } in buckets {
            let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
            self.series(name, "_bucket", labels, Some(("le", &bound)));
            self.add(format_args!(" {count}"));
            if let (Some(Exemplar { trace, value, at_ms }), Format::OpenMetrics) = (exemplar, self.format) {
                self.add(format_args!(" # {{trace_id=\"{trace:032x}\"}} {value} {}", from_ms(at_ms)));
            }
            self.text.push('\n');
            all = count;
        }
        self.series(name, "_sum", labels, None);
        self.add(format_args!(" {sum}\n"));
        self.series(name, "_count", labels, None);
        self.add(format_args!(" {all}\n"));
    }

    /// Returns the complete text.
    pub fn finish(mut self) -> String {
        if self.format == Format::OpenMetrics {
            self.text.push_str("# EOF\n");
        }
        self.text
    }

    fn head(&mut self, name: &str, kind: &str, help: &str) {
        if let Some(requests) = &mut self.for_collector {
            return requests.head(name, kind, help);
        }
        self.add(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
        let unit = name.rsplit('_').next().filter(|unit| ["seconds", "bytes"].contains(unit));
        if let (Some(unit), Format::OpenMetrics) = (unit, self.format) {
            self.add(format_args!("# UNIT {name} {unit}\n"));
        }
    }

    fn series(&mut self, name: &str, suffix: &str, labels: Labels<'_>, last: Option<(&str, &str)>) {
        self.text.extend([name, suffix]);
        let mut separator = "{";
        for (label, value) in labels.iter().copied().chain(last) {
            self.text.extend([separator, label, "=\""]);
            if value.bytes().any(|byte| matches!(byte, b'\\' | b'"' | b'\n')) {
                self.text.push_str(&value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"));
            } else {
                self.text.push_str(value);
            }
            self.text.push('"');
            separator = ",";
        }
        if separator == "," {
            self.text.push('}');
        }
    }

    fn add(&mut self, text: std::fmt::Arguments<'_>) {
        // Writing to a string cannot fail.
        self.text.write_fmt(text).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(format: Format) -> String {
        let mut text = Text::new(format, 0);
        text.by_label("sent_bytes_total", "Sent", "to", [("a\"b\\\nc 1", 7)]);
        text.if_known("unknown", "Absent", None::<u64>);
        text.histograms("wait", "Waits");
        let exemplar = Some(Exemplar { trace: 0xab, value: 0.25, at_ms: 1500 });
        let last = Bucket { bound: f64::INFINITY, count: 3, exemplar: None };
        text.histogram("wait", &[], [Bucket { bound: 0.5, count: 1, exemplar }, last], 9.5);
        text.finish()
    }

    #[test]
    fn the_format_of_prometheus_has_escaped_labels_and_no_exemplars() {
        let expected = r#"# HELP sent_bytes_total Sent
# TYPE sent_bytes_total counter
sent_bytes_total{to="a\"b\\\nc 1"} 7
# HELP unknown Absent
# TYPE unknown gauge
# HELP wait Waits
# TYPE wait histogram
wait_bucket{le="0.5"} 1
wait_bucket{le="+Inf"} 3
wait_sum 9.5
wait_count 3
"#;
        assert_eq!(written(Format::Prometheus), expected);
    }

    #[test]
    fn openmetrics_has_units_exemplars_and_an_end() {
        let text = written(Format::OpenMetrics);
        assert!(text.contains("# TYPE sent_bytes counter\n# UNIT sent_bytes bytes\nsent_bytes_total{"));
        let bucket = r#"wait_bucket{le="0.5"} 1 # {trace_id="000000000000000000000000000000ab"} 0.25 1.5"#;
        assert!(text.lines().any(|line| line == bucket), "{text}");
        assert!(text.ends_with("wait_count 3\n# EOF\n"));
    }
}
