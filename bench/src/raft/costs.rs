//! Measures what the audit log, and metrics together with logs, cost in writes per second. The peers are the
//! same program without that part, so the node must be built with the feature `comparisons`.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::cluster::Blixard;
use super::turns::{Sample, TURN, connect, in_turns, mean_and_error};
use super::{RaftError, load, programs_or_own};
use crate::table::{machine, say, write_json};

/// What the nodes of each cluster leave out (`cluster/telemetry/src/comparison.rs`).
const VARIANTS: [&str; 3] = ["nothing", "audit", "telemetry"];
/// The rows of the result: a title, and the position of the peer of the whole program.
const RATIOS: [(&str, usize); 2] = [("all parts / no audit", 1), ("all parts / no telemetry", 2)];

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
}

/// Fails unless exactly this part is missing. A usual build leaves nothing out, and all ratios would be 1.
fn check_parts(cluster: &Blixard, left_out: &str) -> Result<(), RaftError> {
    let signs = [("audit", "/v1/audit?name=load-0", "vm:stop"), ("telemetry", "/metrics", "method=\"POST\"")];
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
    let start = |left_out: &'static str| {
        let cluster = Blixard::of(3, left_out, &options.work.join(left_out), programs)?;
        load::run(connect(&cluster, 1)?, true, TURN)?;
        check_parts(&cluster, left_out).map(|()| cluster)
    };
    // The order of creation decides where the files are on the disk, so it changes with each round.
    let mut variants = VARIANTS;
    let shift = usize::from(number) % variants.len();
    variants.rotate_left(shift);
    let mut clusters: Vec<Blixard> = variants.into_iter().map(start).collect::<Result<_, _>>()?;
    clusters.rotate_right(shift);
    options.clients.iter().map(|clients| in_turns(&clusters, *clients)).collect()
}

/// Measures, prints and stores the results.
///
/// # Errors
/// See [`RaftError`].
pub fn run(options: &Options, out: &Path) -> Result<(), RaftError> {
    let programs = programs_or_own(options.programs.as_deref());
    let rounds = (1..=options.rounds).map(|number| {
        say(&format!("round {number} of {}", options.rounds));
        round(options, &programs, number)
    });
    let (rounds, mut rows) = (rounds.collect::<Result<Vec<_>, _>>()?, Vec::new());
    say("\nthree voters, this machine, writes per second, means with their standard errors");
    say("                         clients   cluster      peer           ratio   per processor time");
    for (part, peer) in RATIOS {
        for (column, clients) in options.clients.iter().enumerate() {
            let pair = |samples: &Vec<Sample>| Some((*samples.first()?, *samples.get(peer)?));
            let pairs: Vec<_> = rounds.iter().filter_map(|round| pair(round.get(column)?)).collect();
            if pairs.is_empty() {
                continue;
            }
            let mean =
                |of: fn(&(Sample, Sample)) -> f64| mean_and_error(&pairs.iter().map(of).collect::<Vec<_>>());
            let (ratio, error) = mean(|(with, without)| with.per_second / without.per_second);
            let (by_time, time_error) =
                mean(|(with, without)| with.per_processor_second / without.per_processor_second);
            say(&format!(
                "{part:24} {clients:7} {:9.0} {:9.0} {ratio:7.3} ± {error:.3} {by_time:12.3} ± {time_error:.3}",
                mean(|(with, _)| with.per_second).0,
                mean(|(_, without)| without.per_second).0,
            ));
            rows.push(json!({"part": part, "clients": clients, "ratio": ratio, "pairs": pairs}));
        }
    }
    std::fs::remove_dir_all(&options.work).ok();
    let title = "costs: audit log, metrics and logs";
    Ok(write_json(out, "costs", &json!({"title": title, "machine": machine(), "rows": rows}))?)
}
