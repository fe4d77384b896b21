//! The leader records when problems begin and end, and tells each notifier what it has not got yet.
//!
//! A message is logged after it was sent. So a leader that fails in between causes a repetition, not a loss.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::tasks::{Pace, keep_running};
use super::{LOOK_AGAIN, lead};
use crate::notify::message;
use crate::operations::{Api, Shared};
use crate::state::Resource;
use crate::state::notify::{NotifyCommand, Watch};

/// Least time between two searches for problems, each of which reads all jobs and backups.
const LOOK_MS: u64 = 1000;
/// Time for further notices to join the first one. A lost host causes many at once.
const GATHER: Duration = Duration::from_secs(1);
/// A notifier gets this many messages in a row, and then one in each period. Notices wait, and none is lost.
const BURST: u32 = 10;
const PERIOD: Duration = Duration::from_secs(60);

/// Records the beginnings and ends of problems while this node leads, until `stop`.
pub async fn watch(api: Shared, stop: CancellationToken) {
    let (mut watch, mut next_ms, clock) = (Watch::default(), 0, api.consensus.clock());
    let work = || {
        let steady_ms = clock.monotonic_us() / 1000;
        if steady_ms < next_ms {
            return Vec::new();
        }
        next_ms = steady_ms + LOOK_MS;
        Vec::from_iter(watch.look(&api.consensus.replica().state(), steady_ms, clock.now_ms()))
    };
    lead(&api.consensus, work, &stop).await;
}

/// Has one task for each notifier while this node leads, so that a slow one delays no other.
pub async fn send(api: Shared, stop: CancellationToken) {
    let wanted = |_: &_| {
        let (leads, state) = (api.consensus.leads(), api.consensus.replica().state());
        let names = state.notifiers().filter(|_| leads).map(|record| record.notifier.name.clone());
        // New settings are tried at once.
        names.map(|name| ((state.version(&Resource::Notifier(name.clone())), name), ())).collect()
    };
    let start = |(_, name): &(u64, String), ()| serve(Arc::clone(&api), name.clone());
    keep_running(&api.consensus, Pace { pause: LOOK_AGAIN, again: Some(LOOK_AGAIN) }, wanted, start, &stop)
        .await;
}

/// Limits the rate of messages. It has the time at which all earlier ones are paid for.
struct Allowance(Instant);

impl Allowance {
    async fn wait(&self) {
        if let Some(free) = self.0.checked_sub(PERIOD * (BURST - 1)) {
            sleep_until(free).await;
        }
    }

    fn spend(&mut self) {
        self.0 = self.0.max(Instant::now()) + PERIOD;
    }
}

async fn serve(api: Shared, name: String) {
    let (mut allowance, mut pause) = (Allowance(Instant::now()), GATHER);
    let has_news = || {
        let state = api.consensus.replica().state();
        state.notifier(&name).is_ok_and(|record| state.notice_count(record) > 0)
    };
    loop {
        if !has_news() {
            api.consensus.clock().beat(LOOK_AGAIN).await;
            continue;
        }
        allowance.wait().await;
        sleep(pause).await;
        // A leader that is cut off would repeat what the new one sends.
        if api.catch_up().await.is_err() {
            continue;
        }
        if tell(&api, &name).await {
            allowance.spend();
            pause = GATHER;
        } else {
            pause = (pause * 2).min(PERIOD);
        }
    }
}

/// Returns whether the notifier has got its notices.
async fn tell(api: &Api, name: &str) -> bool {
    let (message, revision, has_failed) = {
        let state = api.consensus.replica().state();
        let Ok(record) = state.notifier(name) else { return false };
        let (notices, revision) = state.notices(record);
        (message::compose(&state, notices), revision, record.failure.is_some())
    };
    if message.notices.is_empty() {
        return true;
    }
    if let Err(reason) = api.notify(name, &message).await {
        if !has_failed {
            tracing::warn!(notifier = name, reason, "a notifier has not got its message; trying again");
            api.propose(None, NotifyCommand::Failed(name.to_owned(), reason).into()).await.ok();
        }
        return false;
    }
    while api.propose(None, NotifyCommand::Told(name.to_owned(), revision).into()).await.is_err() {
        sleep(LOOK_AGAIN).await;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn after_a_burst_one_message_passes_in_each_period() {
        let start = Instant::now();
        let mut allowance = Allowance(start);
        for sent in 1..BURST * 2 {
            allowance.wait().await;
            allowance.spend();
            assert_eq!(start.elapsed(), PERIOD * sent.saturating_sub(BURST));
        }
    }
}
