//! Counters and histograms of the `prometheus` crate that can be statics, and exemplars for them.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use blixard_util::locks::ignore_poison;
use prometheus::core::Collector;
use prometheus::proto::Metric;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts};

use super::sample::{Bucket, Exemplar};
use super::text::Text;
use super::trace::TraceContext;
use crate::comparison::{Part, leaves_out};

/// A family of counters. Each value of a label is kept until the process ends, so none may come from a user.
#[derive(Debug)]
pub struct Counter {
    name: &'static str,
    help: &'static str,
    /// In alphabetical order.
    labels: &'static [&'static str],
    made: OnceLock<Option<IntCounterVec>>,
}

impl Counter {
    pub(super) const fn new(name: &'static str, help: &'static str, labels: &'static [&'static str]) -> Self {
        Self { name, help, labels, made: OnceLock::new() }
    }

    pub(super) fn make(&self) -> Result<IntCounterVec, prometheus::Error> {
        IntCounterVec::new(Opts::new(self.name, self.help), self.labels)
    }

    /// Adds to the counter with these values of its labels.
    pub fn add(&self, values: &[&str], amount: u64) {
        if leaves_out(Part::Telemetry) {
            return;
        }
        let family = self.made.get_or_init(|| self.make().ok()).as_ref();
        let counter = family.and_then(|family| family.get_metric_with_label_values(values).ok());
        debug_assert!(counter.is_some(), "{} has other labels", self.name);
        if let Some(counter) = counter {
            counter.inc_by(amount);
        }
    }

    pub(super) fn write(&self, text: &mut Text) {
        text.family(self.name, self.help);
        for metric in collect(&self.made) {
            text.sample(self.name, &labels(&metric), metric.get_counter().get_value());
        }
    }
}

/// A family of histograms. See [`Counter`] for its labels.
#[derive(Debug)]
pub struct Histogram {
    name: &'static str,
    help: &'static str,
    /// In alphabetical order.
    labels: &'static [&'static str],
    bounds: &'static [f64],
    made: OnceLock<Option<HistogramVec>>,
    /// The newest exemplar of each bucket, by the values of the labels and the number of the bucket.
    exemplars: Mutex<BTreeMap<Vec<String>, BTreeMap<usize, Exemplar>>>,
}

impl Histogram {
    pub(super) const fn new(
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
        bounds: &'static [f64],
    ) -> Self {
        Self { name, help, labels, bounds, made: OnceLock::new(), exemplars: Mutex::new(BTreeMap::new()) }
    }

    pub(super) fn make(&self) -> Result<HistogramVec, prometheus::Error> {
        HistogramVec::new(HistogramOpts::new(self.name, self.help).buckets(self.bounds.to_vec()), self.labels)
    }

    /// Records a value. It becomes the exemplar of its bucket if `trace` is exported.
    pub fn observe(&self, values: &[&str], value: f64, trace: Option<TraceContext>) {
        if leaves_out(Part::Telemetry) {
            return;
        }
        let family = self.made.get_or_init(|| self.make().ok()).as_ref();
        let histogram = family.and_then(|family| family.get_metric_with_label_values(values).ok());
        debug_assert!(histogram.is_some(), "{} has other labels", self.name);
        if let Some(histogram) = histogram {
            histogram.observe(value);
        }
        if let Some(context) = trace.filter(TraceContext::is_recorded) {
            let bucket = self.bounds.partition_point(|bound| *bound < value);
            let at_ms =
                u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
            let exemplar = Exemplar { trace: context.trace, value, at_ms };
            let key = values.iter().map(|value| (*value).to_owned()).collect();
            ignore_poison(self.exemplars.lock()).entry(key).or_default().insert(bucket, exemplar);
        }
    }

    /// Records a duration, with the trace of the running task as its exemplar.
    pub fn took(&self, values: &[&str], time: Duration) {
        self.observe(values, time.as_secs_f64(), TraceContext::current());
    }

    /// Does `work` and records how long it took.
    pub fn time<T>(&self, values: &[&str], work: impl FnOnce() -> T) -> T {
        let begin = Instant::now();
        let result = work();
        self.took(values, begin.elapsed());
        result
    }

    pub(super) fn write(&self, text: &mut Text) {
        text.histograms(self.name, self.help);
        let exemplars = ignore_poison(self.exemplars.lock()).clone();
        for metric in collect(&self.made) {
            let (labels, histogram) = (labels(&metric), metric.get_histogram());
            let key: Vec<String> = labels.iter().map(|(_, value)| (*value).to_owned()).collect();
            let exemplars = exemplars.get(&key);
            let finite = histogram.get_bucket().iter().map(|one| (one.upper_bound(), one.cumulative_count()));
            let all = finite.chain([(f64::INFINITY, histogram.get_sample_count())]);
            let buckets = all.enumerate().map(|(number, (bound, count))| {
                let exemplar = exemplars.and_then(|exemplars| exemplars.get(&number)).copied();
                Bucket { bound, count, exemplar }
            });
            text.histogram(self.name, &labels, buckets, histogram.get_sample_sum());
        }
    }
}

/// Returns the present values of a family, ordered by their labels.
fn collect(made: &OnceLock<Option<impl Collector>>) -> Vec<Metric> {
    let families = made.get().into_iter().flatten().flat_map(Collector::collect);
    let mut metrics: Vec<Metric> = families.flat_map(|mut family| family.take_metric()).collect();
    metrics.sort_by(|one, other| labels(one).cmp(&labels(other)));
    metrics
}

fn labels(metric: &Metric) -> Vec<(&str, &str)> {
    metric.get_label().iter().map(|pair| (pair.name(), pair.value())).collect()
}
