//! Records the metrics and spans of a node. Every layer may record, and no decision depends on the records.
//! The node exports them.
//!
//! * [`meters`]: all counters and histograms; [`meter`]: their types
//! * [`text`]: the text formats of Prometheus and OpenMetrics; [`otlp`]: the same metrics for a collector
//! * [`sample`]: the values that these formats share
//! * [`trace`]: trace contexts and spans; [`tracers`]: the SDK's tracers and the queue of ended spans
//! * [`comparison`]: leaves parts out, so that benchmarks can measure their cost
#![forbid(unsafe_code)]

pub mod comparison;
pub mod meter;
pub mod meters;
pub mod otlp;
pub mod sample;
pub mod text;
pub mod trace;
pub mod tracers;
