//! What a run has measured, as `density.json` has it. A value that was not measured is absent.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

/// The whole result of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    /// When the run began, as in RFC 3339.
    pub began_at: String,
    /// The version of the node.
    pub version: String,
    pub node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// What a reader must know to judge the figures.
    pub warnings: Vec<String>,
    pub hardware: Hardware,
    /// What the agent says about KVM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kvm: Option<String>,
    pub guests: Guests,
    pub settings: Settings,
    pub steps: Vec<Step>,
    pub end: End,
}

/// The host.
#[derive(Debug, Default, Serialize)]
pub struct Hardware {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub processor: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub processors: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_virtual: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system: Option<String>,
}

/// The VMs of a run. Each has one nic.
#[derive(Debug, Clone, Serialize)]
pub struct Guests {
    pub kind: GuestKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The first command. A small guest runs none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    pub vcpus: u8,
    pub memory_mib: u32,
    pub disk_mib: u64,
}

/// What the VMs run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GuestKind {
    Linux,
    Small,
}

/// The options that shape the figures.
#[derive(Debug, Serialize)]
pub struct Settings {
    pub count: u32,
    pub memory_share_percent: u8,
    pub samples: u32,
    pub at_once: u32,
    pub idle_ms: u64,
}

/// The figures for one number of VMs.
#[derive(Debug, Serialize)]
pub struct Step {
    /// The number of idle VMs, without those whose starts are timed.
    pub vms: usize,
    pub alone: Times,
    /// The median of `alone`, divided by that of the first step.
    pub ratio_to_empty: f64,
    /// Absent if the host had no room for so many more VMs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at_once: Option<Times>,
    /// The VMs that started at once, divided by the time until the last one had started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub starts_per_second: Option<f64>,
    /// The same for the VMs that were added since the previous step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fill_starts_per_second: Option<f64>,
    /// The fall of `MemAvailable` since the first step, divided by `vms`. It is absent if that has risen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_per_vm_bytes: Option<u64>,
    pub idle: Idle,
}

/// The idle host. A percentage is of one processor.
#[derive(Debug, Serialize)]
pub struct Idle {
    pub available_bytes: u64,
    pub host_cpu_percent: f64,
    /// The sum of `by_service`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub services: Option<ServiceUse>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub by_service: BTreeMap<&'static str, ServiceUse>,
}

/// What services use.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct ServiceUse {
    pub cpu_percent: f64,
    /// Their resident memory.
    pub memory_bytes: u64,
}

impl ServiceUse {
    /// The sum of both.
    pub fn plus(self, other: Self) -> Self {
        Self {
            cpu_percent: self.cpu_percent + other.cpu_percent,
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
        }
    }
}

/// The times of some starts.
#[derive(Debug, Serialize)]
pub struct Times {
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// There are too few samples for a p99 below their maximum.
    pub p99_is_maximum: bool,
    pub samples_ms: Vec<f64>,
}

impl Times {
    /// Computes the percentiles by the nearest rank. Returns nothing without samples.
    pub fn of(samples: &[Duration]) -> Option<Self> {
        let samples_ms: Vec<f64> = samples.iter().map(|time| time.as_micros() as f64 / 1000.0).collect();
        let mut sorted = samples_ms.clone();
        sorted.sort_by(f64::total_cmp);
        let rank = |percent: usize| (sorted.len() * percent).div_ceil(100);
        let at = |percent| sorted.get(rank(percent).checked_sub(1)?).copied();
        Some(Self { p50_ms: at(50)?, p99_ms: at(99)?, p99_is_maximum: rank(99) == sorted.len(), samples_ms })
    }
}

/// Why a run has ended.
#[derive(Debug, Clone, Serialize)]
pub struct End {
    pub reason: Reason,
    pub message: String,
    /// What lets a run go further.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suggestion: Option<String>,
}

/// The kinds of ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// All steps are measured.
    Count,
    /// The share of memory is used.
    Memory,
    /// A setting of the node or a quota allows no more.
    Limit,
    Interrupted,
    Error,
}

#[cfg(test)]
pub mod tests {
    use super::*;

    fn times(milliseconds: impl IntoIterator<Item = u64>) -> Option<Times> {
        Times::of(&milliseconds.into_iter().map(Duration::from_millis).collect::<Vec<_>>())
    }

    /// A report with one step, in which all optional values are absent.
    pub fn report() -> Report {
        let idle = Idle { available_bytes: 0, host_cpu_percent: 0.0, services: None, by_service: [].into() };
        Report {
            began_at: String::new(),
            version: "1".into(),
            node: "n1".into(),
            note: None,
            warnings: vec![],
            hardware: Hardware::default(),
            kvm: None,
            guests: Guests {
                kind: GuestKind::Linux,
                image: Some("img".into()),
                command: Some(vec!["true".into()]),
                vcpus: 1,
                memory_mib: 128,
                disk_mib: 32,
            },
            settings: Settings { count: 1, memory_share_percent: 50, samples: 1, at_once: 50, idle_ms: 100 },
            steps: vec![Step {
                vms: 0,
                alone: times([20]).unwrap(),
                ratio_to_empty: 1.0,
                at_once: None,
                starts_per_second: None,
                fill_starts_per_second: None,
                memory_per_vm_bytes: None,
                idle,
            }],
            end: End { reason: Reason::Interrupted, message: "interrupted".into(), suggestion: None },
        }
    }

    #[test]
    fn p99_is_the_maximum_of_fewer_than_100_samples() {
        let figures = |times: Option<Times>| times.map(|it| (it.p50_ms, it.p99_ms, it.p99_is_maximum));
        assert_eq!(figures(times([])), None);
        assert_eq!(figures(times([30, 10, 20])), Some((20.0, 30.0, true)));
        assert_eq!(figures(times(1..=99)), Some((50.0, 99.0, true)));
        assert_eq!(figures(times(1..=100)), Some((50.0, 99.0, false)));
    }
}
