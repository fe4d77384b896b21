//! The rows of `[metrics]`, `[registries]`, `[traces]` and `[rate-limits.per-action]` in `docs/settings.md`.

use std::fmt::Display;
use std::ops::RangeInclusive;

use blixard_daemon::reference::Described;
use blixard_registry::{ANSWER_TIMEOUT_MS, CACHE_MIB, LAYER_TIMEOUT_MS};

use super::config::REGISTRY_TIMEOUTS_MS;
use crate::telemetry::settings::{
    DEVICE_VMS, EXPORT_TIMEOUTS_MS, INTERVALS_MS, MetricsSettings, SAMPLE_RATIOS, TraceSettings,
};
use crate::tuning::ACTION_RATES;

/// Returns the rows. Numbers have the defaults and the ranges that the node uses.
pub fn described() -> Vec<Described> {
    let (metrics, traces) = (MetricsSettings::default(), TraceSettings::default());
    vec![
        text(
            "metrics.listen",
            "`ADDRESS:PORT`",
            "none",
            "Address for metrics and health probes, without TLS and tokens",
        ),
        number(
            "metrics.interval-ms",
            &INTERVALS_MS,
            metrics.interval_ms,
            "Time between two readings of the host and its VMs, and between two exports",
        ),
        number("metrics.device-vms", &DEVICE_VMS, metrics.device_vms, "Most VMs whose devices have metrics"),
        number(
            "metrics.history-interval-ms",
            &INTERVALS_MS,
            metrics.history_interval_ms,
            "Time between two samples for graphs and anomalies",
        ),
        text("metrics.endpoint", "`URL`", "none: no export", "Collector that takes OTLP over HTTP"),
        text("metrics.headers", "a table", "none", "Headers of each request to the collector"),
        text("metrics.ca-files", "a list of `FILE`", "none", "Further certificate authorities (PEM)"),
        number(
            "metrics.timeout-ms",
            &EXPORT_TIMEOUTS_MS,
            metrics.timeout_ms,
            "Longest time for one request to the collector",
        ),
        text(
            "rate-limits.per-action",
            &format!(
                "a table of `\"ACTION\" = RATE`, each {} to {}",
                ACTION_RATES.start(),
                ACTION_RATES.end()
            ),
            "none",
            "Requests per second for this action with one token, or of one user whom `socket-access` limits",
        ),
        text(
            "registries.mirrors",
            "a table of lists of `URL`",
            "none",
            "For each registry, the mirrors that are asked first",
        ),
        text("registries.plain-http", "a list of `HOST[:PORT]`", "none", "Registries without TLS"),
        text(
            "registries.for-projects",
            "a list of `HOST[:PORT]`",
            "none",
            "Registries that users of projects may reach at private addresses, and through mirrors and proxies",
        ),
        text("registries.ca-files", "a list of `FILE`", "none", "Further certificate authorities (PEM)"),
        text("registries.http-proxy", "`URL`", "`HTTP_PROXY`", "Proxy for registries without TLS"),
        text("registries.https-proxy", "`URL`", "`HTTPS_PROXY`", "Proxy for registries with TLS"),
        text(
            "registries.no-proxy",
            "names, addresses and networks",
            "`NO_PROXY`",
            "Servers that are reached without a proxy",
        ),
        number(
            "registries.answer-timeout-ms",
            &REGISTRY_TIMEOUTS_MS,
            ANSWER_TIMEOUT_MS,
            "Time in which a registry must accept a connection, and send a token or a manifest",
        ),
        number(
            "registries.layer-timeout-ms",
            &REGISTRY_TIMEOUTS_MS,
            LAYER_TIMEOUT_MS,
            "Time for which the download of a layer may stand still",
        ),
        number(
            "registries.cache-mib",
            &(0..=u32::MAX),
            CACHE_MIB,
            "Most disk space for layers that later pulls reuse; 0 keeps none",
        ),
        text("traces.endpoint", "`URL`", "none: no traces", "Collector that takes OTLP over HTTP"),
        text("traces.headers", "a table", "none", "Headers of each request to the collector"),
        text("traces.ca-files", "a list of `FILE`", "none", "Further certificate authorities (PEM)"),
        number(
            "traces.sample-ratio",
            &SAMPLE_RATIOS,
            traces.sample_ratio,
            "Share of the requests without a `traceparent` that are traced",
        ),
        number(
            "traces.timeout-ms",
            &EXPORT_TIMEOUTS_MS,
            traces.timeout_ms,
            "Longest time for one request to the collector",
        ),
    ]
}

fn text(key: &'static str, allowed: &str, default: &str, about: &'static str) -> Described {
    Described { key, allowed: allowed.into(), default: default.into(), about }
}

fn number<N: Display>(
    key: &'static str,
    range: &RangeInclusive<N>,
    default: N,
    about: &'static str,
) -> Described {
    text(key, &format!("{} to {}", range.start(), range.end()), &default.to_string(), about)
}
