//! `compose up`, a changed `up` and `down` of 20 independent services, in turns with those of one service.

use std::path::Path;

use serde_json::{Map, json};

use crate::commands::Client;
use crate::compare::{Better, Comparison};
use crate::raft::RaftError;

const SERVICES: u32 = 20;
/// Highest ratio to the time of one service.
const GOAL: f64 = 2.0;
const RUNS: u32 = 3;

/// The stand-in's workload `work` ends at once when it is told to. `stubborn` takes its whole second.
pub fn compare(client: &Client, work: &Path) -> Result<Comparison, RaftError> {
    let mut table = Comparison::new(&format!("compose: {SERVICES} services; the peer is one service"), true);
    let path = work.join("compose.yaml");
    let file = path.display().to_string();
    std::fs::create_dir_all(work).map_err(RaftError::system("create a folder"))?;
    for (workload, manner) in [("work", "guests end at once"), ("stubborn", "guests take 1 s to end")] {
        for (column, count) in (0..RUNS).flat_map(|_| [(0, SERVICES), (1, 1)]) {
            for (row, version, words) in
                [("up", "1", "up -d"), ("changed up", "2", "up -d"), ("down", "2", "down")]
            {
                let service = json!({
                    "image": "stand-in", "command": workload, "mem_limit": "64m", "stop_grace_period": "1s",
                    "environment": {"VERSION": version},
                });
                let services =
                    Map::from_iter((0..count).map(|number| (format!("s{number}"), service.clone())));
                std::fs::write(&path, json!({"name": "shop", "services": services}).to_string())
                    .map_err(RaftError::system("write the compose file"))?;
                let (ms, _) = client
                    .run(&Vec::from_iter(["compose", "-f", &file].into_iter().chain(words.split(' '))))?;
                table.add(&format!("{row}, {manner}"), "ms", Better::Less(GOAL), column, ms);
            }
        }
    }
    Ok(table)
}
