//! Measures starts without the work of a guest, in turns with a peer. The guests only print a byte, so they
//! also run where KVM cannot run Linux. They have no template: the VMM loads them.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use serde_json::{Value, json};

use super::{COLD, add, blixard, has_step, now_us};
use crate::compare::{Better, Comparison};
use crate::raft::RaftError;
use crate::raft::cluster::{VMS, ulid};
use crate::stats::{NAME, Node, until};
use crate::table::Table;
use crate::vmm::first_byte_ms;
use crate::vmm::guest::Guest;
use crate::vmm::peer_starts::{jailed_first_byte_ms, rate_with_nics};
use crate::vmm::program::{Peer, Program};

const RUN_ROW: &str = "whole `run` → first byte; the peer is bare";
const API_ROW: &str = "API → first byte; the peer has its jailer and API";
/// The name of the kernel whose guest keeps running.
const IDLES: &str = "bench-idles";
/// Starts that fill the caches, and are not counted.
const WARM_UP: u32 = 3;
/// The time in which the host finishes removals and prepares spares, before many VMs start at once.
const SETTLE: Duration = Duration::from_secs(3);
const OURS: usize = 0;
const PEER: usize = 1;

/// Options of `start`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of VMs to start one after the other, with `run` and through the API.
    #[arg(long, default_value_t = 200)]
    runs: u32,
    /// Network of these VMs, or `none`.
    #[arg(long, default_value = "default")]
    network: String,
    /// Number of VMs with a nic to start at once. The agent must have `parallel_starts = 0`, because these
    /// guests never become ready.
    #[arg(long, default_value_t = 50)]
    at_once: u32,
    /// How often so many VMs start at once; 0 skips that row.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// A bare VMM that takes turns with these starts: firecracker=PATH, or blixard=PATH for ours.
    #[arg(long)]
    peer: Option<Peer>,
    /// Firecracker's jailer, for the turns with the starts through the API.
    #[arg(long, requires = "peer")]
    jailer: Option<PathBuf>,
    /// Milliseconds before each start, in which the host finishes the removal of the last VM.
    #[arg(long, default_value_t = 0)]
    pause_ms: u64,
    /// The command line program.
    #[arg(long, default_value = "blixard")]
    blixard: PathBuf,
}

fn create(node: &Node, name: &str, kernel: &str, network: &str) -> Result<(), RaftError> {
    static NUMBER: AtomicU64 = AtomicU64::new(1);
    let spec = json!({"image": NAME, "kernel": kernel, "memory_mib": 128, "network": network, "cold": true});
    let id = ulid(NUMBER.fetch_add(1, Ordering::Relaxed).into());
    node.ask("POST", VMS, json!({"id": id, "name": name, "spec": spec}).to_string().as_bytes()).map(drop)
}

fn remove(node: &Node, name: &str) -> Result<(), RaftError> {
    node.ask("DELETE", &format!("{VMS}/{name}?force=true"), &[]).map(drop)
}

fn timing(node: &Node, name: &str, query: &str) -> Result<Value, RaftError> {
    Ok(node.ask("GET", &format!("{VMS}/{name}{query}"), &[])?.get("timing").cloned().unwrap_or_default())
}

fn first_byte_us(timing: &Value) -> Option<u64> {
    timing.pointer("/boot/first_serial_us")?.as_u64()
}

fn ms_between(begin_us: u64, end_us: u64) -> f64 {
    Duration::from_micros(end_us.saturating_sub(begin_us)).as_secs_f64() * 1000.0
}

struct Bench<'a> {
    options: &'a Options,
    out: &'a Path,
    node: Node,
    steps: Table,
    ratios: Comparison,
}

impl Bench<'_> {
    fn peer(&self) -> Option<&Program> {
        self.options.peer.as_ref().map(|peer| &peer.0)
    }

    /// Starts and removes a VM. Returns when that began, and the times that were recorded.
    fn start_one(&self, through_api: bool) -> Result<(u64, Value), Box<dyn Error>> {
        let Options { blixard: program, network, .. } = self.options;
        let begin = now_us()?;
        let timing = if through_api {
            create(&self.node, NAME, NAME, network)?;
            timing(&self.node, NAME, "?wait=stopped")?
        } else {
            let vm = ["--name", NAME, "--kernel", NAME, "--network", network, NAME, "true"];
            blixard(program, &[&["run", "-d", "--wait", "ready", COLD], vm.as_slice()].concat())?;
            let views: Value = serde_json::from_slice(&blixard(program, &["inspect", NAME])?.stdout)?;
            views.pointer("/0/timing").cloned().unwrap_or_default()
        };
        blixard(program, &["rm", "-f", NAME])?;
        Ok((begin, timing))
    }

    fn peer_ms(&self, through_api: bool) -> Result<Option<f64>, Box<dyn Error>> {
        Ok(match (self.peer(), &self.options.jailer) {
            (Some(peer), _) if !through_api => Some(first_byte_ms(peer, self.out)?),
            (Some(peer), Some(jailer)) => Some(jailed_first_byte_ms(jailer, &peer.path, self.out)?),
            _ => None,
        })
    }

    fn one_by_one(&mut self, through_api: bool) -> Result<(), Box<dyn Error>> {
        let (row, goal, prefix) = if through_api { (API_ROW, 0.5, "API: ") } else { (RUN_ROW, 1.0, "run: ") };
        let Options { runs, pause_ms, .. } = *self.options;
        let (mut untimed, mut spares) = (0, 0);
        for number in 0..WARM_UP.saturating_add(runs) {
            sleep(Duration::from_millis(pause_ms));
            let peer_ms = self.peer_ms(through_api)?;
            sleep(Duration::from_millis(pause_ms));
            let (begin, timing) = self.start_one(through_api)?;
            match first_byte_us(&timing) {
                _ if number < WARM_UP => {}
                Some(end) => {
                    add(&mut self.steps, prefix, begin, end, &timing);
                    spares += u32::from(has_step(&timing, "spare"));
                    self.ratios.add(row, "ms", Better::Less(goal), OURS, ms_between(begin, end));
                    peer_ms
                        .into_iter()
                        .for_each(|ms| self.ratios.add(row, "ms", Better::Less(goal), PEER, ms));
                }
                // The agent can miss the last times of a VMM that ends soon.
                None => untimed += 1,
            }
        }
        self.steps.add_to_title(&format!("{prefix}{spares} of {runs} took a spare VMM"));
        if untimed > 0 {
            let reason = "the time of the first byte was not reported".into();
            self.steps.add_failures(row, untimed, usize::try_from(runs)?, reason);
        }
        Ok(())
    }

    /// Starts VMs with these names at once. Returns when that began, and the times of each.
    fn start_all(&self, names: &[String]) -> Result<(u64, Vec<Value>), Box<dyn Error>> {
        let (node, begin) = (&self.node, now_us()?);
        thread::scope(|scope| {
            let start = |name| scope.spawn(move || create(node, name, IDLES, "default"));
            let threads: Vec<_> = names.iter().map(String::as_str).map(start).collect();
            let failed = || Err(RaftError::Wrong("a thread that creates a VM has failed".into()));
            threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|_| failed()))
        })?;
        // Earlier requests would compete with the starts.
        sleep(SETTLE);
        let mut timings = vec![];
        for name in names {
            until("a guest to print", || match node.ask("GET", &format!("{VMS}/{name}"), &[])? {
                vm if vm.get("phase").is_some_and(|phase| phase == "failed") => {
                    Err(RaftError::Wrong(format!("a VM has failed: {vm}")))
                }
                vm => Ok(vm.get("timing").and_then(first_byte_us).is_some()),
            })?;
            timings.push(timing(node, name, "")?);
        }
        Ok((begin, timings))
    }

    fn at_once(&mut self) -> Result<(), Box<dyn Error>> {
        let Options { at_once: count, rounds, .. } = *self.options;
        let row = format!("{count} at once with a nic, starts; the peer is bare");
        let names: Vec<String> = (0..count).map(|number| format!("{NAME}-{number}")).collect();
        self.node.add_kernel(IDLES, Guest::Idles)?;
        // This VM keeps the network on the host.
        create(&self.node, NAME, NAME, "default")?;
        // The first round is not counted. It tells the host how many spares are needed.
        for round in 0..=rounds {
            sleep(SETTLE);
            let peer_rate = self.peer().map(|peer| rate_with_nics(peer, count, self.out)).transpose()?;
            sleep(SETTLE);
            let (begin, timings) = self.start_all(&names)?;
            names.iter().try_for_each(|name| remove(&self.node, name))?;
            let is_alone = || Ok(self.node.ask("GET", VMS, &[])?.pointer("/items/1").is_none());
            until("the VMs to go", is_alone)?;
            let Some(last) = timings.iter().filter_map(first_byte_us).max().filter(|_| round > 0) else {
                continue;
            };
            for (timing, end) in timings.iter().filter_map(|it| Some((it, first_byte_us(it)?))) {
                add(&mut self.steps, "at once: ", begin, end, timing);
            }
            let rate = f64::from(count) * 1000.0 / ms_between(begin, last);
            self.ratios.add(&row, "/s", Better::More(1.0), OURS, rate);
            peer_rate.into_iter().for_each(|rate| self.ratios.add(&row, "/s", Better::More(1.0), PEER, rate));
        }
        remove(&self.node, NAME)?;
        Ok(until("the VMs to go", || self.node.is_empty())?)
    }
}

/// Starts VMs on the node of `BLIXARD_HOST`, and prints their steps and the ratios.
///
/// # Errors
/// A command or a request failed.
pub fn run(options: &Options, out: &Path) -> Result<(), Box<dyn Error>> {
    let node = Node::of_environment()?;
    node.prepare(Guest::PowersOff)?;
    let title = format!("start: a small guest, network {}", options.network);
    let (steps, ratios) = (Table::new(&title), Comparison::new(&title, options.peer.is_some()));
    let mut bench = Bench { options, out, node, steps, ratios };
    bench.one_by_one(false)?;
    bench.one_by_one(true)?;
    if options.rounds > 0 {
        bench.at_once()?;
    }
    bench.steps.show_and_write(out, "start")?;
    Ok(bench.ratios.show_and_write(out, "start-ratios")?)
}
