//! Measures what the audit log, and metrics together with logs, cost in writes per second. The peers are the
//! same program without that part, so the node must be built with the feature `comparisons`. A version from
//! before these parts can be a further peer.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::cluster::Blixard;
use super::turns::{Sample, TURN, connect, in_turns, mean_and_error};
use super::{RaftError, load};
use crate::table::{machine, say, write_json};

/// What the nodes of each cluster leave out (`cluster/telemetry/src/comparison.rs`). The last one has the
/// old version.
const VARIANTS: [&str; 4] = ["nothing", "audit", "telemetry", "old"];
/// The rows of the result: a title, the positions of the measured cluster and of its peer, and the goal.
const RATIOS: [(&str, usize, usize, Option<f64>); 4] = [
    ("all parts / old version", 0, 3, None),
    ("no audit / old version", 1, 3, Some(0.99)),
    ("all parts / no audit", 0, 1, None),
    ("all parts / no telemetry", 0, 2, None),
];

/// Options of `costs`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Numbers of clients.
    #[arg(long, value_delimiter = ',', default_value = "1,64")]
    clients: Vec<usize>,
    /// How often new clusters are created and measured.
    #[arg(long, default_value = "21", value_parser = clap::value_parser!(u8).range(2..))]
    rounds: u8,
    /// Folder for the members' state, on the disk to measure.
    #[arg(long, default_value = "target/bench-costs")]
    work: PathBuf,
    /// Folder with blixard-node. Default: the folder of this program.
    #[arg(long)]
    programs: Option<PathBuf>,
    /// Folder with blixard-node and examples/agent of a version from before the audit log and request logs.
    #[arg(long)]
    old: Option<PathBuf>,
}

/// Fails unless exactly this part is missing. A usual build leaves nothing out, and all ratios would be 1.
fn check_parts(cluster: &Blixard, left_out: &str) -> Result<(), RaftError> {
    let signs = [("audit", "/v1/audit?name=load-0", "vm:stop"), ("telemetry", "/metrics", "method=\"POST\"")];
    // The old version has no audit log, but counts its requests too.
    let left_out = if left_out == "old" { "audit" } else { left_out };
    for (part, path, sign) in signs {
        if cluster.text(path)?.contains(sign) == (part == left_out) {
            let advice = "build the node with --features comparisons";
            return Err(RaftError::Wrong(format!("{path} is wrong for nodes without {left_out}: {advice}")));
        }
    }
    Ok(())
}

/// Measures new clusters. Returns the samples by number of clients, and then by variant.
fn round(options: &Options, programs: &Path, number: u8) -> Result<Vec<Vec<Sample>>, RaftError> {
    let start = |(left_out, programs): &(&'static str, &Path)| {
        let cluster = Blixard::without(left_out, &options.work.join(left_out), programs)?;
        load::run(connect(&cluster, 1)?, true, TURN)?;
        check_parts(&cluster, left_out).map(|()| cluster)
    };
    // The order of creation decides where the files are on the disk, so it changes with each round.
    let folders = [programs; 3].into_iter().chain(options.old.as_deref());
    let mut variants: Vec<_> = VARIANTS.into_iter().zip(folders).collect();
    let shift = usize::from(number) % variants.len();
    variants.rotate_left(shift);
    let mut clusters: Vec<Blixard> = variants.iter().map(start).collect::<Result<_, _>>()?;
    clusters.rotate_right(shift);
    options.clients.iter().map(|clients| in_turns(&clusters, *clients, true)).collect()
}

/// Measures, prints and stores the results.
///
/// # Errors
/// See [`RaftError`].
pub fn run(options: &Options, out: &Path) -> Result<(), RaftError> {
    let beside = std::env::current_exe().ok().and_then(|path| path.parent().map(Path::to_owned));
    let programs = options.programs.clone().or(beside).unwrap_or_default();
    let rounds = (1..=options.rounds).map(|number| {
        say(&format!("round {number} of {}", options.rounds));
        round(options, &programs, number)
    });
    let (rounds, mut rows) = (rounds.collect::<Result<Vec<_>, _>>()?, Vec::new());
    say("\nthree voters, this machine, writes per second, means with their standard errors");
    say("                         clients   cluster      peer           ratio   per processor time   goal");
    for (part, measured, peer, goal) in RATIOS {
        for (column, clients) in options.clients.iter().enumerate() {
            let pair = |samples: &Vec<Sample>| Some((*samples.get(measured)?, *samples.get(peer)?));
            let pairs: Vec<_> = rounds.iter().filter_map(|round| pair(round.get(column)?)).collect();
            if pairs.is_empty() {
                continue;
            }
            let mean =
                |of: fn(&(Sample, Sample)) -> f64| mean_and_error(&pairs.iter().map(of).collect::<Vec<_>>());
            let (ratio, error) = mean(|(with, without)| with.per_second / without.per_second);
            let (by_time, time_error) = mean(|(with, without)| with.per_tick / without.per_tick);
            say(&format!(
                "{part:24} {clients:7} {:9.0} {:9.0} {ratio:7.3} ± {error:.3} {by_time:12.3} ± {time_error:.3} {:>6}",
                mean(|(with, _)| with.per_second).0,
                mean(|(_, without)| without.per_second).0,
                goal.map(|goal| goal.to_string()).unwrap_or_default(),
            ));
            rows.push(
                json!({"part": part, "clients": clients, "ratio": ratio, "goal": goal, "pairs": pairs}),
            );
        }
    }
    std::fs::remove_dir_all(&options.work).ok();
    let title = "costs: audit log, metrics and logs";
    Ok(write_json(out, "costs", &json!({"title": title, "machine": machine(), "rows": rows}))?)
}
