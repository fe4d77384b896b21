//! Measures disk and network of a stock kernel: fio and iperf3 run in the same guest, with the same disk and
//! the same tap, for each program and each of its device implementations, one after the other.
//! `bench/io-guest.sh` creates the guest.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use super::program::{Devices, Kind, Program, Running, Shape};
use super::{Contest, VmmError};
use crate::compare::{Better, Comparison, median};
use crate::table::say;

/// Options of `io`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    contest: Contest,
    /// The program of Cloud Hypervisor, as a further peer. An ELF kernel needs a PVH entry for it.
    #[arg(long)]
    cloud_hypervisor: Option<PathBuf>,
    /// The kernel: a bzImage or an ELF vmlinux.
    #[arg(long)]
    kernel: PathBuf,
    /// Folder with `io-initramfs` and `io-root`.
    #[arg(long)]
    guest: PathBuf,
    /// What to measure.
    #[arg(long, value_enum, default_values_t = [Part::Block, Part::Net])]
    part: Vec<Part>,
    /// The disk: a file, which is overwritten.
    #[arg(long)]
    disk: PathBuf,
    /// The tap.
    #[arg(long, default_value = "bench0")]
    tap: String,
    /// The host's address on the tap, where an iperf3 server listens. The guest's address ends in 2.
    #[arg(long, default_value = "10.98.0.1")]
    host: String,
    /// Time of each job in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u32,
    /// Number of VMs for each device implementation.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
}

/// What is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The disk.
    Block,
    /// The network.
    Net,
}

/// Name of each result in the guest's output, its row in the table, and its unit.
const NAMES: [(&str, &str, &str); 11] = [
    ("read-4k-1", "random read, 4 KiB, depth 1", "/s"),
    ("write-4k-1", "random write, 4 KiB, depth 1", "/s"),
    ("read-4k-32", "random read, 4 KiB, depth 32", "/s"),
    ("write-4k-32", "random write, 4 KiB, depth 32", "/s"),
    ("read-128k", "sequential read, 128 KiB, depth 8", "/s"),
    ("write-128k", "sequential write, 128 KiB, depth 8", "/s"),
    ("tcp-128K", "TCP to the host, writes of 128 KiB", "Mbit/s"),
    ("tcp-R-128K", "TCP to the guest, writes of 128 KiB", "Mbit/s"),
    ("tcp-64", "TCP to the host, writes of 64 B", "Mbit/s"),
    ("tcp-R-64", "TCP to the guest, writes of 64 B", "Mbit/s"),
    ("ping", "round trip", "us"),
];
/// Target for the ratio of each row to the fastest peer.
const REACH: f64 = 1.1;

/// A program with one of its device implementations.
struct Way {
    name: &'static str,
    is_peer: bool,
    program: Program,
    devices: Devices,
    /// The results of all rounds.
    results: Vec<(String, f64)>,
}

impl Way {
    fn samples(&self, name: &str) -> Vec<f64> {
        let mut all: Vec<f64> =
            self.results.iter().filter(|(it, _)| it == name).map(|(_, value)| *value).collect();
        all.sort_by(f64::total_cmp);
        all
    }
}

/// Measures all programs and device implementations, alternating.
///
/// # Errors
/// A program cannot be started, or its guest does not report a result.
pub fn run(options: &Options, out: &Path) -> Result<Comparison, VmmError> {
    let folder = out.join("vmm-guests");
    fs::create_dir_all(&folder).map_err(|e| VmmError::file(&folder, e))?;
    let has_peer = options.contest.has_peer() || options.cloud_hypervisor.is_some();
    let mut table =
        Comparison::new("io: a stock kernel's disk and network, 1 vCPU, beside the fastest peer", has_peer);
    for part in &options.part {
        let mut ways = ways(options, *part);
        for _ in 0..options.rounds {
            for way in &mut ways {
                let results = measure(options, *part, way, &folder)?;
                say(&format!("{}: {results:?}", way.name));
                way.results.extend(results);
            }
        }
        compare(&ways, &mut table);
    }
    Ok(table)
}

fn ways(options: &Options, part: Part) -> Vec<Way> {
    let root = (options.guest.join("io-root"), true);
    let devices = match part {
        Part::Block => Devices { disks: vec![root, (options.disk.clone(), false)], ..Devices::default() },
        Part::Net => Devices { disks: vec![root], tap: Some(options.tap.clone()), ..Devices::default() },
    };
    let further = options.cloud_hypervisor.clone().map(|path| Program { kind: Kind::CloudHypervisor, path });
    let mut ways = vec![];
    for program in options.contest.programs().into_iter().chain(further) {
        let is_first = ways.is_empty();
        let mut way = |name, devices| {
            let is_peer = !is_first;
            ways.push(Way { name, is_peer, program: program.clone(), devices, results: vec![] });
        };
        let base = || devices.clone();
        match (program.kind, part) {
            (Kind::Blixard, Part::Block) => way("Blixard", base()),
            (Kind::Blixard, Part::Net) => {
                way("Blixard", base());
                way("Blixard with vhost-net", Devices { vhost: true, ..base() });
            }
            (Kind::Firecracker, _) => {
                way("Firecracker", base());
                way("Firecracker with PCI", Devices { pci: true, ..base() });
                if part == Part::Block {
                    way(
                        "Firecracker with PCI and io_uring",
                        Devices { pci: true, async_disks: true, ..base() },
                    );
                }
            }
            (Kind::CloudHypervisor, _) => {
                way("Cloud Hypervisor", Devices { async_disks: true, ..base() });
                if part == Part::Block {
                    way("Cloud Hypervisor without io_uring", base());
                }
            }
        }
    }
    ways
}

/// Runs a guest and returns its results.
fn measure(options: &Options, part: Part, way: &Way, folder: &Path) -> Result<Vec<(String, f64)>, VmmError> {
    let (seconds, host) = (options.seconds, &options.host);
    let bench = if part == Part::Block { "block" } else { "net" };
    let shape = Shape {
        kernel: options.kernel.clone(),
        initramfs: Some(options.guest.join("io-initramfs")),
        cmdline: format!(
            "console=ttyS0 quiet reboot=k panic=-1 mitigations=off bench={bench} seconds={seconds} host={host}"
        ),
        memory_mib: 512,
        fork_ready: false,
        devices: way.devices.clone(),
    };
    let mut vm = Running::start(way.program.command(&shape, folder)?)?;
    let mut results = vec![];
    loop {
        let line = vm.hears_line("RESULT ")?;
        let mut words = line.split_whitespace();
        let (name, value) =
            (words.next().unwrap_or_default(), words.next().and_then(|word| word.parse().ok()));
        if name == "done" {
            return Ok(results);
        }
        let value = value.ok_or(VmmError::Line { line: line.clone() })?;
        results.push((name.to_owned(), value));
    }
}

/// Adds a row for each of our device implementations, beside the peer with the best median of that row.
fn compare(ways: &[Way], table: &mut Comparison) {
    for (name, title, unit) in NAMES {
        let (better, sign) =
            if unit == "us" { (Better::Less(1.0 / REACH), -1.0) } else { (Better::More(REACH), 1.0) };
        let peers = ways.iter().filter(|way| way.is_peer);
        let scores = peers.filter_map(|way| Some((way, sign * median(&way.samples(name))?)));
        let peer = scores.max_by(|(_, one), (_, other)| one.total_cmp(other)).map(|(way, _)| way);
        for ours in ways.iter().filter(|way| !way.is_peer) {
            let beside = peer.map(|peer| format!(" / {}", peer.name)).unwrap_or_default();
            let title = format!("{title}; {}{beside}", ours.name);
            for (column, way) in [ours].into_iter().chain(peer).enumerate() {
                for value in way.samples(name) {
                    table.add(&title, unit, better, column, value);
                }
            }
        }
    }
}
