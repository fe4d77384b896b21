//! The flight recorder: the last events of this process and its VM, which help to find out later why it
//! ended.
//!
//! There is one recorder per process, as there is one VM per process, so that a panic can reach it too. It
//! records only rare events: phases, activations, resets and failures of devices, requests, and exits that
//! end the guest. Its memory grows with the events, up to a limit.

use std::collections::VecDeque;
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::control::Request;
use blixard_vmm_api::migration;
use blixard_vmm_api::stats::{EVENTS_MAX, FlightEvent};

use crate::times::now_us;

/// The subject of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The VM as a whole.
    Vm,
    /// A vCPU.
    Vcpu(u8),
    /// A device, by its place on the bus.
    Device(u8),
    /// A request on the control socket.
    Control,
}

impl Subject {
    /// The device at place `index`.
    pub fn device(index: usize) -> Self {
        Self::Device(u8::try_from(index).unwrap_or(u8::MAX))
    }
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    at_us: u64,
    subject: Subject,
    event: &'static str,
}

/// A ring of events.
#[derive(Debug, Default)]
pub struct Recorder {
    entries: VecDeque<Entry>,
}

impl Recorder {
    /// No events.
    pub const fn new() -> Self {
        Self { entries: VecDeque::new() }
    }

    fn note(&mut self, at_us: u64, subject: Subject, event: &'static str) {
        if self.entries.len() == EVENTS_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back(Entry { at_us, subject, event });
    }

    /// The events that are still in the ring, oldest first. `name` returns the names of devices.
    pub fn events(&self, name: &dyn Fn(u8) -> Option<String>) -> Vec<FlightEvent> {
        self.entries
            .iter()
            .map(|entry| FlightEvent {
                at_us: entry.at_us,
                what: match entry.subject {
                    Subject::Vm => "vm".to_owned(),
                    Subject::Vcpu(index) => format!("vcpu{index}"),
                    Subject::Device(index) => name(index).unwrap_or_else(|| format!("device{index}")),
                    Subject::Control => "control".to_owned(),
                },
                event: entry.event.to_owned(),
            })
            .collect()
    }
}

static RECORDER: Mutex<Recorder> = Mutex::new(Recorder::new());

/// Records an event with the current time.
pub fn note(subject: Subject, event: &'static str) {
    ignore_poison(RECORDER.lock()).note(now_us(), subject, event);
}

/// Records a request.
pub fn note_request(request: &Request) {
    let event = match request {
        Request::Pause => "pause",
        Request::Resume => "resume",
        Request::Proceed => "proceed",
        Request::Stop => "stop",
        Request::Kill => "kill",
        Request::Subscribe => "subscribe",
        Request::Snapshot(_) => "snapshot",
        Request::PreCopy => "pre-copy",
        Request::TakeWritten { .. } => "written pieces",
        Request::TakeChanges { .. } => "changed segments",
        Request::WorkingSet => "working set",
        Request::ResizeDisk { .. } => "resize disk",
        Request::SwapDisk { .. } => "swap disk",
        Request::SetBalloon { .. } => "set balloon",
        Request::StartHinting | Request::StopHinting => "hinting",
        Request::SaveFileSystem { .. } => "save file system",
        Request::OpenStandby { .. } => "open standby",
        Request::Disarm { .. } => "disarm",
        Request::EndStandby => "end standby",
        Request::Migrate(migration::Request::Begin { .. }) => "begin migration",
        Request::Migrate(migration::Request::Finish { .. }) => "finish migration",
        Request::Migrate(migration::Request::Cancel) => "cancel migration",
        // These are frequent and change nothing.
        Request::Status | Request::Stats | Request::Cpu | Request::Metrics { .. } | Request::Migrate(_) => {
            return;
        }
    };
    note(Subject::Control, event);
}

/// All events that are still in the ring; see [`Recorder::events`].
pub fn events(name: &dyn Fn(u8) -> Option<String>) -> Vec<FlightEvent> {
    ignore_poison(RECORDER.lock()).events(name)
}

/// Like [`events`], for a process that panics: returns nothing if another thread holds the lock.
pub fn events_now() -> Vec<FlightEvent> {
    RECORDER.try_lock().map(|recorder| recorder.events(&|_| None)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_events_are_kept_in_order() {
        let mut recorder = Recorder::new();
        let name = |index| (index == 1).then(|| "net.nic0".to_owned());
        assert_eq!(recorder.events(&name), []);
        for at in 0..300 {
            recorder.note(at, Subject::Device(u8::try_from(at % 2).unwrap()), "activated");
        }
        recorder.note(300, Subject::Vcpu(3), "triple fault");
        let events = recorder.events(&name);
        assert_eq!(events.len(), EVENTS_MAX);
        assert!(events.iter().map(|e| e.at_us).eq(301 - EVENTS_MAX as u64..301));
        let texts: Vec<_> =
            events.iter().rev().take(3).map(|e| (e.what.as_str(), e.event.as_str())).collect();
        assert_eq!(texts, [("vcpu3", "triple fault"), ("net.nic0", "activated"), ("device0", "activated")]);
    }

    #[test]
    fn a_full_recorder_fits_in_an_exit_record() {
        let mut recorder = Recorder::new();
        for _ in 0..EVENTS_MAX {
            recorder.note(u64::MAX, Subject::Device(0), "the driver's queues are refused");
        }
        let events = recorder.events(&|_| Some("blk.01234567890123456789".into()));
        assert!(serde_json::to_vec(&events).unwrap().len() < 32 << 10);
    }
}
