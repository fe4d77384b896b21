//! Finds the processes of Blixard's daemons, and reads what they use. VMMs are not daemons.

use std::collections::BTreeMap;
use std::time::Duration;

use super::host;
use super::results::ServiceUse;

/// The program of the node.
pub const NODE: &str = "blixard-node";
const AGENT: &str = "blixard-agent";
const PROGRAMS: [&str; 6] = [NODE, AGENT, "blixard-link", "blixard-netd", "blixard-names", "blixard-rbd"];
/// Processes of the agent's program that work for one VM.
const HELPERS: [&str; 2] = ["blixard-share", "blixard-archive"];

/// A process of a daemon, with the processor time that it had used when it was found.
pub struct Process {
    pid: i32,
    service: &'static str,
    used: Duration,
}

fn read(pid: i32, file: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/{file}")).ok()?;
    Some(String::from_utf8_lossy_owned(bytes))
}

/// The name under which a process was started. One binary contains several programs, and this selects one.
pub fn program_of(pid: i32) -> Option<String> {
    program_in(&read(pid, "cmdline")?).map(String::from)
}

fn program_in(cmdline: &str) -> Option<&str> {
    cmdline.split('\0').next()?.rsplit('/').next().filter(|name| !name.is_empty())
}

fn service_in(cmdline: &str) -> Option<&'static str> {
    let program = program_in(cmdline)?;
    let service = PROGRAMS.into_iter().find(|name| program.starts_with(name))?;
    let is_guard = service == AGENT && cmdline.split('\0').any(|word| word == "guard");
    Some(if is_guard { "blixard-guard" } else { service })
}

/// The time of all threads, from `/proc/PID/stat`. That of ended children is left out, because VMMs are
/// among them.
fn time_in(stat: &str) -> Option<Duration> {
    // The name of the program may contain spaces and brackets.
    let mut times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).map(|word| word.parse::<u64>().ok());
    Some(host::ticks(times.next()??.saturating_add(times.next()??)))
}

/// Finds the daemons that this user can see.
pub fn find() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_helper = |pid| read(pid, "comm").is_some_and(|name| HELPERS.contains(&name.trim()));
    let found: Vec<_> = pids.filter_map(|pid| Some((pid, service_in(&read(pid, "cmdline")?)?))).collect();
    // The search takes a while on a full host, so the times are read after it.
    let found = found.into_iter().filter(|(pid, _)| !is_helper(*pid));
    found
        .filter_map(|(pid, service)| Some(Process { pid, service, used: time_in(&read(pid, "stat")?)? }))
        .collect()
}

/// What each daemon has used in the `time` since it was found. Returns nothing if one has ended meanwhile,
/// because the sums would be too low.
pub fn use_since(processes: &[Process], time: Duration) -> Option<BTreeMap<&'static str, ServiceUse>> {
    let mut services = BTreeMap::<_, ServiceUse>::new();
    for Process { pid, service, used } in processes {
        let used = time_in(&read(*pid, "stat")?)?.checked_sub(*used)?;
        let memory = host::bytes_of(&read(*pid, "status")?, "VmRSS")?;
        let sum = services.entry(*service).or_default();
        sum.cpu_percent += used.div_duration_f64(time) * 100.0;
        sum.memory_bytes = sum.memory_bytes.saturating_add(memory);
    }
    Some(services).filter(|services| !services.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_known_by_the_name_under_which_they_were_started() {
        assert_eq!(service_in("/usr/libexec/blixard/blixard-node\0--config\0x\0"), Some(NODE));
        assert_eq!(service_in("blixard-agent\0--config\0x\0guard\0"), Some("blixard-guard"));
        for other in ["", "blixard-vmm\0", "blixard\0bench\0", "less\0blixard-node\0", "/blixard-node/x\0"] {
            assert_eq!(service_in(other), None, "{other:?}");
        }
    }

    #[test]
    fn the_time_of_a_process_is_that_of_its_own_threads() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 100 0 0 0 12 30 5000 6000 20 0 4";
        assert_eq!((time_in(stat), time_in("7 (a) S 1")), (Some(Duration::from_millis(420)), None));
    }
}
