//! Which secrets the guests of this host have got from `background/secret_delivery.rs`. This is known only in
//! memory, so a node that restarts sends everything again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::secret::SecretUse;
use blixard_util::locks::ignore_poison;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::mask::SentValues;
use crate::operations::Api;
use crate::state::VmRecord;
use crate::state::secret::SecretRecord;

/// First and longest pause before a guest that did not get its secrets is tried again.
pub(crate) const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(15));
/// How long the question whether a guest has its secrets waits for that.
pub(in crate::operations) const QUESTION_TIME: Duration = Duration::from_millis(500);

/// A start of a VM, and the revisions of the values of its secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) start: (u64, u64),
    pub(crate) values: Vec<u64>,
}

/// What a guest should have.
pub(crate) struct Wanted {
    pub(crate) vm: VmId,
    pub(crate) version: Version,
    pub(crate) secrets: Vec<(SecretUse, Arc<SecretRecord>)>,
}

/// The last attempt to give a guest its secrets.
#[derive(Debug)]
struct Attempt {
    version: Version,
    /// The indexes of the variables of which the workload has older values, or why the attempt failed.
    result: Result<Vec<u8>, String>,
    /// Whether this or an earlier attempt has succeeded in this start, so that the workload no longer waits.
    is_supplied: bool,
    ended: Instant,
    /// Pause after a failure.
    pause: Duration,
}

/// What the guests of this host have got.
#[derive(Debug, Default)]
pub struct Deliveries {
    attempts: Mutex<BTreeMap<VmId, Attempt>>,
    /// Notified after each attempt.
    noted: Notify,
    /// The values that the guests may print.
    pub(crate) sent: SentValues,
}

impl Deliveries {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<VmId, Attempt>> {
        ignore_poison(self.attempts.lock())
    }

    /// Whether the guest of a VM has got secrets in its newest start.
    fn is_supplied(&self, vm: &VmRecord) -> bool {
        self.lock().get(&vm.id).is_some_and(|last| last.is_supplied && last.version.start == start(vm))
    }

    /// Why the newest start of a VM did not get its secrets.
    pub fn problem(&self, vm: &VmRecord) -> Option<String> {
        let attempts = self.lock();
        let attempt = attempts.get(&vm.id).filter(|attempt| attempt.version.start == start(vm))?;
        attempt
            .result
            .as_ref()
            .err()
            .map(|reason| format!("has not confirmed the present values of its secrets: {reason}"))
    }

    /// Whether the workload of a VM has the present value of a secret, in all its files and variables.
    pub fn has(&self, vm: &VmRecord, secret: &SecretRecord) -> bool {
        let attempts = self.lock();
        let Some(Attempt { version, result: Ok(outdated), .. }) = attempts.get(&vm.id) else { return false };
        let uses = (0..=u8::MAX).zip(vm.secrets().iter().zip(&version.values));
        let mut own = uses.filter(|(_, (used, _))| used.name == secret.name);
        version.start == start(vm)
            && own.all(|(index, (_, value))| *value == secret.revision && !outdated.contains(&index))
    }

    /// Forgets guests that have ended. Returns those that are due, the ones that have not failed first.
    pub(crate) fn due(&self, mut wanted: Vec<Wanted>) -> Vec<Wanted> {
        let mut attempts = self.lock();
        attempts.retain(|vm, _| wanted.binary_search_by_key(vm, |wanted| wanted.vm).is_ok());
        wanted.retain(|wanted| match attempts.get(&wanted.vm) {
            Some(last) if last.version == wanted.version => {
                last.result.is_err() && last.ended.elapsed() >= last.pause
            }
            _ => true,
        });
        wanted.sort_by_key(|wanted| attempts.get(&wanted.vm).is_some_and(|last| last.result.is_err()));
        wanted
    }

    pub(crate) fn note(&self, wanted: Wanted, result: Result<Vec<u8>, String>) {
        let mut attempts = self.lock();
        let failed = attempts.get(&wanted.vm).filter(|last| last.result.is_err());
        if let Err(reason) = &result
            && failed.is_none_or(|last| last.result != result)
        {
            tracing::warn!(vm = %wanted.vm, "cannot give the guest its secrets: {reason}");
        }
        let pause = failed.map_or(PAUSE.0, |last| (last.pause * 2).min(PAUSE.1));
        let earlier = attempts.get(&wanted.vm).filter(|last| last.version.start == wanted.version.start);
        let is_supplied = result.is_ok() || earlier.is_some_and(|last| last.is_supplied);
        let attempt = Attempt { version: wanted.version, result, is_supplied, ended: Instant::now(), pause };
        attempts.insert(wanted.vm, attempt);
        self.noted.notify_waiters();
    }

    pub(crate) fn has_failed(&self, vm: VmId) -> bool {
        self.lock().get(&vm).is_some_and(|attempt| attempt.result.is_err())
    }

    pub(crate) fn has_failures(&self) -> bool {
        self.lock().values().any(|attempt| attempt.result.is_err())
    }
}

/// Identifies the newest start of a VM.
pub(crate) fn start(vm: &VmRecord) -> (u64, u64) {
    (vm.epoch, vm.start)
}

impl Api {
    /// Whether the guest of a VM has its secrets, or gets them within [`QUESTION_TIME`]. Only the node of the
    /// VM knows that.
    pub(in crate::operations) async fn gets_secrets(&self, vm: &VmRecord) -> bool {
        let Some(node) = self.elsewhere(vm) else { return self.gets_secrets_here(vm.id).await };
        let path = format!("/v1/secret-deliveries/{}", vm.id);
        self.ask_others::<bool>(Some(node), &path).await.0.contains(&true)
    }

    pub(crate) async fn gets_secrets_here(&self, id: VmId) -> bool {
        let supplied = async {
            loop {
                // Created before the look, so that it sees an attempt that ends in between.
                let noted = self.secrets.noted.notified();
                let vm = self.consensus.replica().state().vm(id).cloned();
                // A guest from before a restore has got its secrets from the newer state.
                let has_newer =
                    |vm: &VmRecord| self.consensus.replica().state().withheld_secrets(vm).count() > 0;
                if vm.is_some_and(|vm| self.secrets.is_supplied(&vm) || has_newer(&vm)) {
                    return;
                }
                noted.await;
            }
        };
        tokio::time::timeout(QUESTION_TIME, supplied).await.is_ok()
    }
}
