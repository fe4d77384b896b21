//! What the guest's init has reported, and the messages that it gets.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::{Identity, LinkRecord, WorkloadExit};
use blixard_vmm_api::health::Health;
use blixard_vmm_api::shortage::{Killed, Shortage};

use super::patience::Patience;
use crate::snapshot::codec::{Invalid, Reader, Writer};
use crate::times::{self, Moment, Times};
use crate::virtio::rng;
use crate::virtio::vsock::link::LinkSender;

/// What the guest's init reported over the guest link.
#[derive(Debug, Default)]
pub struct GuestReports {
    pub(super) ready: bool,
    /// The guest was ready when the snapshot was taken, and has not yet taken on its new identity.
    pub(super) must_refresh: bool,
    /// The guest is a copy, ready or not, and has not yet taken on its new identity.
    pub(super) lacks_identity: bool,
    pub(super) workload: Option<WorkloadExit>,
    pub(super) problem: Option<String>,
    pub(super) health: Option<Health>,
    pub(super) shortage: Shortage,
    /// The guest was restored from a template.
    is_warm: bool,
    /// Until it has asked for its assignment: when it must have done so.
    asks_by: Option<Patience>,
    /// Something was reported since [`Guest::take_changed`] was called.
    changed: bool,
}

/// The latest reports of init. The vsock device writes them and the control socket reads them, both in the
/// I/O thread.
#[derive(Clone, Default)]
pub struct Guest(Arc<Mutex<GuestReports>>);

impl Guest {
    pub(super) fn with<R>(&self, act: impl FnOnce(&mut GuestReports) -> R) -> R {
        let mut reports = ignore_poison(self.0.lock());
        act(&mut reports)
    }

    /// Whether init has reported something new since the last call.
    pub(super) fn take_changed(&self) -> bool {
        self.with(|reports| std::mem::take(&mut reports.changed))
    }

    /// Handles a record of the guest link. A workload ends once, and init gives up once. If a guest reports
    /// either again, it is ignored, because each change goes as far as the cluster's log.
    pub fn on_record(&self, record: LinkRecord, times: &Times) {
        self.with(|reports| {
            reports.lacks_identity &= record != LinkRecord::Refreshed;
            let is_new = match record {
                LinkRecord::Started => times.note(Moment::InitStart),
                // Stale: until it is refreshed, the guest still uses its parent's name and addresses.
                LinkRecord::Ready if reports.must_refresh => false,
                LinkRecord::Booted if reports.is_warm => false,
                LinkRecord::Waiting => {
                    reports.asks_by = None;
                    false
                }
                LinkRecord::Refreshed if !std::mem::take(&mut reports.must_refresh) => false,
                LinkRecord::Ready | LinkRecord::Refreshed | LinkRecord::Booted => {
                    times.note(Moment::GuestReady);
                    !std::mem::replace(&mut reports.ready, true)
                }
                LinkRecord::WorkloadExited(exit) => first(&mut reports.workload, exit),
                LinkRecord::Problem(text) => first(&mut reports.problem, text),
                LinkRecord::Health(health) => {
                    let is_new = reports.health.as_ref() != Some(&health);
                    reports.health = Some(health);
                    is_new
                }
                LinkRecord::Shortage(mut shortage) => {
                    shortage.killed = shortage.killed.max(reports.shortage.killed);
                    std::mem::replace(&mut reports.shortage, shortage) != reports.shortage
                }
                LinkRecord::AskTime
                | LinkRecord::Mounted
                | LinkRecord::Stop
                | LinkRecord::Restored(_)
                | LinkRecord::Assignment(_)
                | LinkRecord::Time(_) => false,
            };
            reports.changed |= is_new;
        });
    }

    /// Takes over the state of a snapshot: a guest that was `ready` then is ready again once it has taken on
    /// its new identity.
    pub fn restore(&self, ready: bool) {
        self.with(|reports| reports.must_refresh = ready);
    }

    /// Whether a copy of the guest is ready once it has taken on its identity.
    pub fn is_ready_in_copy(&self) -> bool {
        self.with(|reports| reports.ready || reports.must_refresh)
    }

    /// Writes the reports for a VM that continues elsewhere. Its link stays open, so init does not repeat
    /// them.
    pub fn save_reports(&self, to: &mut Writer) {
        self.with(|reports| {
            // The format has a fourth flag, which is unused.
            for flag in [reports.ready, reports.must_refresh, reports.lacks_identity, false] {
                to.bool(flag);
            }
            let records = [
                reports.workload.map(LinkRecord::WorkloadExited),
                reports.problem.clone().map(LinkRecord::Problem),
                reports.health.clone().map(LinkRecord::Health),
                Some(LinkRecord::Shortage(reports.shortage.clone())),
            ];
            to.bytes(&records.iter().flatten().flat_map(LinkRecord::encode).collect::<Vec<u8>>());
        });
    }

    /// Reads what [`Self::save_reports`] wrote.
    ///
    /// # Errors
    /// It is cut off or has an invalid record.
    pub fn restore_reports(&self, from: &mut Reader<'_>) -> Result<(), Invalid> {
        let flags = [from.bool("ready")?, from.bool("ready")?, from.bool("identity")?];
        from.bool("unused")?;
        let mut records = from.bytes("reports", 4 * (LinkRecord::HEADER + LinkRecord::PAYLOAD_MAX))?.to_vec();
        while !records.is_empty() {
            let record =
                LinkRecord::decode(&mut records).map_err(|error| Invalid::Mismatch(error.to_string()))?;
            self.on_record(record.ok_or(Invalid::Short("reports"))?, &Times::default());
        }
        self.with(|it| [it.ready, it.must_refresh, it.lacks_identity] = flags);
        Ok(())
    }

    /// Takes over the readiness from the snapshot of an older VMM. Init repeats the rest on its next link.
    pub fn keep_ready(&self, ready: bool) {
        self.with(|reports| reports.ready = ready);
    }

    /// Whether the guest is from a template and not ready yet.
    pub(super) fn is_starting_warm(&self) -> bool {
        self.with(|reports| reports.is_warm && !reports.ready)
    }

    /// Expects a guest that was restored from a template to ask for its assignment.
    pub fn expect_waiting(&self) {
        self.with(|reports| (reports.is_warm, reports.asks_by) = (true, Some(Patience::new(Instant::now()))));
    }

    /// When the guest must have asked for its assignment, and whether that time is over for good.
    pub(super) fn asks_by(&self) -> (Option<Instant>, bool) {
        self.with(|reports| {
            let Some(patience) = &mut reports.asks_by else { return (None, false) };
            let now = Instant::now();
            if patience.ends_at <= now {
                *patience = patience.renewed(now, times::processor_time()).unwrap_or(*patience);
            }
            (Some(patience.ends_at), patience.ends_at <= now)
        })
    }

    /// Whether the guest is from a template and has not asked for its assignment, so that none was sent.
    pub fn is_unassigned(&self) -> bool {
        self.with(|reports| reports.asks_by.is_some())
    }

    /// Whether the workload ended for lack of memory.
    pub fn is_out_of_memory(&self) -> bool {
        self.with(|reports| reports.shortage.killed == Killed::Workload)
    }

    /// How the workload ended, and the problem that init reported.
    pub fn outcome(&self) -> (Option<WorkloadExit>, Option<String>) {
        self.with(|reports| (reports.workload, reports.problem.clone()))
    }
}

/// Keeps the first value. Returns true if this is the first one.
fn first<T>(kept: &mut Option<T>, value: T) -> bool {
    let is_first = kept.is_none();
    kept.get_or_insert(value);
    is_first
}

/// Sends messages to the guest's init.
pub struct GuestNotifier {
    sender: LinkSender,
    identity: Identity,
}

impl GuestNotifier {
    /// A notifier that sends over the guest link. `identity` is that of the VM, without a seed.
    pub fn new(sender: LinkSender, identity: Identity) -> Self {
        Self { sender, identity }
    }

    /// Asks the guest to stop.
    pub fn request_stop(&self) {
        self.sender.send(LinkRecord::Stop);
    }

    /// Tells the guest with the next time that its clock has stood still.
    pub fn slept(&self) {
        self.sender.note_sleep();
    }

    /// Tells the guest that it was restored, with its new identity and new random bytes.
    pub fn restored(&self) {
        let mut seed = [0; 32];
        // If there are no random bytes, the guest still has its new generation id.
        let _ = rng::random(&mut seed);
        self.sender.send(LinkRecord::Restored(Identity { seed, ..self.identity.clone() }));
    }
}

#[cfg(test)]
mod tests {
    use blixard_vmm_api::health::{Health, HealthState};

    use super::*;

    #[test]
    fn repeated_reports_of_a_guest_are_not_changes() {
        let (guest, times) = (Guest::default(), Times::default());
        let is_new = |record| {
            guest.on_record(record, &times);
            guest.take_changed()
        };
        let health = |state| LinkRecord::Health(Health { state, output: String::new() });
        assert!(is_new(LinkRecord::Started) && !is_new(LinkRecord::Started));
        assert!(is_new(LinkRecord::Ready) && !is_new(LinkRecord::Ready));
        assert!(is_new(health(HealthState::Healthy)) && !is_new(health(HealthState::Healthy)));
        assert!(is_new(health(HealthState::Unhealthy)));
        assert!(is_new(LinkRecord::WorkloadExited(WorkloadExit::Code(1))));
        assert!(!is_new(LinkRecord::WorkloadExited(WorkloadExit::Code(2))));
        assert!(is_new(LinkRecord::Problem("a".into())) && !is_new(LinkRecord::Problem("b".into())));
        assert!(!is_new(LinkRecord::Stop) && !is_new(LinkRecord::Refreshed));
        assert_eq!(guest.outcome(), (Some(WorkloadExit::Code(1)), Some("a".into())));
    }

    #[test]
    fn a_booted_guest_is_ready_as_a_template_and_not_as_a_vm() {
        let (template, vm, times) = (Guest::default(), Guest::default(), Times::default());
        vm.expect_waiting();
        assert!(vm.is_unassigned());
        for guest in [&template, &vm] {
            guest.on_record(LinkRecord::Booted, &times);
            guest.on_record(LinkRecord::Refreshed, &times);
        }
        assert_eq!([&template, &vm].map(|guest| guest.with(|reports| reports.ready)), [true, false]);
        assert!(vm.is_unassigned());
        vm.on_record(LinkRecord::Waiting, &times);
        assert!(!vm.is_unassigned());
    }

    #[test]
    fn a_restored_guest_is_ready_once_it_has_its_new_identity() {
        let (guest, times) = (Guest::default(), Times::default());
        let ready = || guest.with(|reports| reports.ready);
        guest.restore(true);
        guest.on_record(LinkRecord::Ready, &times);
        assert!(!ready(), "its report is from before the restore");
        guest.on_record(LinkRecord::Refreshed, &times);
        assert!(ready());
        // A guest that was copied while it booted reports ready when it has booted.
        let guest = Guest::default();
        guest.restore(false);
        guest.on_record(LinkRecord::Refreshed, &times);
        assert!(!guest.with(|reports| reports.ready));
        guest.on_record(LinkRecord::Ready, &times);
        assert!(guest.with(|reports| reports.ready));
    }
}
