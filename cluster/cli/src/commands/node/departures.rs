//! Waits until the VMs and volumes of drained nodes have left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_api::client::ClientError;
use blixard_api::drain::{DrainStatus, DrainedVm, DrainedVolume};
use blixard_api::endpoint;
use blixard_api::moves::{MoveMethod, MoveProgress};

use crate::error::{CliError, code};
use crate::output::progress::Progress;
use crate::remote::context::Context;
use crate::units::show_short;

/// First and longest pause between two requests.
const LOOK: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// For how long requests may fail in a row, as they do while the cluster elects a leader.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Most VMs and volumes that an error names.
const NAMED_MAX: usize = 20;

/// A VM or a volume on a drained node.
pub struct Departure {
    pub name: String,
    pub node: String,
    pub method: Option<MoveMethod>,
    pub size_bytes: Option<u64>,
    /// What happens to it, in words.
    pub plan: String,
    /// It leaves only if an operator or a user does something.
    pub is_stuck: bool,
    progress: Option<MoveProgress>,
    waits: bool,
}

impl Departure {
    pub fn all(vms: &[DrainedVm], volumes: &[DrainedVolume]) -> Vec<Self> {
        vms.iter().map(Self::of_vm).chain(volumes.iter().map(Self::of_volume)).collect()
    }

    pub fn of_vm(vm: &DrainedVm) -> Self {
        let plan = match (&vm.target, &vm.method_reason) {
            (Some(target), Some(why)) => format!("moves to {target} with its disk; not live: {why}"),
            (Some(target), None) if vm.keeps_disk => format!("moves to {target} with its disk"),
            (Some(target), None) => format!("moves to {target} with an empty disk"),
            (None, _) => stays(vm.reason.as_deref()),
        };
        Self {
            name: vm.vm.clone().unwrap_or_else(|| "(hidden)".into()),
            node: vm.node.clone(),
            method: vm.method,
            size_bytes: vm.size_bytes,
            plan: plan + &after(vm.last_failure.as_deref()),
            is_stuck: vm.target.is_none() && !vm.waits,
            progress: vm.progress,
            waits: vm.waits || vm.last_failure.is_some(),
        }
    }

    fn of_volume(volume: &DrainedVolume) -> Self {
        let plan = match &volume.target {
            Some(target) => format!("moves to {target}"),
            None => stays(volume.reason.as_deref()),
        };
        Self {
            name: format!("volume {}", volume.volume.as_deref().unwrap_or("(hidden)")),
            node: volume.node.clone(),
            method: volume.target.as_ref().map(|_| MoveMethod::Idle),
            size_bytes: volume.size_bytes,
            plan: plan + &after(volume.last_failure.as_deref()),
            is_stuck: volume.target.is_none() && !volume.waits,
            progress: volume.progress,
            waits: volume.waits || volume.last_failure.is_some(),
        }
    }
}

fn after(failure: Option<&str>) -> String {
    failure.map(|why| format!("; the last attempt has failed: {why}")).unwrap_or_default()
}

fn stays(reason: Option<&str>) -> String {
    format!("stays: {}", reason.unwrap_or_default())
}

/// One line for each of the first ones.
pub fn listed(departures: &[Departure]) -> String {
    let named = departures.iter().take(NAMED_MAX).map(|it| format!("\n  {} {}", it.name, it.plan));
    let more = departures.len().saturating_sub(NAMED_MAX);
    named.chain((more > 0).then(|| format!("\n  and {more} more"))).collect()
}

/// What is left on these nodes.
pub async fn status(context: &Context, nodes: &[String]) -> Result<DrainStatus, ClientError> {
    let Some((first, others)) = nodes.split_first() else { return Ok(DrainStatus::default()) };
    context.client.call(endpoint::GetDrainStatus.at([first]).query("with", others)).await
}

/// Returns when nothing is left on the nodes and their moves have ended. Fails if only such things are left
/// as cannot leave.
pub async fn wait(context: &Context, nodes: &[String], timeout: Duration) -> Result<(), CliError> {
    let names = nodes.join(" ");
    let progress = Progress::start(context.output, &format!("draining {names}"));
    let (begin, mut answered) = (Instant::now(), Instant::now());
    let (mut pause, mut told) = (LOOK.0, BTreeMap::new());
    loop {
        match status(context, nodes).await {
            Ok(status) => {
                answered = Instant::now();
                let left = Departure::all(&status.vms, &status.volumes);
                if !context.output.quiet {
                    report(&progress, &left, &mut told);
                }
                if is_over(&status, &left, &names)? {
                    return Ok(());
                }
                if begin.elapsed() >= timeout {
                    let (time, left) = (show_short(timeout), listed(&left));
                    return Err(CliError::Vm {
                        message: format!("after {time} the drain of {names} is not complete{left}"),
                        suggestion: format!("it continues; to wait again: blixard node drain --wait {names}"),
                        code: code::TIMEOUT,
                    });
                }
            }
            Err(error) if error.retryable() && answered.elapsed() < SILENCE_MAX => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(LOOK.1);
    }
}

fn is_over(status: &DrainStatus, left: &[Departure], names: &str) -> Result<bool, CliError> {
    let fail = |message, suggestion| Err(CliError::Vm { message, suggestion, code: code::CONFLICT });
    if !status.draining {
        let suggestion = format!("to begin again: blixard node drain --wait {names}");
        return fail(format!("the drain of {names} was ended by an uncordon"), suggestion);
    }
    if status.unfinished_moves > 0 || left.iter().any(|it| !it.is_stuck) {
        return Ok(false);
    }
    if left.is_empty() {
        return Ok(true);
    }
    let suggestion = format!(
        "remove the cause and run the command again; a reboot is safe if none of these runs. To end the \
         drain: blixard node uncordon {names}"
    );
    fail(format!("not everything can leave {names}:{}", listed(left)), suggestion)
}

/// Prints what has changed. `told` has the last line about each one that moves or waits.
fn report(progress: &Progress, left: &[Departure], told: &mut BTreeMap<String, String>) {
    let names: BTreeSet<&str> = left.iter().map(|it| it.name.as_str()).collect();
    for (name, _) in told.extract_if(.., |name, _| !names.contains(name.as_str())) {
        progress.note(&format!("{name} has left; {} to go", left.len()));
    }
    let active = left.iter().filter(|it| it.progress.is_some() || it.waits);
    for it in active.filter(|it| !it.name.ends_with("(hidden)")) {
        let method = it.method.map(|method| format!(" ({method})")).unwrap_or_default();
        let line = format!("{} {}{method}", it.name, it.plan);
        if told.get(&it.name) != Some(&line) {
            progress.note(&line);
            told.insert(it.name.clone(), line);
        }
    }
    let sum = |of: fn(MoveProgress) -> [u64; 2]| {
        left.iter().filter_map(|it| it.progress).flat_map(of).fold(0, u64::saturating_add)
    };
    progress.bytes(
        sum(|it| [it.disk_bytes, it.memory_bytes]),
        sum(|it| [it.disk_total_bytes, it.memory_total_bytes]),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(name: &str, target: Option<&str>, waits: bool) -> DrainedVm {
        let reason = target.is_none().then(|| "it uses a folder of this host".into());
        DrainedVm {
            vm: Some(name.into()),
            target: target.map(Into::into),
            reason,
            waits,
            ..DrainedVm::default()
        }
    }

    fn judge(vms: Vec<DrainedVm>, unfinished_moves: usize, draining: bool) -> Result<bool, String> {
        let status = DrainStatus { draining, moves_data: true, vms, volumes: Vec::new(), unfinished_moves };
        is_over(&status, &Departure::all(&status.vms, &[]), "n1").map_err(|error| error.to_string())
    }

    #[test]
    fn the_wait_for_a_drain_fails_only_when_all_else_has_left() {
        let stuck = || vm("p/files", None, false);
        assert_eq!(judge(vec![], 0, true), Ok(true));
        assert_eq!(judge(vec![], 1, true), Ok(false), "the source still deletes its copy");
        assert_eq!(judge(vec![stuck(), vm("p/db", Some("n2"), false)], 0, true), Ok(false));
        assert_eq!(judge(vec![stuck(), vm("p/db", None, true)], 0, true), Ok(false));
        let error = judge(vec![stuck()], 0, true).unwrap_err();
        assert!(error.contains("p/files stays: it uses a folder of this host"), "{error}");
        assert!(judge(vec![], 0, false).unwrap_err().contains("uncordon"));
    }
}
