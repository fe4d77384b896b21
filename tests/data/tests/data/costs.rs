//! What a start and a removal cost, in counts that do not depend on the speed of the machine.

use std::fs;

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] =
    &[case!(1, a_start_beside_1000_vms_costs_what_it_does_beside_10), case!(1, the_vmm_stays_small)];

const SERVICES: [&str; 3] = ["node", "agent", "netd"];
/// Other calls depend on timing, such as those with which threads wait for each other.
const TRACED: &str = "%file,%network,read,write,readv,writev,pread64,pwrite64,fsync,fdatasync,ioctl";
/// The node writes these files at intervals. On a slow machine, that coincides with every start.
const PERIODIC: [&str; 3] = ["/state.redb>", "/events.jsonl>", "/audit/"];
const SAMPLES: usize = 5;
const RUN: &str = "blixard run -d --wait ready --pull never -m 32M --disk 16M img serve";

/// What node, agent and netd do for one start.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    calls: u64,
    /// Bytes that they read, write, send and receive.
    bytes: u64,
    flushes: u64,
    log_entries: u64,
}

/// The limits for calls and bytes lie about a quarter above what a start takes.
const LIMITS: Counts = Counts { calls: 400, bytes: 64_000, flushes: 6, log_entries: 3 };

/// The limit for the VMM of the development profile, without symbols. It leaves as much room as the
/// Makefile's limit for the installed VMM.
const VMM_BYTES_MAX: u64 = 4_060_000;

fn the_vmm_stays_small(_: &Cluster) {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/programs/blixard-vmm");
    let bytes = fs::metadata(path).unwrap().len();
    assert!(bytes <= VMM_BYTES_MAX, "the VMM has {bytes} bytes, and the limit is {VMM_BYTES_MAX}");
}

fn count(c: &Cluster, command: &str) -> Counts {
    let revision = || c.get("/v1/projects/default/vms?limit=1")["revision"].as_u64().unwrap();
    c.quietly("rm -rf calls; mkdir calls");
    let before = revision();
    let strace = c.strace(&SERVICES, &format!("-ff -e trace={TRACED} -o calls/of"));
    assert!(c.quietly(command).is_good, "{command}");
    // The second plan of a start says that the VM has a disk now.
    std::thread::sleep(std::time::Duration::from_millis(300));
    // It must be killed: a strace that detaches by itself can wait for ever for a thread in `vfork`.
    drop(strace);
    let mut counts = Counts { log_entries: revision() - before, ..Counts::default() };
    let of_threads = fs::read_dir("calls").unwrap().map(|file| {
        let file = file.unwrap().path();
        let name = fs::read_to_string(format!("/proc/{}/comm", file.extension().unwrap().display()));
        (name.unwrap_or_default(), fs::read_to_string(file).unwrap())
    });
    // Spares are made for later starts, whenever processors are free.
    let of_start = of_threads.filter(|(name, calls)| name != "spares\n" && !calls.contains("execveat("));
    let calls: String = of_start.map(|(_, calls)| calls + "\n").collect();
    for line in calls.lines().filter(|line| !PERIODIC.iter().any(|it| line.contains(it))) {
        let Some(((name, _), (_, result))) = line.split_once('(').zip(line.rsplit_once("= ")) else {
            continue;
        };
        counts.calls += 1;
        counts.flushes += u64::from(name.ends_with("sync"));
        if ["read", "write", "send", "recv"].iter().any(|verb| name.contains(verb)) {
            counts.bytes += result.parse().unwrap_or(0);
        }
    }
    counts
}

/// The costs of a start and of a removal. More VMs may be started than removed, so `name` must be new.
fn measure(c: &Cluster, name: &str) -> [Counts; 2] {
    let start = |number: u32| count(c, &RUN.replace("img", &format!("--name {name}-{number} img")));
    let removal = |number: u32| count(c, &format!("blixard rm -f --wait {name}-{number}"));
    // Now and then a guest is ready so soon that two reports become one. That saves an entry by chance.
    let starts = (0..30).map(start).filter(|it| it.log_entries >= LIMITS.log_entries);
    [least(starts), least((0..).take(SAMPLES).map(removal))]
}

/// The least of several samples. Some of them coincide with work that recurs, such as a whole report.
fn least(mut samples: impl Iterator<Item = Counts>) -> Counts {
    let mut all: Vec<Counts> = samples.by_ref().take(SAMPLES).collect();
    assert_eq!(all.len(), SAMPLES, "most starts need fewer log entries than the limit, so lower it");
    // A start that a busy machine delays also reports that it is being prepared.
    let is_prompt = |it: &Counts| it.log_entries <= LIMITS.log_entries && it.flushes <= LIMITS.flushes;
    if !all.iter().any(is_prompt) {
        all.extend(samples.find(is_prompt));
    }
    let of = |count: fn(&Counts) -> u64| all.iter().map(count).min().unwrap();
    Counts {
        calls: of(|it| it.calls),
        bytes: of(|it| it.bytes),
        flushes: of(|it| it.flushes),
        log_entries: of(|it| it.log_entries),
    }
}

fn a_start_beside_1000_vms_costs_what_it_does_beside_10(c: &Cluster) {
    c.good("blixard node set n1 --overcommit-cpu 100000 --overcommit-memory 1000 --overcommit-disk 1000");
    let add = |count: u32| assert!(c.quietly(format!("seq {count} | xargs -P 32 -I% {RUN}")).is_good);
    add(10);
    let [few, few_removed] = measure(c, "few");
    (0..20).for_each(|_| add(50));
    let [many, many_removed] = measure(c, "many");
    println!("beside 10 VMs: {few:?}\nbeside 1,000 VMs: {many:?}");
    println!("a removal beside 10 VMs: {few_removed:?}\na removal beside 1,000 VMs: {many_removed:?}");
    for (few, many) in [(few, many), (few_removed, many_removed)] {
        assert!(
            few.calls > 0 && few.bytes > 0 && few.flushes > 0 && few.log_entries > 0,
            "nothing was counted"
        );
        assert!(
            many.calls <= few.calls * 5 / 4 && many.bytes <= few.bytes * 5 / 4,
            "the cost grows with the host"
        );
    }
    for it in [few, many] {
        assert!(it.calls <= LIMITS.calls && it.bytes <= LIMITS.bytes, "the limits are {LIMITS:?}");
        assert!(
            it.flushes <= LIMITS.flushes && it.log_entries <= LIMITS.log_entries,
            "the limits are {LIMITS:?}"
        );
    }
}
