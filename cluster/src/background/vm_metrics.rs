//! Reads the metrics of this host and its VMs at an interval, for `operations/metrics/vm_metrics.rs`.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_agent_api::Phase;
use blixard_agent_api::usage::Scope;
use blixard_api::VmId;
use blixard_util::locks::ignore_poison;
use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use crate::operations::metrics::vm_metrics::Devices;
use crate::operations::{Api, Shared};
use crate::telemetry::settings::MetricsSettings;
use crate::watch;

/// The readers rest until the first scrape, and after this many intervals without one.
const UNUSED_MAX: u32 = 10;
/// Number of VMs that are queried in parallel. The agent waits up to 2 s for one that does not respond.
const ASKED_AT_ONCE: usize = 8;
/// Time after which no further VM is queried.
const ASKING_MAX: Duration = Duration::from_secs(10);
/// How long a reading after a rest waits for the agent's first report.
const REPORT_MAX: Duration = Duration::from_secs(2);

/// Reads the host and its VMs until `stop`.
pub(super) async fn read(api: Shared, settings: watch::Receiver<MetricsSettings>, stop: CancellationToken) {
    let readings = &api.metrics.readings;
    // The kernel counts the usage, so it is read apart from the VMMs, which may hang.
    let usage = repeat(&api, settings.clone(), |_| async {
        let list = Arc::new(api.stats_here(Scope::All).await);
        *ignore_poison(readings.usage.lock()) = Some((Instant::now(), list));
    });
    let devices = repeat(&api, settings, |most| {
        let api = &api;
        async move {
            let devices = Arc::new(read_devices(api, most).await);
            *ignore_poison(readings.devices.lock()) = devices;
        }
    });
    stop.run_until_cancelled(async { tokio::join!(usage, devices) }).await;
}

/// Reads at the interval while somebody scrapes. `read` gets the number of VMs whose devices have metrics.
async fn repeat<F: Future>(
    api: &Api,
    mut settings: watch::Receiver<MetricsSettings>,
    read: impl Fn(usize) -> F,
) {
    let readings = &api.metrics.readings;
    let (mut scrapes, mut unused) = (readings.scrapes.subscribe(), UNUSED_MAX);
    loop {
        let most = usize::try_from(settings.borrow().device_vms).unwrap_or(usize::MAX);
        if unused < UNUSED_MAX {
            read(most).await;
        } else {
            // These counters have no age, and a VMM that hangs may delay the next reading.
            *ignore_poison(readings.devices.lock()) = Arc::default();
            readings.resting.send_modify(|count| *count += 1);
            scrapes.changed().await.ok();
            unused = 0;
            tokio::time::timeout(REPORT_MAX, api.local.changes().wait_for(|host| host.seen.is_some()))
                .await
                .ok();
            read(most).await;
            readings.resting.send_modify(|count| *count -= 1);
        }
        pause(api, &mut settings).await;
        unused = if scrapes.changed().now_or_never().is_some() { 0 } else { unused + 1 };
    }
}

/// Waits until the next reading is due, or until a reload has changed the settings.
async fn pause(api: &Api, settings: &mut watch::Receiver<MetricsSettings>) {
    let interval = Duration::from_millis(settings.borrow().interval_ms);
    tokio::select! {
        biased;
        Ok(()) = settings.changed() => {}
        () = api.consensus.clock().beat(interval) => {}
    }
}

async fn read_devices(api: &Api, most: usize) -> Devices {
    let running: Vec<VmId> = api.local.host().seen.map_or_default(|seen| {
        seen.report.vms.iter().filter(|vm| vm.phase == Phase::Running && !vm.asleep).map(|vm| vm.vm).collect()
    });
    let asked: Vec<VmId> = running.iter().copied().take(most).collect();
    let vms =
        api.ask_agent(move |agent| Ok(each(&asked, |vm| agent.metrics(vm).ok()))).await.unwrap_or_default();
    Devices { left_out: running.len().saturating_sub(vms.len()), vms }
}

/// Calls `ask` for each of `vms` within a limited time, and returns the results in the order of `vms`.
fn each<T: Send>(vms: &[VmId], ask: impl Fn(VmId) -> Option<T> + Sync) -> Vec<(VmId, T)> {
    let (begin, next, answers) = (Instant::now(), AtomicUsize::new(0), Mutex::new(vec![]));
    std::thread::scope(|scope| {
        for _ in 0..ASKED_AT_ONCE.min(vms.len()) {
            scope.spawn(|| {
                while begin.elapsed() < ASKING_MAX {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some(vm) = vms.get(number) else { return };
                    let answer = ask(*vm);
                    let mut answers = ignore_poison(answers.lock());
                    answers.extend(answer.map(|answer| (number, *vm, answer)));
                }
            });
        }
    });
    let mut answers = ignore_poison(answers.into_inner());
    answers.sort_unstable_by_key(|(number, ..)| *number);
    answers.into_iter().map(|(_, vm, answer)| (vm, answer)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vms_that_do_not_respond_do_not_hide_many_others() {
        let vms: Vec<VmId> = (0..100).map(VmId::from_u128).collect();
        let begin = Instant::now();
        let answers = each(&vms, |vm| {
            let silent = vms.iter().position(|other| *other == vm).unwrap() % 10 == 0;
            if silent {
                std::thread::sleep(Duration::from_millis(500));
            }
            (!silent).then_some(())
        });
        assert!(begin.elapsed() < Duration::from_secs(3), "one after the other it takes 5 s");
        assert_eq!(answers.len(), 90);
        assert!(answers.is_sorted());
    }
}
