//! Measures how long many warm VMs take to start at once, and the memory of idle VMs.

use std::time::{Duration, Instant};

use super::{BootError, COLD, Options, WARM, blixard, detached};
use crate::table::{Table, say};

/// Number of cold VMs whose memory is measured. They share next to nothing, so few are enough.
const COLD_VMS: u32 = 2;
/// Number of warm VMs among which memory is measured.
const IDLE_VMS: usize = 50;
/// How long VMs are idle before their memory is measured. Guests report free memory meanwhile.
const IDLE: Duration = Duration::from_secs(20);

/// Adds the row for many VMs, and prints the ratios. `cold_ms` is the time of one cold start.
pub fn run(options: &Options, cold_ms: f64, table: &mut Table) -> Result<(), BootError> {
    let cold = start(options, COLD, COLD_VMS)?;
    let cold_mib = idle_mib();
    remove(options, &cold)?;

    let begin = Instant::now();
    let warm = start(options, WARM, options.at_once)?;
    let (row, ms) = (format!("{} warm VMs at once", warm.len()), begin.elapsed().as_secs_f64() * 1000.0);
    table.add(&row, ms);
    say(&format!("{row}, to one cold start: {:.2}", ms / cold_ms));
    let (idle, others) = warm.split_at(warm.len().min(IDLE_VMS));
    remove(options, others)?;
    let warm_mib = idle_mib();
    remove(options, idle)?;
    let (cold_mib, warm_mib, count) = (cold_mib?, warm_mib?, idle.len());
    say(&format!(
        "memory of an idle VM: warm {warm_mib:.1} MiB among {count}, cold {cold_mib:.1} MiB: {:.2}",
        warm_mib / cold_mib
    ));
    Ok(())
}

/// Starts VMs at once, each with a command of its own. Returns their names when all are ready.
fn start(options: &Options, how: &str, count: u32) -> Result<Vec<String>, BootError> {
    let names: Vec<String> = (0..count).map(|number| format!("bench-crowd-{number}")).collect();
    std::thread::scope(|scope| {
        let start = |name| scope.spawn(move || blixard(options, &detached(options, how, name)));
        let threads: Vec<_> = names.iter().map(String::as_str).map(start).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).try_for_each(|ran| ran.map(drop))
    })?;
    Ok(names)
}

fn remove(options: &Options, names: &[String]) -> Result<(), BootError> {
    let names = names.iter().map(String::as_str);
    if names.len() > 0 {
        blixard(options, &["rm", "-f", "--wait"].into_iter().chain(names).collect::<Vec<_>>())?;
    }
    Ok(())
}

/// The mean memory of all VMMs of this host in MiB, after they were idle. Shared pages are divided among
/// those that have them (`Pss` in `proc_pid_smaps(5)`).
fn idle_mib() -> Result<f64, BootError> {
    std::thread::sleep(IDLE);
    let processes = std::fs::read_dir("/proc").map_err(|_| BootError::Memory)?.flatten().map(|e| e.path());
    let (mut kib, mut count) = (0.0, 0.0);
    for process in processes {
        let read = |file| std::fs::read_to_string(process.join(file)).unwrap_or_default();
        if read("comm").trim() == "blixard-vmm" {
            let text = read("smaps_rollup");
            let pss = text.lines().find_map(|line| line.strip_prefix("Pss:")?.split_whitespace().next());
            kib += pss.and_then(|pss| pss.parse::<f64>().ok()).ok_or(BootError::Memory)?;
            count += 1.0;
        }
    }
    if count > 0.0 { Ok(kib / count / 1024.0) } else { Err(BootError::Memory) }
}
