//! Compares the writes and reads of two versions of the node.

use std::path::Path;

use serde_json::json;

use super::cluster::Blixard;
use super::turns::{Sample, in_turns, mean_and_error};
use super::{KINDS, Options, RaftError, System};
use crate::table::{machine, say, write_json};

/// Measures, prints and stores the ratios of `programs` to `old`.
pub fn compare(options: &Options, programs: &Path, old: &Path, out: &Path) -> Result<(), RaftError> {
    let rows = KINDS.iter().flat_map(|kind| options.clients.iter().map(move |n| (*kind, *n, Vec::new())));
    let mut rows: Vec<_> = rows.collect();
    for repeat in 1..=options.repeats {
        say(&format!("round {repeat} of {}", options.repeats));
        // The order of creation decides where the files are on the disk.
        let mut versions = [("new", programs), ("old", old)];
        versions.rotate_left(repeat % 2);
        let started = versions.iter().map(|(name, folder)| Blixard::start(&options.work.join(name), folder));
        let mut clusters = started.collect::<Result<Vec<_>, _>>()?;
        clusters.rotate_right(repeat % 2);
        for ((_, write), clients, pairs) in &mut rows {
            if let [new, old] = *in_turns(&clusters, *clients, *write)? {
                pairs.push((new, old));
            }
        }
    }
    say("\nthree voters, this machine, new / old, means with their standard errors");
    say("what   clients      per second   per processor time");
    let mut stored = Vec::new();
    for ((what, _), clients, pairs) in rows {
        let ratio = |of: fn(&Sample) -> f64| {
            let ratios: Vec<_> = pairs.iter().map(|(new, old)| of(new) / of(old)).collect();
            let (mean, error) = mean_and_error(&ratios);
            format!("{mean:.3} ± {error:.3}")
        };
        say(&format!("{what:6} {clients:7} {:>15} {:>20}", ratio(|s| s.per_second), ratio(|s| s.per_tick)));
        stored.push(json!({"what": what, "clients": clients, "pairs": pairs}));
    }
    std::fs::remove_dir_all(&options.work).ok();
    let record = json!({"title": "raft: two versions", "machine": machine(), "rows": stored});
    Ok(write_json(out, "raft-versions", &record)?)
}
