//! `stats` for many real VMs: each has a VMM, a cgroup, a volume and a nic, and a guest that only halts. Such
//! a guest also runs where KVM cannot run Linux. It never becomes ready, so its VM stays in the phase
//! `starting`, for which the agent reads the same counters.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::commands::{Client, GOAL_MS};
use crate::compare::{Better, Comparison};
use crate::raft::RaftError;
use crate::raft::cluster::{Http, VMS, content, tar, ulid};
use crate::vmm::guest::Guest;

/// Name of the image and of the kernel, and the beginning of the names of the VMs.
pub const NAME: &str = "bench-small";
/// Number of VMs that start at once.
const BATCH: u64 = 50;
/// Longest wait for a reply, for the VMs of a batch, and for the removal of all VMs.
const WAIT_MAX: Duration = Duration::from_secs(900);
/// Pause between two checks while waiting.
const LOOK: Duration = Duration::from_secs(1);
/// How long the host is idle before the measurement. In this time the last reports arrive.
const SETTLE: Duration = Duration::from_secs(5);

/// Options of `stats`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of VMs.
    #[arg(long, default_value_t = 1000)]
    vms: u64,
    /// How often each command runs, after a first time that warms caches and is not counted.
    #[arg(long, default_value_t = 20)]
    runs: u32,
    /// Network of the VMs, or `none`.
    #[arg(long, default_value = "default")]
    network: String,
    /// The command line program.
    #[arg(long, default_value = "blixard")]
    blixard: PathBuf,
}

/// The socket of the node.
pub struct Node(PathBuf);

impl Node {
    /// The node of `BLIXARD_HOST`.
    pub fn of_environment() -> Result<Self, RaftError> {
        let host = std::env::var("BLIXARD_HOST").unwrap_or_default();
        let wrong =
            || RaftError::Wrong("BLIXARD_HOST is no unix socket: run this under `blixard dev`".into());
        host.strip_prefix("unix://").map(|socket| Self(socket.into())).ok_or_else(wrong)
    }

    /// Sends a request that must succeed.
    pub fn ask(&self, method: &str, path: &str, body: &[u8]) -> Result<Value, RaftError> {
        let (status, answer) = Http::connect_unix(&self.0, WAIT_MAX)?.ask(method, path, body)?;
        let wrong = || RaftError::Wrong(format!("{path}: {status} {}", String::from_utf8_lossy(&answer)));
        serde_json::from_slice(&answer).ok().filter(|_| status < 300).ok_or_else(wrong)
    }

    /// The array in this field of a reply.
    fn list(&self, path: &str, field: &str) -> Result<Vec<Value>, RaftError> {
        Ok(self.ask("GET", path, &[])?.get(field).and_then(Value::as_array).cloned().unwrap_or_default())
    }

    /// Whether the node has no VM.
    pub fn is_empty(&self) -> Result<bool, RaftError> {
        Ok(self.list(&format!("{VMS}?limit=1"), "items")?.is_empty())
    }

    /// Imports image and kernel, and lets the scheduler place any number of VMs.
    pub fn prepare(&self, guest: Guest) -> Result<(), RaftError> {
        let nodes = self.list("/v1/nodes", "items")?;
        let is_unused = nodes.len() == 1 && self.is_empty()? && self.list("/v1/stats", "vms")?.is_empty();
        let name = nodes.first().and_then(|node| node.get("name")?.as_str()).filter(|_| is_unused);
        let name = name.ok_or_else(|| RaftError::Wrong("a single node without VMs is needed".into()))?;
        let policy = json!({"cpu_percent": 100_000, "memory_percent": 1000, "disk_percent": 100_000});
        self.ask("POST", &format!("/v1/images?name={NAME}"), &content().0)?;
        self.add_kernel(NAME, guest)?;
        self.ask("PUT", &format!("/v1/nodes/{name}/policy"), policy.to_string().as_bytes()).map(drop)
    }

    /// Imports a guest as a kernel.
    pub fn add_kernel(&self, name: &str, guest: Guest) -> Result<(), RaftError> {
        let kernel = tar(&[("kernel", &guest.elf()), ("release", b"0-bench\n")]);
        self.ask("POST", &format!("/v1/kernels?name={name}"), &kernel).map(drop)
    }

    fn create(&self, number: u64, network: &str) -> Result<(), RaftError> {
        // No template can be made of this guest.
        let spec = json!({
            "image": NAME, "kernel": NAME, "memory_mib": 32, "disk_mib": 16, "network": network,
            "cold": true,
        });
        let body = json!({"id": ulid(number.into()), "name": format!("{NAME}-{number}"), "spec": spec});
        self.ask("POST", VMS, body.to_string().as_bytes()).map(drop)
    }

    /// Whether all VMs up to this number have a VMM. Fails if the last one has ended.
    fn have_begun(&self, last: u64) -> Result<bool, RaftError> {
        let vm = self.ask("GET", &format!("{VMS}/{NAME}-{last}"), &[])?;
        if matches!(vm.get("phase").and_then(Value::as_str), Some("failed" | "stopped")) {
            return Err(RaftError::Wrong(format!("a VM has ended: {vm}")));
        }
        // The cgroup of a VM exists before its VMM.
        let has_vmm = |vm: &&Value| vm.get("cpu_us").and_then(Value::as_u64) != Some(0);
        Ok(self.list("/v1/stats", "vms")?.iter().filter(has_vmm).count() as u64 == last)
    }
}

/// Checks each second until something is done.
pub fn until(what: &str, is_done: impl Fn() -> Result<bool, RaftError>) -> Result<(), RaftError> {
    let begin = Instant::now();
    while !is_done()? {
        if begin.elapsed() > WAIT_MAX {
            return Err(RaftError::Late(what.to_owned()));
        }
        std::thread::sleep(LOOK);
    }
    Ok(())
}

/// Creates the VMs and measures. `created` counts the VMs, which the caller must remove in any case.
fn measure(
    options: &Options,
    node: &Node,
    client: &Client,
    created: &mut u64,
) -> Result<Comparison, RaftError> {
    for number in 1..=options.vms {
        node.create(number, &options.network)?;
        *created = number;
        if number.is_multiple_of(BATCH) || number == options.vms {
            until(&format!("{number} VMs to start"), || node.have_begun(number))?;
        }
    }
    std::thread::sleep(SETTLE);
    let has_counters = node.list("/v1/stats", "vms")?.iter().all(|vm| vm.get("cpu_us").is_some());
    let vms = if has_counters { "VMs" } else { "VMs without cgroups, so the agent reads nothing" };
    let title = format!("stats: {} real {vms}; the peer is `blixard ps`", options.vms);
    let mut table = Comparison::new(&title, true);
    for run in 0..=options.runs {
        let samples = [
            ("stats", 0, client.table(&["stats", "--no-stream"], options.vms)?),
            ("stats", 1, client.table(&["ps"], options.vms)?),
            ("stats -o json", 0, client.run(&["stats", "--no-stream", "-o", "json"])?.0),
            ("stats -o json", 1, client.run(&["ps", "-o", "json"])?.0),
        ];
        for (row, column, ms) in samples.into_iter().filter(|_| run > 0) {
            table.add(row, "ms", Better::AtMost(GOAL_MS), column, ms);
        }
    }
    Ok(table)
}

/// Measures `stats` on the node of `BLIXARD_HOST`.
///
/// # Errors
/// See [`RaftError`].
pub fn run(options: &Options) -> Result<Comparison, RaftError> {
    let node = Node::of_environment()?;
    node.prepare(Guest::Halts)?;
    let host = format!("unix://{}", node.0.display());
    let mut created = 0;
    let table = measure(options, &node, &Client { program: options.blixard.clone(), host }, &mut created);
    let remove = |number| node.ask("DELETE", &format!("{VMS}/{NAME}-{number}?force=true"), &[]).map(drop);
    let removed =
        (1..=created).try_for_each(remove).and_then(|()| until("the VMs to go", || node.is_empty()));
    table.and_then(|table| removed.map(|()| table))
}
