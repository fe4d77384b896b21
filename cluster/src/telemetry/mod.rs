//! Metrics and traces of this process. Every layer may record into them, and no decision depends on them.
//!
//! * [`meters`]: all counters and histograms; [`meter`]: their types
//! * [`text`]: the text formats of Prometheus and OpenMetrics; [`otlp`]: the same metrics for a collector
//! * [`process`]: what the process uses, and how its earlier runs ended
//! * [`services`]: starts and panics of the other services of this host
//! * [`trace`]: trace contexts and spans; `tracers`: the SDK's tracers and the queue of ended spans
//! * [`export`]: gives spans to the OTLP exporter; [`push`]: sends metrics; `collector`: their HTTP client
//! * [`settings`]: the tables `[metrics]` and `[traces]`

mod collector;
pub(crate) mod error;
pub mod export;
pub mod meter;
pub mod meters;
pub mod otlp;
pub mod process;
pub mod push;
pub(crate) mod sample;
pub mod services;
pub mod settings;
pub mod text;
pub mod trace;
mod tracers;
