//! Compares clusters that run at the same time and get their load in short turns.

use std::time::Duration;

use super::cluster::Blixard;
use super::failover::Member;
use super::{RaftError, System, load};

/// How long one cluster gets requests at a time. The speed of a machine varies by more than the goals within
/// seconds, so the turns are short.
pub const TURN: Duration = Duration::from_millis(150);
/// Number of turns of each cluster in one round, for each number of clients. It is a multiple of the number
/// of clusters, so that they end in their first order.
const TURNS: usize = 12;

/// What one cluster has done with one number of clients.
#[derive(Debug, Clone, Copy, Default, serde::Serialize)]
pub struct Sample {
    pub per_second: f64,
    /// Requests per clock tick of processor time of all its nodes. This includes the work that nodes do once
    /// a second, such as flushing the audit log, which slows the turns of all clusters alike.
    pub per_tick: f64,
}

/// The processor time that the nodes of a cluster have used, in clock ticks.
fn ticks(cluster: &Blixard) -> f64 {
    let of_process = |pid: u32| -> Option<f64> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // `utime` and `stime`, see proc_pid_stat(5).
        stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2).map(|field| field.parse::<f64>().ok()).sum()
    };
    (0..).map_while(|at| cluster.pid(at)).map(|pid| of_process(pid).unwrap_or(f64::NAN)).sum()
}

pub fn connect(cluster: &Blixard, clients: usize) -> Result<Vec<impl load::Client>, RaftError> {
    (0..clients).map(|number| cluster.client(number)).collect()
}

/// Lets the clusters take turns. Returns a sample for each.
pub fn in_turns(clusters: &[Blixard], clients: usize, write: bool) -> Result<Vec<Sample>, RaftError> {
    let mut all = Vec::new();
    for cluster in clusters {
        all.push((cluster, connect(cluster, clients)?, ticks(cluster), 0.0, 0));
    }
    for _ in 0..TURNS {
        for (_, clients, _, rates, answers) in &mut all {
            let run = load::run(clients.iter_mut().collect(), write, TURN)?;
            (*rates, *answers) = (*rates + run.rate, *answers + run.answers);
        }
        // Each cluster is the first equally often.
        all.rotate_left(1);
    }
    let samples = all.into_iter().map(|(cluster, _, before, rates, answers)| Sample {
        per_second: rates / TURNS as f64,
        per_tick: answers as f64 / (ticks(cluster) - before),
    });
    Ok(samples.collect())
}

/// The mean of at least two samples, and its standard error.
pub fn mean_and_error(samples: &[f64]) -> (f64, f64) {
    let count = samples.len() as f64;
    let mean = samples.iter().sum::<f64>() / count;
    let squares: f64 = samples.iter().map(|sample| (sample - mean).powi(2)).sum();
    (mean, (squares / (count - 1.0) / count).sqrt())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_standard_error_is_that_of_the_mean() {
        assert_eq!(mean_and_error(&[1.0, 3.0]), (2.0, 1.0));
    }
}
