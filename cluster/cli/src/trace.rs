//! The span of one command. It is the parent of the spans that nodes record for the command's requests.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_api::client::random;
use blixard_api::trace;
use blixard_http_client::collector::Collector;
use clap::ArgMatches;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::output::{Output, printable};

/// Longest time for which a command waits for the collector.
const EXPORT_TIME: Duration = Duration::from_secs(1);
/// `SPAN_KIND_INTERNAL` of OTLP, which the semantic conventions give to the run of a program.
const KIND_INTERNAL: u8 = 1;
/// `STATUS_CODE_ERROR` of OTLP.
const STATUS_ERROR: u8 = 2;

/// A span that has begun.
pub struct CommandSpan {
    trace: u128,
    id: u64,
    parent: Option<u64>,
    name: String,
    begin: SystemTime,
    /// The duration comes from this clock, because the other one can be set back.
    running_since: Instant,
}

impl CommandSpan {
    /// Begins the span if the user asks for traces. `matches` is absent for help and for usage errors.
    pub fn begin(matches: Option<&ArgMatches>) -> Option<Self> {
        // OpenTelemetry's variables do not turn tracing on, because they are often set for other programs.
        if !is_on("BLIXARD_TRACES") || is_on("OTEL_SDK_DISABLED") {
            return None;
        }
        let (trace, parent) = match trace::inherited().as_deref().and_then(trace::parse) {
            Some((_, _, false)) => return None,
            Some((trace, parent, true)) => (trace, Some(parent)),
            None => (random().ok()?.max(1), None),
        };
        let id = u64::try_from(random().ok()? >> 64).ok()?.max(1);
        trace::set_parent(trace, id);
        let (mut name, mut rest) = (String::from("blixard"), matches);
        while let Some((word, inner)) = rest.and_then(ArgMatches::subcommand) {
            name = format!("{name} {word}");
            rest = Some(inner);
        }
        Some(Self { trace, id, parent, name, begin: SystemTime::now(), running_since: Instant::now() })
    }

    /// Ends the span and sends it. A failure is noted on `output`, unless a program reads the errors there.
    pub fn end(self, code: u8, output: Option<Output>) {
        if let Err(error) = export(self.encode(code).to_string())
            && let Some(output) = output.filter(|output| !output.structured())
        {
            output.note(&printable(&format!("Warning: cannot send the span of this command: {error}")));
        }
    }

    /// In the JSON of OTLP, ids are hexadecimal, enums are numbers, and 64-bit integers are strings.
    fn encode(&self, code: u8) -> Value {
        let text = |key: &str, value: &str| json!({"key": key, "value": {"stringValue": value}});
        let begin = self.begin.duration_since(UNIX_EPOCH).unwrap_or_default();
        let status = match code {
            0 => json!({}),
            _ => json!({"code": STATUS_ERROR, "message": format!("exit code {code}")}),
        };
        let span = json!({
            "traceId": format!("{:032x}", self.trace),
            "spanId": format!("{:016x}", self.id),
            "parentSpanId": self.parent.map(|id| format!("{id:016x}")).unwrap_or_default(),
            "name": self.name,
            "kind": KIND_INTERNAL,
            "startTimeUnixNano": begin.as_nanos().to_string(),
            "endTimeUnixNano": (begin + self.running_since.elapsed()).as_nanos().to_string(),
            "attributes": [{"key": "process.exit.code", "value": {"intValue": code.to_string()}}],
            "status": status,
        });
        let service = [text("service.name", "blixard"), text("service.version", env!("CARGO_PKG_VERSION"))];
        json!({"resourceSpans": [{
            "resource": {"attributes": service},
            "scopeSpans": [{"scope": {"name": "blixard"}, "spans": [span]}],
        }]})
    }
}

fn export(json: String) -> io::Result<()> {
    let collector = collector()?;
    // The runtime of the command has ended, so that none of its tasks prints anything meanwhile.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let sent = runtime.block_on(async { tokio::time::timeout(EXPORT_TIME, collector.post(json)).await });
    // A thread may still wait for a name server.
    runtime.shutdown_background();
    sent.map_err(|_| io::Error::other("the collector does not answer in time"))?
}

/// Reads the variables that OpenTelemetry defines for exporters.
fn collector() -> io::Result<Collector> {
    let for_traces = |name: &str| variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"));
    let for_all = |name: &str| variable(&format!("OTEL_EXPORTER_OTLP_{name}"));
    let url = match (for_traces("ENDPOINT"), for_all("ENDPOINT")) {
        (Some(url), _) => url,
        (None, Some(base)) => format!("{}/v1/traces", base.trim_end_matches('/')),
        (None, None) => return Err(io::Error::other("OTEL_EXPORTER_OTLP_ENDPOINT is not set")),
    };
    let list = for_traces("HEADERS").or_else(|| for_all("HEADERS")).unwrap_or_default();
    let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
    let headers = pairs
        .map(|(name, value)| (name.trim().to_owned(), percent_decode_str(value.trim()).collect()))
        .collect();
    let ca_file = for_traces("CERTIFICATE").or_else(|| for_all("CERTIFICATE")).map(PathBuf::from);
    Ok(Collector { url, headers, ca_file })
}

/// An empty variable counts as absent.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn is_on(name: &str) -> bool {
    variable(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}
