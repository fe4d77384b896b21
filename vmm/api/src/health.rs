//! Health checks of a workload: what `blixard-init` tries, and the results.

use serde::{Deserialize, Serialize};

use crate::check::{ConfigError, check};
use crate::guest::command::Command;

/// Shortest interval and timeout in milliseconds.
pub const TIME_MS_MIN: u64 = 100;
/// Longest interval, timeout and start period in milliseconds (a day).
pub const TIME_MS_MAX: u64 = 24 * 60 * 60 * 1000;
/// Largest value of [`HealthCheck::retries`].
pub const RETRIES_MAX: u32 = 1_000_000;
/// The same for the programs of released versions.
pub const RELEASED_RETRIES_MAX: u32 = 100;
/// Default pause between checks in the start period, in milliseconds (as in Docker).
pub const START_INTERVAL_MS_DEFAULT: u64 = 5_000;
/// Most bytes that are kept from the end of a check's output. They and the state fit into one record of the
/// guest link.
pub const OUTPUT_MAX: usize = 511;

/// Longest path of an HTTP check in bytes.
pub const PATH_MAX: usize = 4096;

/// A connection that init makes to the workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Probe {
    /// The TCP port.
    pub port: u16,
    /// The path of an HTTP request. Absent: the connection alone is a success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

impl Probe {
    fn validate(&self, field: &str) -> Result<(), ConfigError> {
        let field = format!("{field}.{}", if self.path.is_some() { "http" } else { "tcp" });
        check(self.port > 0, &field, || "the port must be 1 to 65535".into())?;
        let problem = self.path.as_deref().and_then(|path| check_path(path).err());
        check(problem.is_none(), &field, || problem.unwrap_or_default())
    }
}

/// Checks that a path can stand in the first line of an HTTP request.
///
/// # Errors
/// What is wrong.
pub fn check_path(path: &str) -> Result<(), String> {
    if !path.starts_with('/') || path.len() > PATH_MAX {
        return Err(format!("the path must begin with / and have at most {PATH_MAX} bytes"));
    }
    if !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("the path must be percent-encoded, for example with %20 for a space".into());
    }
    Ok(())
}

/// A test that init repeats. It succeeds as long as the workload does its work.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// What to run: user, environment and directory are usually those of the workload.
    pub command: Command,
    /// Takes the place of the command, which is empty then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<Probe>,
    /// Pause before the first check, and between the end of a check and the start of the next one, in
    /// milliseconds.
    pub interval_ms: u64,
    /// Longest time of one check, in milliseconds. After it the check has failed, and init kills its process
    /// group.
    pub timeout_ms: u64,
    /// How many failures in a row make the workload unhealthy.
    pub retries: u32,
    /// Time after the start during which failures are not counted, in milliseconds. It ends early when a
    /// check succeeds.
    #[serde(default)]
    pub start_period_ms: u64,
    /// Replaces the interval in the start period. Absent: 5 s, or the interval if that is shorter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_interval_ms: Option<u64>,
}

impl HealthCheck {
    /// Checks the command and the ranges of the times.
    ///
    /// # Errors
    /// The first field of `field` that is out of range.
    pub fn validate(&self, field: &str) -> Result<(), ConfigError> {
        match &self.probe {
            Some(probe) => probe.validate(field)?,
            None => self.command.validate(&format!("{field}.command"))?,
        }
        let times = TIME_MS_MIN..=TIME_MS_MAX;
        let early = ("start_interval_ms", self.start_interval_ms.unwrap_or(START_INTERVAL_MS_DEFAULT));
        for (name, value) in [("interval_ms", self.interval_ms), ("timeout_ms", self.timeout_ms), early] {
            check(times.contains(&value), &format!("{field}.{name}"), || {
                format!("{value} ms asked for, {TIME_MS_MIN} to {TIME_MS_MAX} are allowed")
            })?;
        }
        check((1..=RETRIES_MAX).contains(&self.retries), &format!("{field}.retries"), || {
            format!("{} asked for, 1 to {RETRIES_MAX} are allowed", self.retries)
        })?;
        check(self.start_period_ms <= TIME_MS_MAX, &format!("{field}.start_period_ms"), || {
            format!("{} ms asked for, at most {TIME_MS_MAX} are allowed", self.start_period_ms)
        })
    }
}

/// What the checks of a guest found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum HealthState {
    /// No check has succeeded, and not enough have failed.
    Starting,
    /// A check has succeeded, and fewer than [`HealthCheck::retries`] in a row have failed since.
    Healthy,
    /// [`HealthCheck::retries`] checks in a row have failed, and none has succeeded since.
    Unhealthy,
}

impl std::fmt::Display for HealthState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        })
    }
}

/// Health of a guest's workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Health {
    /// What the checks found.
    pub state: HealthState,
    /// End of the output of the check that changed the state, at most [`OUTPUT_MAX`] bytes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output: String,
}

impl Health {
    /// The health before the first check.
    pub fn starting() -> Self {
        Self { state: HealthState::Starting, output: String::new() }
    }

    /// The payload of a guest link record: the state, then the end of the output.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let state = match self.state {
            HealthState::Starting => 0,
            HealthState::Healthy => 1,
            HealthState::Unhealthy => 2,
        };
        let output = self.output.as_bytes();
        let end = output.get(output.len().saturating_sub(OUTPUT_MAX)..).unwrap_or_default();
        [&[state], end].concat()
    }

    /// Decodes the payload of a guest link record.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (state, output) = bytes.split_first()?;
        let state = match state {
            0 => HealthState::Starting,
            1 => HealthState::Healthy,
            2 => HealthState::Unhealthy,
            _ => return None,
        };
        // The first character may be cut. Replacement characters are longer than the invalid bytes that they
        // replace.
        let output = String::from_utf8_lossy(output);
        let from = output.ceil_char_boundary(output.len().saturating_sub(OUTPUT_MAX));
        Some(Self { state, output: output.get(from..).unwrap_or_default().to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check() -> HealthCheck {
        let command = Command { args: vec!["true".into()], ..Command::default() };
        HealthCheck {
            command,
            probe: None,
            interval_ms: 1000,
            timeout_ms: 1000,
            retries: 3,
            start_period_ms: 0,
            start_interval_ms: None,
        }
    }

    #[test]
    fn times_and_retries_out_of_range_are_named() {
        type Change = fn(&mut HealthCheck);
        let field = |change: Change| {
            let mut check = check();
            change(&mut check);
            check.validate("health").unwrap_err().field
        };
        assert_eq!(field(|c| c.command.args.clear()), "health.command.args");
        assert_eq!(field(|c| c.interval_ms = 99), "health.interval_ms");
        assert_eq!(field(|c| c.timeout_ms = TIME_MS_MAX + 1), "health.timeout_ms");
        assert_eq!(field(|c| c.retries = 0), "health.retries");
        assert_eq!(field(|c| c.start_period_ms = u64::MAX), "health.start_period_ms");
        assert!(check().validate("health").is_ok());
    }

    #[test]
    fn of_a_long_output_the_end_arrives_also_where_a_character_is_cut() {
        let output = format!("{}€end", "x".repeat(OUTPUT_MAX - 5));
        let sent = Health { state: HealthState::Unhealthy, output };
        let bytes = sent.encode();
        assert_eq!(bytes.len(), 1 + OUTPUT_MAX);
        let arrived = Health::decode(&bytes).unwrap();
        assert!(arrived.state == HealthState::Unhealthy && arrived.output.ends_with("€end"));
        let cut = Health { output: format!("€{}", "x".repeat(OUTPUT_MAX - 1)), ..sent };
        assert!(Health::decode(&cut.encode()).unwrap().output.ends_with("xxx"));
        assert_eq!(Health::decode(&[3]), None);
        assert_eq!(Health::decode(&[]), None);
    }
}
