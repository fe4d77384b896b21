//! Measures the time from a request until the guest is ready, split by step, for cold and warm starts.
//!
//! Each run executes `blixard run -d --wait ready` and reads the times that node, agent and VMM have
//! recorded, all of them in the host's CLOCK_MONOTONIC. A step without recorded times has no row.

mod crowd;
pub mod native;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use nix::time::{ClockId, clock_gettime};
use serde_json::Value;

use crate::table::{Table, TableError, say};

/// The options of `blixard run` for both kinds of start.
const COLD: &str = "--cold";
const WARM: &str = "--cold=false";
/// Begins the names of the rows of warm starts.
const WARM_ROW: &str = "warm: ";
const FIRST_OUTPUT: &str = "run → first output";
/// The step of a VM that starts from the template of its image.
const IMAGE_STEP: &str = "image-template";
/// Most VMs that are started before the measurement.
const WARM_UP_MAX: u32 = 40;

/// Options of `boot`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of VMs to start, of each kind, one after the other, after a few that warm caches.
    #[arg(long, default_value_t = 10)]
    runs: u32,
    /// Number of warm VMs to start at once afterwards. The host must have room for all of them.
    #[arg(long, default_value_t = 0)]
    at_once: u32,
    /// Seconds between two starts, in which the host finishes a removal and prepares a spare VMM.
    #[arg(long, default_value_t = 1)]
    pause: u64,
    /// Image of the cluster.
    #[arg(long, default_value = "busybox")]
    image: String,
    /// Memory of each VM.
    #[arg(long, default_value = "128M")]
    memory: String,
    /// The command line program.
    #[arg(long, default_value = "blixard")]
    blixard: PathBuf,
}

/// Why there is no result.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The command line program cannot be started.
    #[error("cannot start {program}")]
    Start {
        /// The program.
        program: PathBuf,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// A command failed.
    #[error("blixard {command} failed: {output}")]
    Command {
        /// The first word of the command.
        command: String,
        /// What it printed to standard error.
        output: String,
    },
    /// The output of a command is not as expected.
    #[error("cannot read the output of blixard inspect")]
    Decode(#[source] serde_json::Error),
    /// The host makes no template.
    #[error("no VM starts warm: see the agent's log")]
    NeverWarm,
    /// The memory of a VMM cannot be read.
    #[error("cannot read the memory of the VMMs; this needs root on their host")]
    Memory,
    /// The clock cannot be read.
    #[error("cannot read CLOCK_MONOTONIC")]
    Clock(#[source] nix::Error),
    /// The results cannot be stored.
    #[error("cannot store the results")]
    Results(#[from] TableError),
}

/// Starts VMs, cold and warm in turns, and measures each step.
///
/// # Errors
/// A command failed, or the results cannot be read.
pub fn run(options: &Options) -> Result<Table, BootError> {
    let mut table = Table::new(&format!("boot: image {}, {}, 1 vCPU", options.image, options.memory));
    warm_up(options)?;
    let pause = || std::thread::sleep(Duration::from_secs(options.pause));
    let (mut spares, mut of_image) = (0, 0);
    for _ in 0..options.runs {
        for (prefix, how) in [("", COLD), (WARM_ROW, WARM)] {
            pause();
            let (begin, end, timing) = until_ready(options, how)?;
            add(&mut table, prefix, begin, end, &timing);
            spares += u32::from(has_step(&timing, "spare"));
            of_image += u32::from(has_step(&timing, IMAGE_STEP));
            pause();
            table.add(&format!("{prefix}{FIRST_OUTPUT}"), first_output_ms(options, how)?);
        }
    }
    let (runs, all) = (options.runs, 2 * options.runs);
    table.add_to_title(&format!("{spares} of {all} starts took a spare VMM"));
    table.add_to_title(&format!("{of_image} of {runs} warm ones had the template of their image"));
    for row in ["whole", FIRST_OUTPUT] {
        if let (Some(cold), Some(warm)) = (table.median(row), table.median(&format!("{WARM_ROW}{row}"))) {
            say(&format!("{row}, warm to cold: {:.2}", warm / cold));
        }
    }
    if let (Some(cold_ms), 1..) = (table.median("whole"), options.at_once) {
        // The other rows are valid whatever happens here.
        if let Err(error) = crowd::run(options, cold_ms, &mut table) {
            table.add_failures("memory and removal of many VMs", 1, 1, error.to_string());
        }
    }
    Ok(table)
}

/// The arguments of `blixard` that start a VM in the background, and wait until it is ready.
fn detached<'a>(options: &'a Options, how: &'a str, name: &'a str) -> [&'a str; 12] {
    let (memory, image) = (&options.memory, &options.image);
    ["run", "-d", "--wait", "ready", how, "--name", name, "--memory", memory, image, "sleep", "100000"]
}

/// Starts a VM and removes it. Returns when the command began and ended, and the times that were recorded.
fn until_ready(options: &Options, how: &str) -> Result<(u64, u64, Value), BootError> {
    let name = "bench-boot";
    let begin = now_us()?;
    blixard(&options.blixard, &detached(options, how, name))?;
    let end = now_us()?;
    let inspected = blixard(&options.blixard, &["inspect", name])?;
    blixard(&options.blixard, &["rm", "-f", "--wait", name])?;
    let views: Value = serde_json::from_slice(&inspected.stdout).map_err(BootError::Decode)?;
    Ok((begin, end, views.pointer("/0/timing").cloned().unwrap_or_default()))
}

fn has_step(timing: &Value, wanted: &str) -> bool {
    let mut steps = timing.pointer("/steps").and_then(Value::as_array).into_iter().flatten();
    steps.any(|step| step.get(0).is_some_and(|name| name == wanted))
}

/// Starts VMs until one has the template of its image. That also fills the caches. On a host without room for
/// that template, VMs must at least start warm.
fn warm_up(options: &Options) -> Result<(), BootError> {
    let mut is_warm = false;
    for _ in 0..WARM_UP_MAX {
        let (_, _, timing) = until_ready(options, WARM)?;
        is_warm = has_step(&timing, "template");
        if has_step(&timing, IMAGE_STEP) {
            break;
        }
        std::thread::sleep(Duration::from_secs(options.pause));
    }
    is_warm.then_some(()).ok_or(BootError::NeverWarm)
}

/// Milliseconds from the start of `blixard run` until it prints the first byte of a workload.
fn first_output_ms(options: &Options, how: &str) -> Result<f64, BootError> {
    let failed = |source| BootError::Start { program: options.blixard.clone(), source };
    let mut command = Command::new(&options.blixard);
    command.args(["run", "--rm", how, "--memory", &options.memory, &options.image, "echo"]);
    let begin = Instant::now();
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(failed)?;
    let read = child.stdout.as_mut().map_or(Ok(()), |output| output.read_exact(&mut [0]));
    let ms = begin.elapsed().as_secs_f64() * 1000.0;
    succeeded("run", child.wait_with_output().map_err(failed)?)?;
    read.map(|()| ms).map_err(failed)
}

fn add(table: &mut Table, prefix: &str, begin: u64, end: u64, timing: &Value) {
    let at = |path: &str| timing.pointer(path).and_then(Value::as_u64);
    let mut row = |name: &str, from: Option<u64>, to: Option<u64>| {
        if let (Some(from), Some(to)) = (from, to) {
            let us = u32::try_from(to.saturating_sub(from)).unwrap_or(u32::MAX);
            table.add(&format!("{prefix}{name}"), f64::from(us) / 1000.0);
        }
    };
    row("API (CLI start, connect, read)", Some(begin), at("/request_us"));
    row("raft (propose, log, apply)", at("/request_us"), at("/applied_us"));
    row("plan (derive, hand to agent)", at("/applied_us"), at("/planned_us"));
    let steps: Vec<&Value> =
        timing.pointer("/steps").and_then(Value::as_array).into_iter().flatten().collect();
    let first_step = steps.first().and_then(|step| step.get(1)).and_then(Value::as_u64);
    row("agent: receive and store the plan", at("/planned_us"), first_step);
    for step in &steps {
        let name = step.get(0).and_then(Value::as_str).unwrap_or_default();
        row(
            &format!("agent: {name}"),
            step.get(1).and_then(Value::as_u64),
            step.get(2).and_then(Value::as_u64),
        );
    }
    row("VMM (process start → first vCPU run)", at("/boot/process_start_us"), at("/boot/vcpu_start_us"));
    row("kernel (first instruction → init)", at("/boot/vcpu_start_us"), at("/boot/init_start_us"));
    row("init (→ ready)", at("/boot/init_start_us"), at("/boot/guest_ready_us"));
    row("report (ready → CLI knows)", at("/boot/guest_ready_us"), Some(end));
    row("whole", Some(begin), Some(end));
}

/// Runs the command line program, which must succeed.
fn blixard(program: &Path, arguments: &[&str]) -> Result<Output, BootError> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .map_err(|source| BootError::Start { program: program.into(), source })?;
    succeeded(arguments.first().copied().unwrap_or_default(), output)
}

fn succeeded(command: &str, output: Output) -> Result<Output, BootError> {
    if output.status.success() {
        return Ok(output);
    }
    let output = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(BootError::Command { command: command.into(), output })
}

fn now_us() -> Result<u64, BootError> {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).map_err(BootError::Clock)?;
    let seconds = u64::try_from(now.tv_sec()).unwrap_or(0);
    Ok(seconds.saturating_mul(1_000_000).saturating_add(u64::try_from(now.tv_nsec()).unwrap_or(0) / 1000))
}
