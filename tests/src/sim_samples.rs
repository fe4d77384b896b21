//! The metrics that the agent without a host returns for a VM.

use blixard_vmm_api::stats::{Histogram, Sample, Value};

/// 100 counters and 10 histograms with 16 buckets each, so that benchmarks have a text of realistic size.
pub fn of_small_vm() -> Vec<Sample> {
    let sample = |name, value| Sample { device: "block.disk0".into(), queue: Some(0), name, value };
    let counters = (0..100).map(|number| sample(format!("counter_{number}"), Value::Count(number * 1000)));
    let histogram = || Value::Histogram(Histogram { sum: 1 << 16, buckets: vec![1; 16] });
    counters.chain((0..10).map(|number| sample(format!("histogram_{number}"), histogram()))).collect()
}
