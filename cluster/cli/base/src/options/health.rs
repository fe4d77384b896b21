//! Health check options of `run` and `update`, with the names that docker uses.

use std::time::Duration;

use blixard_api::health::{HealthSpec, HttpCheck, parse_port};
use clap::Args;

use crate::units;

/// How to find out whether the workload is healthy.
#[derive(Debug, Args)]
#[command(next_help_heading = "Health check")]
pub struct HealthOptions {
    /// Shell command that runs in the guest at intervals; exit code 0 means healthy
    ///
    /// It has the user, the directory and the environment of the workload.
    #[arg(long, value_name = "LINE")]
    pub health_cmd: Option<String>,
    /// Check with a GET request, such as 8080/health; a status from 200 to 399 means healthy
    ///
    /// The image needs no shell. The default port is the only TCP port that the image exposes, or else 80.
    #[arg(long, value_name = "[PORT][/PATH]", conflicts_with_all = ["health_cmd", "no_healthcheck"])]
    pub health_http: Option<HttpCheck>,
    /// Check that this TCP port of the VM accepts connections
    #[arg(long, value_name = "PORT", value_parser = parse_port)]
    #[arg(conflicts_with_all = ["health_cmd", "health_http", "no_healthcheck"])]
    pub health_tcp: Option<u16>,
    /// Pause before the first check and between checks [default: that of the image, or 30s]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub health_interval: Option<Duration>,
    /// Longest time of a check [default: that of the image, or 30s]
    ///
    /// A check that takes longer is killed, and has failed.
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub health_timeout: Option<Duration>,
    /// Failures in a row that make the VM unhealthy [default: that of the image, or 3]
    #[arg(long, value_name = "N")]
    pub health_retries: Option<u32>,
    /// Time after the start in which failures before the first success do not count [default: that of the
    /// image, or 0s]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub health_start_period: Option<Duration>,
    /// Pause between checks in the start period, until the first success [default: 5s, or a shorter interval]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration, conflicts_with = "no_healthcheck")]
    pub health_start_interval: Option<Duration>,
    /// Disable health checks, even if the image defines one
    #[arg(
        long,
        conflicts_with_all = ["health_cmd", "health_interval", "health_timeout", "health_retries", "health_start_period"]
    )]
    pub no_healthcheck: bool,
}

impl HealthOptions {
    /// Changes a health check in the API's format. Whatever is in neither comes from the image.
    pub fn change(&self, health: &mut Option<HealthSpec>) {
        let ms = |time: &Option<Duration>| time.map(units::milliseconds);
        let shell = |line: &String| ["/bin/sh", "-c", line].map(str::to_owned).into();
        let none = self.no_healthcheck.then(Vec::new);
        let mut known = health.take().unwrap_or_default();
        let kind = (self.health_cmd.as_ref().map(shell).or(none), self.health_http.clone(), self.health_tcp);
        if kind != (None, None, None) {
            (known.command, known.http, known.tcp) = kind;
        }
        let spec = HealthSpec {
            interval_ms: ms(&self.health_interval).or(known.interval_ms),
            timeout_ms: ms(&self.health_timeout).or(known.timeout_ms),
            retries: self.health_retries.or(known.retries),
            start_period_ms: ms(&self.health_start_period).or(known.start_period_ms),
            start_interval_ms: ms(&self.health_start_interval).or(known.start_interval_ms),
            ..known
        };
        *health = (spec != HealthSpec::default()).then_some(spec);
    }
}
