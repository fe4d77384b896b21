//! Compares clusters that run at the same time and get their load in short turns.

use std::time::Duration;

use nix::time::ClockId;
use nix::unistd::Pid;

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
    /// Requests per second of processor time of all its nodes. This includes the work that nodes do once
    /// a second, such as flushing the audit log, which slows the turns of all clusters alike.
    pub per_processor_second: f64,
}

/// The processor time that a process has used, in seconds.
pub fn processor_seconds(pid: u32) -> f64 {
    let clock = i32::try_from(pid).ok().and_then(|pid| ClockId::pid_cpu_clock_id(Pid::from_raw(pid)).ok());
    clock.and_then(|clock| clock.now().ok()).map_or(f64::NAN, |time| Duration::from(time).as_secs_f64())
}

/// The same for all members of a cluster.
pub fn members_seconds(cluster: &impl Member) -> f64 {
    (0..).map_while(|at| cluster.pid(at)).map(processor_seconds).sum()
}

pub fn connect(cluster: &Blixard, clients: usize) -> Result<Vec<impl load::Client>, RaftError> {
    (0..clients).map(|number| cluster.client(number)).collect()
}

/// Lets the clusters take turns with writes. Returns a sample for each.
pub fn in_turns(clusters: &[Blixard], clients: usize) -> Result<Vec<Sample>, RaftError> {
    let mut all = Vec::new();
    for cluster in clusters {
        all.push((cluster, connect(cluster, clients)?, members_seconds(cluster), 0.0, 0));
    }
    for _ in 0..TURNS {
        for (_, clients, _, rates, answers) in &mut all {
            let run = load::run(clients.iter_mut().collect(), true, TURN)?;
            (*rates, *answers) = (*rates + run.rate, *answers + run.answers);
        }
        // Each cluster is the first equally often.
        all.rotate_left(1);
    }
    let samples = all.into_iter().map(|(cluster, _, before, rates, answers)| Sample {
        per_second: rates / TURNS as f64,
        per_processor_second: answers as f64 / (members_seconds(cluster) - before),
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
