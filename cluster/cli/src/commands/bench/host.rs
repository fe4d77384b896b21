//! Reads the hardware, the memory and the processor time of this host.

use std::io;
use std::time::Duration;

use super::results::Hardware;
use crate::error::CliError;

/// The unit of processor times in `/proc`, which is `USER_HZ` of x86-64.
const TICK_MS: u64 = 10;

/// A number of ticks as a time.
pub fn ticks(count: u64) -> Duration {
    Duration::from_millis(count.saturating_mul(TICK_MS))
}

/// The value of a line `KEY: VALUE`.
fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once(':'));
    pairs.find(|(name, _)| name.trim() == key).map(|(_, value)| value.trim())
}

/// The bytes of a line `KEY: NUMBER kB`.
pub fn bytes_of(text: &str, key: &str) -> Option<u64> {
    field(text, key)?.strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

fn read<T>(path: &str, what: &str, parse: impl Fn(&str) -> Option<T>) -> Result<T, CliError> {
    let value = std::fs::read_to_string(path)
        .and_then(|text| parse(&text).ok_or_else(|| io::Error::other("the file does not have it")));
    value.map_err(|source| CliError::Local {
        what: format!("cannot read {what} from {path}"),
        source,
        suggestion: Some("run the command on the host itself, outside of containers and sandboxes".into()),
    })
}

/// The bytes that the host can still give to programs. The kernel's own memory lowers them too.
pub fn available() -> Result<u64, CliError> {
    read("/proc/meminfo", "MemAvailable", |text| bytes_of(text, "MemAvailable"))
}

/// The time for which all processors together have worked since the boot.
pub fn busy() -> Result<Duration, CliError> {
    read("/proc/stat", "the processor time", busy_in)
}

/// Leaves out idle time, waits for disks and stolen time. The time of guests is a part of `user` and `nice`.
fn busy_in(stat: &str) -> Option<Duration> {
    let numbers = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().map(|word| word.parse().ok());
    let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
    let [user, nice, system, _, _, irq, softirq, ..] = *numbers.as_slice() else { return None };
    Some(ticks([user, nice, system, irq, softirq].into_iter().fold(0, u64::saturating_add)))
}

/// Describes this host. What cannot be read is absent.
pub fn hardware() -> Hardware {
    let text = |path| std::fs::read_to_string(path).unwrap_or_default();
    let line = |path| Some(text(path).trim().to_owned()).filter(|line| !line.is_empty());
    let (processors, release) = (text("/proc/cpuinfo"), text("/etc/os-release"));
    let machine = [line("/sys/class/dmi/id/sys_vendor"), line("/sys/class/dmi/id/product_name")];
    let machine = machine.into_iter().flatten().collect::<Vec<_>>().join(" ");
    let system = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    Hardware {
        machine: Some(machine).filter(|name| !name.is_empty()),
        processor: field(&processors, "model name").map(String::from),
        processors: Some(processors.lines().filter(|line| line.starts_with("processor")).count())
            .filter(|count| *count > 0),
        is_virtual: field(&processors, "flags").map(|flags| flags.split(' ').any(|it| it == "hypervisor")),
        memory_bytes: bytes_of(&text("/proc/meminfo"), "MemTotal"),
        kernel: line("/proc/sys/kernel/osrelease"),
        system: system.map(|name| name.trim_matches('"').to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_by_its_whole_key() {
        let text = "MemTotal:  8 kB\nMemAvailableX: 1 kB\nMemAvailable:\t 4 kB\nHugePages_Total: 0\n";
        assert_eq!(bytes_of(text, "MemAvailable"), Some(4096));
        assert_eq!((bytes_of(text, "HugePages_Total"), bytes_of(text, "Mem")), (None, None));
    }

    #[test]
    fn busy_time_has_neither_idle_time_nor_that_of_guests_twice() {
        let stat = "cpu  100 20 30 9000 800 4 6 70 50 10\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(busy_in(stat), Some(Duration::from_millis(1600)));
        assert_eq!((busy_in("cpu  1 2"), busy_in("")), (None, None));
    }
}
