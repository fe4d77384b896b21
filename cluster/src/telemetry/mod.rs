//! Exports the metrics and spans that [`blixard_telemetry`] records, and adds those of the host's processes.
//!
//! * [`process`]: what the process uses, and how its earlier runs ended
//! * [`daemons`]: starts and panics of the other daemons of this host
//! * [`export`]: gives spans to the OTLP exporter; [`push`]: sends metrics; `collector`: their HTTP client
//! * [`settings`]: the tables `[metrics]` and `[traces]`

mod collector;
pub mod daemons;
pub(crate) mod error;
pub mod export;
pub mod process;
pub mod push;
pub mod settings;

use blixard_telemetry::tracers;
pub use blixard_telemetry::{meters, otlp, sample, text, trace};
