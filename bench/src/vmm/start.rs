//! Rows about starts: time from the process start to the first serial byte and to the boot signal, the whole
//! life of a VM, and VMs per second.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use kvm_ioctls::{Kvm, VmFd};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::{TimeVal, TimeValLike};

use super::guest::Guest;
use super::program::{Program, Running};
use super::{Bench, VmmError, ms};
use crate::compare::{Better, Comparison};

/// Measures starts and whole lives of single VMs, with the programs alternating.
pub fn lives(bench: &Bench, table: &mut Comparison) -> Result<(), VmmError> {
    let shape = bench.shape(Guest::Resets)?;
    // The first round warms caches and is not counted.
    for round in 0..=bench.options.runs {
        for (column, program) in bench.programs.iter().enumerate() {
            let before = children_ran()?;
            let mut vm = Running::start(program.command(&shape, bench.folder())?)?;
            let (byte, signal) = (vm.hears("A")?, vm.hears("B")?);
            let life = vm.ends()?;
            let ran = children_ran()? - before;
            if round > 0 {
                let mut add = |row, value| table.add(row, "ms", Better::Less(0.5), column, value);
                add("process start → first serial byte", ms(byte));
                add("process start → boot signal", ms(signal));
                add("whole life: start, boot signal, reset, exit", ms(life));
                add("  processor time of it", ran);
            }
        }
    }
    Ok(())
}

/// Processor time in milliseconds of all children that have ended and were waited for.
fn children_ran() -> Result<f64, VmmError> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).map_err(VmmError::Usage)?;
    let ms = |time: TimeVal| {
        let micros = u64::try_from(time.num_microseconds()).unwrap_or(0);
        Duration::from_micros(micros).as_secs_f64() * 1000.0
    };
    Ok(ms(usage.user_time()) + ms(usage.system_time()))
}

/// Counts the system calls in the life of a VM, if strace is installed.
pub fn system_calls(bench: &Bench, table: &mut Comparison) -> Result<(), VmmError> {
    if Command::new("strace").arg("-V").output().is_err() {
        return Ok(());
    }
    let shape = bench.shape(Guest::Resets)?;
    let counts = bench.folder().join("strace");
    for (column, program) in bench.programs.iter().enumerate() {
        let command = program.command(&shape, bench.folder())?;
        let mut strace = Command::new("strace");
        strace.args(["-f", "-c", "-o"]).arg(&counts).arg(command.get_program()).args(command.get_args());
        strace.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        Running::start(strace)?.ends()?;
        let text = fs::read_to_string(&counts).map_err(|e| VmmError::file(&counts, e))?;
        // The last line: percent, seconds, microseconds per call, calls, errors if any, "total".
        let total = text.lines().last().and_then(|line| line.split_ascii_whitespace().nth(3));
        let calls = total.and_then(|word| word.parse().ok()).unwrap_or(f64::NAN);
        table.add("system calls of a life", "", Better::Less(1.0), column, calls);
    }
    Ok(())
}

/// Pause between two checks whether the processors are idle.
const LOOK: Duration = Duration::from_millis(200);
/// After so many checks, assume that something else keeps the processors busy.
const LOOKS_MAX: usize = 50;

/// Waits until the processors are idle. Otherwise the kernel's clean-up of VMs that have ended would count
/// against the next program.
fn settle() -> Result<(), VmmError> {
    let (mut worked, mut all) = ticks()?;
    for _ in 0..LOOKS_MAX {
        thread::sleep(LOOK);
        let now = ticks()?;
        let rest = now.0.saturating_sub(worked).saturating_mul(10) <= now.1.saturating_sub(all);
        if rest {
            break;
        }
        (worked, all) = now;
    }
    Ok(())
}

/// Ticks in which processors have worked since the boot of the host, and all ticks, from the first line of
/// `/proc/stat`.
fn ticks() -> Result<(u64, u64), VmmError> {
    let path = Path::new("/proc/stat");
    let text = fs::read_to_string(path).map_err(|e| VmmError::file(path, e))?;
    // user, nice, system, idle, iowait, irq, softirq, steal; what follows is part of these (proc_stat(5)).
    let first = text.lines().next().unwrap_or_default();
    let ticks: Vec<u64> = first.split_ascii_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    let all = ticks.iter().sum();
    let rested: u64 = ticks.iter().skip(3).take(2).sum();
    Ok((all - rested, all))
}

/// Measures VMs per second: `starters` threads start `options.vms` VMs together, all of which keep running.
pub fn rates(bench: &Bench, table: &mut Comparison) -> Result<(), VmmError> {
    let shape = bench.shape(Guest::Idles)?;
    for _ in 0..bench.options.rounds {
        settle()?;
        table.add(
            "KVM_CREATE_VM alone, of each VM",
            "ms",
            Better::Less(1.0),
            0,
            kvm_alone(bench.options.vms)?,
        );
    }
    for starters in [1u32, 2] {
        let row = format!("VMs started per second, {starters} starter(s), {} VMs", bench.options.vms);
        for _ in 0..bench.options.rounds {
            for (column, program) in bench.programs.iter().enumerate() {
                settle()?;
                let begun = Instant::now();
                let share = bench.options.vms / starters;
                let start = || start_many(program, bench, &shape, share);
                let all: Result<Vec<Vec<Running>>, VmmError> = thread::scope(|scope| {
                    let threads: Vec<_> = (0..starters).map(|_| scope.spawn(start)).collect();
                    threads.into_iter().map(|t| t.join().unwrap_or(Err(VmmError::Thread))).collect()
                });
                let all = all?;
                let rate = f64::from(share * starters) / begun.elapsed().as_secs_f64();
                drop(all);
                table.add(&row, "/s", Better::More(3.0), column, rate);
            }
        }
    }
    Ok(())
}

/// Mean time in milliseconds in which KVM creates an empty VM, when `count` are created and all of them stay.
/// No program can start a VM faster than this.
fn kvm_alone(count: u32) -> Result<f64, VmmError> {
    let kvm = Kvm::new().map_err(VmmError::Kvm)?;
    let begun = Instant::now();
    let all: Result<Vec<VmFd>, _> = (0..count).map(|_| kvm.create_vm()).collect();
    let each = ms(begun.elapsed()) / f64::from(count.max(1));
    all.map(|_| each).map_err(VmmError::Kvm)
}

/// Starts `count` VMs one after the other, each after the boot signal of the one before.
pub fn start_many(
    program: &Program,
    bench: &Bench,
    shape: &super::program::Shape,
    count: u32,
) -> Result<Vec<Running>, VmmError> {
    let folder: &Path = bench.folder();
    let mut all = vec![];
    for _ in 0..count {
        let mut vm = Running::start(program.command(shape, folder)?)?;
        vm.hears("B")?;
        all.push(vm);
    }
    Ok(all)
}
