//! Measures a large cluster: real voters, and simulated hosts from the example `hosts` of `blixard-node`.
//!
//! A cluster with more than four nodes has five voters, so five nodes are real.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};

use super::cluster::{Blixard, Http, VMS, ulid, until};
use super::failover::Member;
use super::load::percentile;
use super::turns::processor_seconds;
use super::{RaftError, programs_or_own};
use crate::node::{create_vms, memory_kib};
use crate::table::{machine, say, write_json};

const VOTERS: usize = 5;
/// Processors of each host, real or simulated.
const HOST_CPUS: u64 = 64;
/// Longest wait for the simulated hosts.
const ORDER_MAX: Duration = Duration::from_secs(600);
/// Time in which the nodes store and back up what has changed.
const SETTLE: Duration = Duration::from_secs(8);
/// Time for which the idle cluster is measured.
const IDLE: Duration = Duration::from_secs(10);
const STARTS: u64 = 30;
/// Time between two starts, so that each finds a quiet cluster.
const START_PAUSE: Duration = Duration::from_millis(400);

/// Options of `hosts`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of simulated hosts.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    hosts: u64,
    /// Number of running VMs, all in one network.
    #[arg(long, default_value_t = 50_000)]
    vms: u64,
    /// Folder for the members' state.
    #[arg(long, default_value = "target/bench-hosts")]
    work: PathBuf,
    /// Folder with blixard-node, and its examples `agent` and `hosts` below it. Default: the folder of this
    /// program.
    #[arg(long)]
    programs: Option<PathBuf>,
}

/// A process that ends with this value.
struct Owned(Child);

impl Drop for Owned {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// The program with the simulated hosts.
struct Hosts {
    _process: Owned,
    orders: ChildStdin,
    answers: Receiver<String>,
}

impl Hosts {
    fn start(programs: &Path, folder: &Path) -> Result<Self, RaftError> {
        let mut command = Command::new(programs.join("examples/hosts"));
        let started = command.arg(folder).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let what = "start the hosts (cargo build --release -p blixard-node --examples)";
        let mut process = Owned(started.map_err(RaftError::system(what))?);
        let pipes = process.0.stdin.take().zip(process.0.stdout.take());
        let (orders, output) = pipes.ok_or_else(|| RaftError::Wrong("the hosts have no pipes".into()))?;
        let (lines, answers) = mpsc::channel();
        std::thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| lines.send(line))
        });
        Ok(Self { _process: process, orders, answers })
    }

    fn ask(&mut self, order: &str, value: &str) -> Result<f64, RaftError> {
        writeln!(self.orders, "{order} {value}").map_err(RaftError::system("reach the hosts"))?;
        let answer = self.answers.recv_timeout(ORDER_MAX).ok().and_then(|line| line.parse().ok());
        answer.ok_or_else(|| RaftError::Late(format!("the hosts' order {order}")))
    }
}

/// Creates a VM, and returns the time until it runs.
fn start(http: &mut Http, number: u64) -> Result<Duration, RaftError> {
    let (id, name) = (ulid((1 << 40) + u128::from(number)), format!("start-{number}"));
    let (body, begin) = (json!({"id": id, "name": name, "spec": {"image": "img"}}), Instant::now());
    http.expect("POST", VMS, body.to_string().as_bytes())?;
    http.expect("GET", &format!("{VMS}/{name}?wait=running"), &[])?;
    Ok(begin.elapsed())
}

fn add_hosts(cluster: &Blixard, hosts: &mut Hosts, options: &Options) -> Result<(), RaftError> {
    hosts.ask("observe", &cluster.join_token()?)?;
    for _ in 0..options.hosts {
        hosts.ask("join", &cluster.join_token()?)?;
    }
    let mut http = cluster.http()?;
    let nodes: Value = serde_json::from_slice(&http.expect("GET", "/v1/nodes", &[])?).unwrap_or_default();
    let items = nodes.get("items").and_then(Value::as_array).into_iter().flatten();
    // The hosts are at most half full. Much emptier ones would all look alike to the scheduler.
    let percent = (2 * 100 * options.vms).div_ceil(options.hosts * HOST_CPUS).max(100);
    let policy = json!({"cpu_percent": percent}).to_string();
    for name in items.filter_map(|node| node.get("name")?.as_str()) {
        http.expect("PUT", &format!("/v1/nodes/{name}/policy"), policy.as_bytes())?;
    }
    Ok(())
}

/// The share of one processor, in percent, that each of these processes uses while nothing is asked.
fn idle_percent<const N: usize>(pids: [u32; N]) -> [f64; N] {
    std::thread::sleep(SETTLE);
    let before = pids.map(|pid| (pid, processor_seconds(pid)));
    std::thread::sleep(IDLE);
    before.map(|(pid, before)| (processor_seconds(pid) - before) / IDLE.as_secs_f64() * 100.0)
}

/// Measures a new cluster.
///
/// # Errors
/// See [`RaftError`].
pub fn run(options: &Options, out: &Path) -> Result<(), RaftError> {
    // Each simulated host has about ten connections.
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, it)| setrlimit(Resource::RLIMIT_NOFILE, it, it));
    raised.map_err(|errno| RaftError::system("raise the limit of open files")(errno.into()))?;
    let programs = programs_or_own(options.programs.as_deref());
    std::fs::remove_dir_all(&options.work).ok();
    let mut cluster = Blixard::of(VOTERS, "nothing", &options.work, &programs)?;
    let _agents: Vec<_> = cluster.start_agents()?.into_iter().map(Owned).collect();
    let mut hosts = Hosts::start(&programs, &options.work.join("hosts"))?;
    let mut rows = serde_json::Map::new();
    let mut note = |what: &str, value: f64| {
        say(&format!("{what:50} {value:10.1}"));
        rows.insert(what.to_owned(), value.into());
    };
    let ms = |time: Duration| time.as_secs_f64() * 1000.0;

    let begin = Instant::now();
    add_hosts(&cluster, &mut hosts, options)?;
    note("hosts have joined, s", begin.elapsed().as_secs_f64());
    let (begin, term) = (Instant::now(), cluster.term()?);
    create_vms(options.vms, &json!({"on_node_loss": "restart"}), &|| cluster.http())?;
    let running = hosts.ask("run", &options.vms.to_string())?;
    note("VMs created and running, per second", running / begin.elapsed().as_secs_f64());
    note("elections meanwhile", cluster.term()? - term);

    let leader = cluster.leader()?;
    let pids = [leader, (leader + 1) % VOTERS].map(|at| cluster.pid(at).unwrap_or_default());
    for ((role, pid), percent) in ["leader", "follower"].into_iter().zip(pids).zip(idle_percent(pids)) {
        note(&format!("idle {role}, % of a processor"), percent);
        note(&format!("idle {role}, memory in MiB"), memory_kib(pid).0 as f64 / 1024.0);
    }

    let (mut http, mut times) = (cluster.http()?, Vec::new());
    for number in 0..STARTS {
        times.push(start(&mut http, number)?);
        std::thread::sleep(START_PAUSE);
    }
    times.sort();
    note("a start, median in ms", percentile(&times, 50));
    note("a start, longest in ms", percentile(&times, 100));

    let begin = Instant::now();
    let lost = hosts.ask("lose", "")?;
    if lost == 0.0 {
        return Err(RaftError::Wrong("the lost host had no VM: use more VMs than hosts".into()));
    }
    note("a lost host: all its VMs run elsewhere, ms", ms(begin.elapsed()));
    note("a lost host: its VMs", lost);

    let (leader, begin) = (cluster.leader()?, Instant::now());
    cluster.kill(leader);
    until("a write", || cluster.create(leader + 1, 0, Duration::from_secs(10)).ok())?;
    note("a killed leader: next write, ms", ms(begin.elapsed()));
    cluster.restart(leader)?;
    note("a killed leader: restarted and caught up, ms", ms(begin.elapsed()));
    std::thread::sleep(SETTLE);
    note("hosts that count as silent, beside the lost one", hosts.ask("silent", "")? - 1.0);

    drop((hosts, cluster));
    std::fs::remove_dir_all(&options.work).ok();
    let (title, Options { hosts, vms, .. }) = ("hosts: a large cluster", options);
    let record = json!({"title": title, "machine": machine(), "hosts": hosts, "vms": vms, "rows": rows});
    Ok(write_json(out, "hosts", &record)?)
}
