//! A start that is interrupted at any step: no VM is lost, none runs twice, and nothing is left behind.
//!
//! `strace` holds or kills the agent at a system call. A power failure then takes back writes that were not
//! flushed: the last line of the plan's journal, the end of the ledger, and the new name of a spare disk.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use crate::harness::{Case, Cgroups, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, a_guest_runs_before_its_plan_and_the_name_of_its_disk_are_flushed_and_loses_neither),
    case!(1, a_guest_waits_for_the_flush_of_its_launch),
    case!(1, a_power_failure_before_that_flush_may_take_any_writes).long(),
    case!(0, the_agent_dies_just_before_or_after_it_lets_a_guest_run),
    case!(0, agent_and_node_die_at_each_step).long(),
];

const LEDGER: &str = "1/agent/ledger";
const JOURNAL: &str = "1/agent/plan-journal.jsonl";
const VOLUMES: &str = "1/agent/volumes";
/// The records of a start up to `launching`, at most.
const RECORDS: usize = 6;
const OPTIONS: &str = "--pull never --restart no -m 64M --disk 64M img talker";

fn text(file: &str) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

fn files(folder: &str) -> Vec<PathBuf> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Leaves the host with a journal and spares, and with no plan or flush still to come.
fn prepare(c: &Cluster) {
    let logged = text("1/agent.log").len();
    if c.vm("other")["id"].is_null() {
        c.good(format!("blixard create --name other {OPTIONS}"));
    }
    c.good(format!("blixard run -d --wait ready --name first {OPTIONS}; blixard rm -f --wait first"));
    let has_spares = || {
        let log = text("1/agent.log");
        let has_vmm = log.split_at(logged).1.contains("blank VMM ready") || log.contains("get no spare VMMs");
        has_vmm && !files("1/agent/spares").is_empty()
    };
    until("there are spares", has_spares);
    let has_forgotten = |line: &str| line.ends_with('}') && !line.contains(r#""removed":[""#);
    until("the plan lists no removal", || text(JOURNAL).lines().last().is_some_and(has_forgotten));
}

/// Does `action` when the agent enters one of these calls for one of these files.
fn at(c: &Cluster, calls: &str, files: &[&str], action: &str) -> impl Drop + use<> {
    let paths: String = files.iter().map(|file| format!("-P $PWD/{file} ")).collect();
    c.strace(&["agent"], &format!("-f -o calls {paths}-e trace={calls} -e inject={calls}:{action}"))
}

fn hold_flushes(c: &Cluster, files: &[&str]) -> impl Drop + use<> {
    at(c, "fsync,fdatasync", files, "delay_enter=900s")
}

/// How often the guest of `vm` has begun to run.
fn runs(c: &Cluster) -> usize {
    let log = fs::read(format!("1/agent/vm/{}/output.log", c.vm("vm")["id"].as_str().unwrap()));
    String::from_utf8_lossy(&log.unwrap_or_default()).matches("begin").count()
}

/// The agent's files before a start.
struct Before {
    ledger: usize,
    journal: usize,
    spares: Vec<(u64, PathBuf)>,
}

impl Before {
    fn now() -> Self {
        let spares =
            files("1/agent/spares").into_iter().map(|file| (fs::metadata(&file).unwrap().ino(), file));
        Self { ledger: text(LEDGER).len(), journal: text(JOURNAL).len(), spares: spares.collect() }
    }

    fn cut(file: &str, bytes: usize) {
        File::options().write(true).open(file).unwrap().set_len(bytes as u64).unwrap();
    }

    fn lose_plan(&self) {
        Self::cut(JOURNAL, self.journal);
    }

    fn lose_rename(&self) {
        for disk in files(VOLUMES) {
            if let Some((_, spare)) = self.spares.iter().find(|it| it.0 == fs::metadata(&disk).unwrap().ino())
            {
                fs::rename(disk, spare).unwrap();
            }
        }
    }

    /// Keeps at most so many new records, and none after the launch. Returns whether that is among them.
    fn keep_records(&self, most: usize) -> bool {
        let (ledger, mut bytes, mut has_launch) = (text(LEDGER), self.ledger, false);
        for line in ledger.split_at(self.ledger).1.split_inclusive('\n').take(most) {
            bytes += if has_launch { 0 } else { line.len() };
            has_launch |= line.contains(r#""launching""#);
        }
        Self::cut(LEDGER, bytes);
        has_launch
    }
}

/// The agent has time to act on its stored plan before the node comes.
fn boot(c: &Cluster) {
    let serves = || text("1/agent.log").matches("serving").count();
    let before = serves();
    c.power_on_without_node(1);
    until("the agent serves", || serves() > before);
    c.start("node", 1);
    c.until_serves(1);
}

fn remove_all(c: &Cluster) {
    c.good("blixard rm -f --wait vm");
    let left = c.good("ls 1/agent/volumes 1/agent/vm 1/run/vm; nsenter --net=1/net ip -br link");
    assert!(!left.contains(".img") && !left.contains("bxv") && files("1/agent/vm").is_empty(), "{left}");
    assert!(files("1/run/vm").is_empty() && c.vmm_count(1) == 0);
    until("no disk is kept", || c.list("volume ls --kept").is_empty());
}

fn a_guest_runs_before_its_plan_and_the_name_of_its_disk_are_flushed_and_loses_neither(c: &Cluster) {
    prepare(c);
    for (start, command) in [(1, format!("run -d --wait ready --name vm {OPTIONS}")), (2, "start vm".into())]
    {
        let before = Before::now();
        let held = hold_flushes(c, &[JOURNAL, VOLUMES]);
        c.good(format!("blixard {command}"));
        c.until_phase("vm", "running");
        c.good(format!("blixard exec vm put /file{start} orders + sync"));
        c.signal("agent", 1, nix::sys::signal::Signal::SIGKILL);
        drop(held);
        c.power_off(&[1]);
        before.lose_plan();
        before.lose_rename();
        assert!(before.keep_records(usize::MAX));
        boot(c);
        c.until_phase("vm", "failed");
        assert_eq!((runs(c), c.vmm_count(1)), (start, 0));
        // The next change must find a journal, or it would wait for the flush of that name.
        c.good("blixard start other; blixard stop other");
        until("the plan has the stop", || {
            text(JOURNAL).lines().last().is_some_and(|it| it.contains("grace_ms\":"))
        });
    }
    c.good("blixard start vm");
    c.has("vm", "/file1 /file2", "orders\norders");
    c.good("blixard rm -f --wait other");
    remove_all(c);
}

fn lose_power_before_the_flush(c: &Cluster, records: usize, loses_plan: bool, loses_rename: bool) {
    println!("[{records} records stay; the plan is lost: {loses_plan}; the rename is lost: {loses_rename}]");
    prepare(c);
    let before = Before::now();
    let held = hold_flushes(c, &[LEDGER]);
    c.good(format!("blixard run -d --wait none --name vm {OPTIONS}"));
    until("the agent flushes the launch", || text("calls").contains("fdatasync"));
    assert_eq!(runs(c), 0);
    c.signal("agent", 1, nix::sys::signal::Signal::SIGKILL);
    drop(held);
    c.power_off(&[1]);
    let may_have_run = before.keep_records(records);
    if loses_plan {
        before.lose_plan();
    }
    if loses_rename {
        before.lose_rename();
    }
    boot(c);
    if may_have_run {
        c.until_phase("vm", "failed");
        c.good("blixard start vm");
    }
    c.has("vm", "/version", "img");
    assert_eq!((runs(c), c.vmm_count(1)), (1, 1));
    remove_all(c);
}

fn a_guest_waits_for_the_flush_of_its_launch(c: &Cluster) {
    lose_power_before_the_flush(c, 3, true, true);
}

fn a_power_failure_before_that_flush_may_take_any_writes(c: &Cluster) {
    for records in 0..=RECORDS {
        for (plan, rename) in [(false, false), (false, true), (true, false), (true, true)] {
            lose_power_before_the_flush(c, records, plan, rename);
        }
    }
}

fn die_at(c: &Cluster, cgroups: &Cgroups, (call, file, number): (&str, &str, usize), with_node: bool) {
    println!("[the agent dies at {call} {number} of {file}]");
    prepare(c);
    let agent = c.pid("agent", 1).unwrap();
    let armed = at(c, call, &[file], &format!("signal=KILL:when={number}"));
    c.good(format!("blixard run -d --wait none --name vm {OPTIONS}"));
    // Calls are counted for each thread, and another worker may take over.
    let has_died = || text(&format!("/proc/{agent}/status")).contains("(zombie)");
    until("the agent has died, or is done", || has_died() || c.vm("vm")["phase"] == "running");
    drop(armed);
    c.kill("agent", 1);
    if with_node {
        c.kill("node", 1);
        c.start("node", 1);
    }
    c.start("agent", 1);
    c.until_serves(1);
    c.has("vm", "/version", "img");
    assert_eq!((runs(c), c.vmm_count(1)), (1, 1));
    remove_all(c);
    assert_eq!(cgroups.of_vms(), [] as [PathBuf; 0]);
}

fn the_agent_dies_just_before_or_after_it_lets_a_guest_run(c: &Cluster) {
    let cgroups = Cgroups::new(c);
    c.form(1);
    die_at(c, &cgroups, ("fdatasync", LEDGER, 1), false);
    die_at(c, &cgroups, ("write", LEDGER, RECORDS + 1), false);
}

fn agent_and_node_die_at_each_step(c: &Cluster) {
    let cgroups = Cgroups::new(c);
    c.form(1);
    let records = (1..=RECORDS + 1).map(|number| ("write", LEDGER, number));
    let others = [("pwrite64", JOURNAL, 1), ("fdatasync", JOURNAL, 1), ("fdatasync", LEDGER, 1)];
    for step in records.chain(others) {
        die_at(c, &cgroups, step, false);
        die_at(c, &cgroups, step, true);
    }
}
