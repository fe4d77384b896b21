//! The options of `bench density`, and the steps that they ask for.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use crate::units;

/// The first steps. Each later one has twice as many VMs.
const FIRST_STEPS: [u32; 4] = [0, 10, 100, 250];
const COUNT_MAX: i64 = 100_000;

/// Options of `bench density`.
#[derive(Debug, Args)]
pub struct DensityOptions {
    /// Number of VMs at the last step
    #[arg(long, value_name = "N", default_value_t = 1000,
        value_parser = value_parser!(u32).range(1..=COUNT_MAX))]
    pub count: u32,
    /// Numbers of VMs at which to measure, with commas [default: 10, 100, 250, 500, 1000, 2000 and so on]
    ///
    /// 0 and `--count` are always steps. Numbers above `--count` are left out.
    #[arg(long, value_name = "N", value_delimiter = ',')]
    pub steps: Vec<u32>,
    /// Share of the host's available memory that the run may use, from 1 to 90
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = value_parser!(u8).range(1..=90))]
    pub memory_share: u8,
    /// Number of lone starts at each step
    ///
    /// With fewer than 100, p99 is the maximum.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u32).range(1..=10_000))]
    pub samples: u32,
    /// Number of VMs that start at once, up to 500
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = value_parser!(u32).range(1..=500))]
    pub at_once: u32,
    /// For how long the idle host is measured at each step
    ///
    /// A node that is scraped reads its VMs every 30 s by default, so a shorter time may miss that work.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = idle_time)]
    pub idle: Duration,
    /// What the VMs run
    #[arg(long, value_name = "KIND", default_value = "auto")]
    pub guests: GuestChoice,
    /// Image of Linux guests; it needs the program `sleep`
    ///
    /// If the cluster does not have it, it is pulled for this run.
    #[arg(long, value_name = "IMAGE", default_value = "busybox")]
    pub image: String,
    /// The first command in a Linux guest, which must succeed
    #[arg(long, value_name = "WORDS", default_value = "true", value_parser = words)]
    pub command: Words,
    /// Memory of each VM [default: 128M, or 32M for small guests]
    #[arg(short, long, value_name = "SIZE", value_parser = units::parse_mib_u32)]
    pub memory: Option<u32>,
    /// Folder for density.json, density.html and density.svg [default: blixard-density-DATE-TIME]
    ///
    /// Files that exist are not replaced.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// A text for the report and its main plot, such as what kind of host this is
    #[arg(long, value_name = "TEXT")]
    pub note: Option<String>,
    /// Only remove what a killed run has left on this node; each run also begins with that
    #[arg(long)]
    pub clean: bool,
}

/// Value of `--guests`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum GuestChoice {
    /// Linux, unless the host's KVM can only run small guests
    Auto,
    /// Linux with the image
    Linux,
    /// A program that only halts
    Small,
}

/// A program and its arguments.
#[derive(Debug, Clone)]
pub struct Words(pub Vec<String>);

fn words(text: &str) -> Result<Words, String> {
    let words = shlex::split(text).filter(|words| !words.is_empty());
    words.map(Words).ok_or_else(|| "expected a program and its arguments, with all quotes closed".into())
}

fn idle_time(text: &str) -> Result<Duration, String> {
    let time = units::parse_duration(text)?;
    // The kernel counts processor time in steps of 10 ms.
    let possible = Duration::from_millis(100)..=Duration::from_secs(3600);
    if possible.contains(&time) { Ok(time) } else { Err("expected a time from 100ms to 1h".into()) }
}

/// The numbers of VMs at which a run measures, in rising order.
pub fn step_counts(count: u32, chosen: &[u32]) -> Vec<u32> {
    let later = std::iter::successors(FIRST_STEPS.last().copied(), |step| step.checked_mul(2));
    let mut steps =
        if chosen.is_empty() { FIRST_STEPS.into_iter().chain(later).collect() } else { chosen.to_vec() };
    steps.retain(|step| *step < count);
    steps.extend([0, count]);
    steps.sort_unstable();
    steps.dedup();
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_rise_from_the_empty_host_to_the_count() {
        assert_eq!(step_counts(4000, &[]), [0, 10, 100, 250, 500, 1000, 2000, 4000]);
        assert_eq!(step_counts(120, &[]), [0, 10, 100, 120]);
        assert_eq!(step_counts(1, &[]), [0, 1]);
        assert_eq!(step_counts(8, &[9, 4, 2, 4, 0, 8]), [0, 2, 4, 8]);
    }
}
