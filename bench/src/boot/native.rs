//! Measures a start without the work of a guest. The guest prints a byte and powers off, so it also runs
//! where KVM cannot run Linux. It has no template: its VMM loads it instead of restoring a snapshot.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;

use super::{COLD, add, blixard, now_us};
use crate::stats::{NAME, Node};
use crate::table::{Table, say};
use crate::vmm::first_byte_ms;
use crate::vmm::guest::Guest;
use crate::vmm::program::Peer;

const FIRST_BYTE: &str = "run → first byte of the guest";
const PEER_ROW: &str = "bare peer: process start → first byte";
/// Starts that fill the caches, and are not counted.
const WARM_UP: u32 = 3;

/// Options of `start`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of VMs to start, one after the other.
    #[arg(long, default_value_t = 200)]
    runs: u32,
    /// Network of the VMs, or `none`.
    #[arg(long, default_value = "default")]
    network: String,
    /// A bare VMM that takes turns with `blixard run`: firecracker=PATH, or blixard=PATH for ours.
    #[arg(long)]
    peer: Option<Peer>,
    /// Milliseconds before each start, in which the host finishes the removal of the last VM.
    #[arg(long, default_value_t = 0)]
    pause_ms: u64,
    /// The command line program.
    #[arg(long, default_value = "blixard")]
    blixard: PathBuf,
}

/// Starts VMs on the node of `BLIXARD_HOST`.
///
/// # Errors
/// A command failed.
pub fn run(options: &Options, out: &Path) -> Result<Table, Box<dyn Error>> {
    Node::of_environment()?.prepare(Guest::PowersOff)?;
    let blixard = |words: &[&str]| blixard(&options.blixard, words);
    let mut table = Table::new(&format!("start: a small guest, network {}", options.network));
    table.add_to_title("cold starts, without spare VMMs");
    let mut untimed = 0;
    for number in 0..WARM_UP.saturating_add(options.runs) {
        let pause = || sleep(Duration::from_millis(options.pause_ms));
        if let Some(Peer(peer)) = options.peer.as_ref().filter(|_| number >= WARM_UP) {
            pause();
            table.add(PEER_ROW, first_byte_ms(peer, out)?);
        }
        pause();
        let begin = now_us()?;
        let vm = ["--name", NAME, "--kernel", NAME, "--network", &options.network, NAME, "true"];
        blixard(&[&["run", "-d", "--wait", "ready", COLD], vm.as_slice()].concat())?;
        let views: Value = serde_json::from_slice(&blixard(&["inspect", NAME])?.stdout)?;
        blixard(&["rm", "-f", NAME])?;
        let timing = views.pointer("/0/timing").unwrap_or(&Value::Null);
        let first_byte = timing.pointer("/boot/first_serial_us").and_then(Value::as_u64);
        match first_byte {
            _ if number < WARM_UP => {}
            Some(end) => add(&mut table, "", begin, end, timing),
            // The agent can miss the last times of a VMM that ends at once.
            None => untimed += 1,
        }
    }
    if untimed > 0 {
        let reason = "the time of the first byte was not reported".into();
        table.add_failures("measurements", untimed, usize::try_from(options.runs)?, reason);
    }
    for (percent, goal) in [(50, 15), (99, 30)] {
        if let Some(ms) = table.percentile("whole", percent) {
            say(&format!("{FIRST_BYTE}, p{percent}: {ms:.1} ms (goal {goal})"));
        }
    }
    if let (Some(ours), Some(peer)) = (table.median("whole"), table.median(PEER_ROW)) {
        say(&format!("{FIRST_BYTE}, compared with the bare peer: {:.2} (goal 1)", ours / peer));
    }
    Ok(table)
}
