//! Measures disk and network of a stock kernel with fio and iperf3. Each program runs the same guest once for
//! each of its device implementations. The guests take short turns at each job, because the speed of a shared
//! machine changes within seconds. `bench/io-guest.sh` creates the guest.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use nix::pty::openpty;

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
    /// Folder with `io-initramfs` and `io-root`. The disks are created there.
    #[arg(long)]
    guest: PathBuf,
    /// What to measure.
    #[arg(long, value_enum, default_values_t = [Part::Block, Part::Net])]
    part: Vec<Part>,
    /// Measure only these jobs.
    #[arg(long, value_parser = JOBS.map(|job| job.name))]
    job: Vec<String>,
    /// The taps have this name and a number from 2 to 7. A guest's address ends in the number of its tap.
    #[arg(long, default_value = "bench")]
    tap: String,
    /// The host's address on the taps, where an iperf3 server listens.
    #[arg(long, default_value = "10.98.0.1")]
    host: String,
    /// Time of each turn in seconds.
    #[arg(long, default_value_t = 1)]
    seconds: u32,
    /// Number of turns of each guest at each job.
    #[arg(long, default_value_t = 15)]
    rounds: usize,
}

/// What is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The disk.
    Block,
    /// The network.
    Net,
}

#[derive(Clone, Copy)]
struct Job {
    part: Part,
    /// The name by which the guest knows it.
    name: &'static str,
    title: &'static str,
    unit: &'static str,
}

const fn job(part: Part, name: &'static str, title: &'static str, unit: &'static str) -> Job {
    Job { part, name, title, unit }
}

/// Reads come first, so that the host's writeback does not disturb them.
const JOBS: [Job; 12] = [
    job(Part::Block, "randread-4k-1", "random read, 4 KiB, depth 1", "/s"),
    job(Part::Block, "randread-4k-10", "random read, 4 KiB, depth 10", "/s"),
    job(Part::Block, "randread-4k-32", "random read, 4 KiB, depth 32", "/s"),
    job(Part::Block, "read-128k-8", "sequential read, 128 KiB, depth 8", "/s"),
    job(Part::Block, "randwrite-4k-1", "random write, 4 KiB, depth 1", "/s"),
    job(Part::Block, "randwrite-4k-32", "random write, 4 KiB, depth 32", "/s"),
    job(Part::Block, "write-128k-8", "sequential write, 128 KiB, depth 8", "/s"),
    job(Part::Net, "send-128K", "TCP to the host, writes of 128 KiB", "Mbit/s"),
    job(Part::Net, "receive-128K", "TCP to the guest, writes of 128 KiB", "Mbit/s"),
    job(Part::Net, "send-64", "TCP to the host, writes of 64 B", "Mbit/s"),
    job(Part::Net, "receive-64", "TCP to the guest, writes of 64 B", "Mbit/s"),
    job(Part::Net, "ping", "round trip", "us"),
];
/// Targets for the ratio to the fastest peer: of a rate, and of a time.
const MORE: Better = Better::More(1.1);
const LESS: Better = Better::Less(0.91);
/// Size of each disk in MiB.
const DISK_MIB: usize = 256;

/// A program with one of its device implementations.
struct Way {
    name: &'static str,
    is_peer: bool,
    program: Program,
    devices: Devices,
}

/// A guest that waits for jobs.
struct Guest {
    way: Way,
    vm: Running,
    keyboard: File,
    /// The results of the current job.
    samples: Vec<f64>,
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
    let is_wanted = |job: &&Job| options.job.is_empty() || options.job.iter().any(|name| name == job.name);
    for part in &options.part {
        let jobs: Vec<_> = JOBS.iter().filter(|job| job.part == *part).filter(is_wanted).collect();
        if jobs.is_empty() {
            continue;
        }
        let started = (2..).zip(ways(options, *part)).map(|(n, way)| boot(options, *part, way, n, &folder));
        let mut guests = started.collect::<Result<Vec<_>, _>>()?;
        for job in jobs {
            measure(job, &mut guests, options.rounds)?;
            compare(job, &guests, &mut table);
        }
    }
    Ok(table)
}

fn ways(options: &Options, part: Part) -> Vec<Way> {
    let further = options.cloud_hypervisor.clone().map(|path| Program { kind: Kind::CloudHypervisor, path });
    let mut ways = vec![];
    for program in options.contest.programs().into_iter().chain(further) {
        let is_peer = !ways.is_empty();
        let mut way = |name, devices| ways.push(Way { name, is_peer, program: program.clone(), devices });
        let base = || Devices { keyboard: true, ..Devices::default() };
        match (program.kind, part) {
            (Kind::Blixard, Part::Block) => way("Blixard", base()),
            (Kind::Blixard, Part::Net) => {
                way("Blixard with vhost-net", Devices { vhost: true, ..base() });
                way("Blixard", base());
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

/// Starts a guest with the disk or the tap of this number, and waits until it takes jobs.
fn boot(options: &Options, part: Part, way: Way, number: u32, folder: &Path) -> Result<Guest, VmmError> {
    let mut devices = way.devices.clone();
    devices.disks.push((options.guest.join("io-root"), true));
    if part == Part::Block {
        let path = options.guest.join(format!("disk{number}"));
        fill(&path).map_err(|e| VmmError::file(&path, e))?;
        devices.disks.push((path, false));
    } else {
        devices.tap = Some(format!("{}{number}", options.tap));
    }
    let (seconds, host) = (options.seconds, &options.host);
    let shape = Shape {
        kernel: options.kernel.clone(),
        initramfs: Some(options.guest.join("io-initramfs")),
        cmdline: format!(
            "console=ttyS0 quiet reboot=k panic=-1 mitigations=off bench=turns seconds={seconds} host={host} \
             number={number}"
        ),
        memory_mib: 512,
        devices,
    };
    // Cloud Hypervisor reads its input only from a terminal.
    let terminal = openpty(None, None).map_err(|errno| VmmError::Keyboard(errno.into()))?;
    let mut command = way.program.command(&shape, folder)?;
    command.stdin(terminal.slave);
    let mut vm = Running::start(command)?;
    vm.hears("READY")?;
    Ok(Guest { way, vm, keyboard: terminal.master.into(), samples: vec![] })
}

/// Writes a disk once. Then no turn allocates its blocks, and all of it is in the host's page cache.
fn fill(path: &Path) -> std::io::Result<()> {
    let (mut file, zeroes) = (File::create(path)?, vec![0; 1 << 20]);
    (0..DISK_MIB).try_for_each(|_| file.write_all(&zeroes))?;
    file.sync_all()
}

/// Lets the guests take turns at a job. The first round is not counted, and each round begins with another
/// guest.
fn measure(job: &Job, guests: &mut [Guest], rounds: usize) -> Result<(), VmmError> {
    for guest in guests.iter_mut() {
        turn(job, guest)?;
        guest.samples.clear();
    }
    for round in 0..rounds {
        let (last, first) = guests.split_at_mut(round.checked_rem(guests.len()).unwrap_or(0));
        first.iter_mut().chain(last).try_for_each(|guest| turn(job, guest))?;
    }
    for Guest { way, samples, .. } in guests {
        samples.sort_by(f64::total_cmp);
        say(&format!("{}: {}: {:.0} {samples:.0?}", job.name, way.name, median(samples).unwrap_or(0.0)));
    }
    Ok(())
}

fn turn(job: &Job, guest: &mut Guest) -> Result<(), VmmError> {
    writeln!(guest.keyboard, "{}", job.name).map_err(VmmError::Keyboard)?;
    let line = guest.vm.hears_line("RESULT ")?;
    guest.samples.push(line.parse().map_err(|_| VmmError::Line { line })?);
    Ok(())
}

/// Adds a row for each of our device implementations, beside the peer with the best median.
fn compare(job: &Job, guests: &[Guest], table: &mut Comparison) {
    let (better, sign) = if job.unit == "us" { (LESS, -1.0) } else { (MORE, 1.0) };
    let peers = guests.iter().filter(|guest| guest.way.is_peer);
    let scores = peers.filter_map(|guest| Some((guest, sign * median(&guest.samples)?)));
    let peer = scores.max_by(|(_, one), (_, other)| one.total_cmp(other)).map(|(guest, _)| guest);
    for ours in guests.iter().filter(|guest| !guest.way.is_peer) {
        let beside = peer.map(|peer| format!(" / {}", peer.way.name)).unwrap_or_default();
        let title = format!("{}; {}{beside}", job.title, ours.way.name);
        for (column, guest) in [ours].into_iter().chain(peer).enumerate() {
            for value in &guest.samples {
                table.add(&title, job.unit, better, column, *value);
            }
        }
    }
}
