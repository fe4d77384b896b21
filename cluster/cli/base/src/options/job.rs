//! Options of `run` that create a job instead of a VM.

use std::time::Duration;

use blixard_api::job::{JobSettings, Overlap};
use clap::{Args, ValueEnum};

use crate::units;

/// When a job runs, and what happens when a run fails. Any of them creates a job.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Jobs")]
pub struct JobOptions {
    /// Create a job that runs at these times: "0 3 * * *" as in cron, or @hourly, @daily, @weekly, @monthly
    ///
    /// @yearly is allowed too. A job without a schedule runs once, now.
    #[arg(long, value_name = "TIMES")]
    pub schedule: Option<String>,
    /// Time zone of the schedule, for example Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "schedule")]
    pub timezone: Option<String>,
    /// Create a job, and try a run that fails up to N times more
    ///
    /// The default is 0.
    #[arg(long, value_name = "N")]
    pub retries: Option<u32>,
    /// Create a job, and stop a run that takes longer with all its attempts
    ///
    /// Such a run has failed.
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub deadline: Option<Duration>,
    /// What happens when a run is due while an earlier one has not ended [default: skip]
    #[arg(long, value_enum, value_name = "WHAT", requires = "schedule")]
    pub overlap: Option<OverlapOption>,
    /// How many results are kept [default: 10]
    ///
    /// 1 to 100 are allowed.
    #[arg(long, value_name = "N", requires = "schedule")]
    pub keep_runs: Option<u32>,
}

/// See [`Overlap`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OverlapOption {
    /// Leave out the new run
    Skip,
    /// Let both run
    Allow,
    /// Stop the earlier run
    Replace,
}

impl From<OverlapOption> for Overlap {
    fn from(option: OverlapOption) -> Self {
        match option {
            OverlapOption::Skip => Self::Skip,
            OverlapOption::Allow => Self::Allow,
            OverlapOption::Replace => Self::Replace,
        }
    }
}

impl JobOptions {
    /// The settings of the job; `None` if a VM is wanted.
    pub fn settings(&self) -> Option<JobSettings> {
        if self.schedule.is_none() && self.retries.is_none() && self.deadline.is_none() {
            return None;
        }
        let usual = JobSettings::default();
        Some(JobSettings {
            schedule: self.schedule.clone(),
            timezone: self.timezone.clone(),
            retries: self.retries.unwrap_or(usual.retries),
            deadline_ms: self.deadline.map(units::milliseconds),
            overlap: self.overlap.map_or(usual.overlap, Overlap::from),
            keep_runs: self.keep_runs.unwrap_or(usual.keep_runs),
        })
    }
}
