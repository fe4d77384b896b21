//! The channel of a standby, with the tracker of the real VMM.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, MutexGuard};
use std::thread;
use std::time::Duration;

use blixard_vmm_api::config::DiskConfig;
use blixard_vmm_api::control;
use blixard_vmm_api::standby::{ENDING_MS_MAX, Message, Request, Tracker, Tracking};
use nix::sys::socket::{self, MsgFlags, Shutdown};
use nix::time::{ClockId, clock_gettime};

use super::Vm;

/// Locked during each write to a disk, so none is ever in flight.
#[derive(Default)]
pub struct Standby {
    tracker: Option<Tracker>,
    channel: Option<Arc<File>>,
    has_ended: bool,
}

fn now_us() -> u64 {
    Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).unwrap()).as_micros().try_into().unwrap()
}

impl Standby {
    pub fn tracking(&self) -> Option<Tracking> {
        self.tracker.as_ref().map(Tracker::tracking)
    }

    fn send(&self, message: Option<Message>) {
        if let Some((channel, message)) = self.channel.as_ref().zip(message) {
            // The node may be gone.
            let _ = socket::send(
                channel.as_raw_fd(),
                &serde_json::to_vec(&message).unwrap(),
                MsgFlags::MSG_NOSIGNAL,
            );
        }
    }

    fn advance(&mut self) {
        let Some(tracker) = &mut self.tracker else { return };
        let (reply, is_written) = (tracker.advance(true, now_us()), tracker.take_announcement());
        self.send(is_written.then_some(Message::Written));
        self.send(reply);
    }

    fn close(&mut self) {
        if let Some(channel) = self.channel.take() {
            let _ = socket::shutdown(channel.as_raw_fd(), Shutdown::Both);
        }
        self.tracker.iter_mut().for_each(Tracker::disconnect);
    }
}

impl Vm {
    fn writable(&self) -> impl Iterator<Item = &DiskConfig> {
        self.config.disks.iter().filter(|disk| !disk.read_only)
    }

    fn sizes(&self) -> Vec<u64> {
        self.writable().map(|disk| self.file(&disk.backing).metadata().unwrap().len()).collect()
    }

    pub(super) fn track(&self, tracking: Option<Tracking>) {
        let tracker = &mut self.standby.lock().unwrap().tracker;
        *tracker = tracker.take().or_else(|| Some(Tracker::new(tracking?, self.sizes())));
    }

    /// As after a flush that has failed.
    pub(super) fn lose_writes(&self) {
        self.standby.lock().unwrap().tracker.iter_mut().for_each(Tracker::lose);
    }

    /// Waits until a write may begin.
    pub(super) fn admit(&self) -> MutexGuard<'_, Standby> {
        loop {
            let mut standby = self.standby.lock().unwrap();
            standby.advance();
            if !standby.has_ended && standby.tracker.as_ref().is_none_or(|it| it.may_write(now_us())) {
                return standby;
            }
            drop(standby);
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Writes to a disk, and records that.
    pub(super) fn write(&self, disk: &DiskConfig, bytes: &[u8], offset: u64) -> io::Result<()> {
        let (mut standby, length) = (self.admit(), bytes.len() as u64);
        let mut disks = self.written.lock().unwrap();
        let written = self.file(&disk.backing).write_all_at(bytes, offset);
        disks.entry(disk.id.clone()).or_default().add(offset, length);
        let index = self.writable().position(|it| it.id == disk.id);
        if let Some((tracker, index)) = standby.tracker.as_mut().zip(index) {
            tracker.wrote(index.try_into().unwrap(), offset, length, now_us());
        }
        standby.advance();
        written
    }

    /// Carries out a request of the agent if it is about the standby. The guest may wait for that with other
    /// locks held.
    pub(super) fn ask_standby(&'static self, request: &control::Request, passed: &mut Vec<File>) -> bool {
        if let control::Request::OpenStandby { period } = *request {
            self.track(Some(Tracking { period, has_cut: false, armed: None, is_lost: false }));
        }
        let mut standby = self.standby.lock().unwrap();
        match (request, &mut standby.tracker) {
            (control::Request::OpenStandby { .. }, _) => {
                standby.close();
                let channel = Arc::clone(standby.channel.insert(Arc::new(passed.remove(0))));
                thread::spawn(move || self.serve_channel(&channel));
            }
            (control::Request::Disarm { claim }, Some(tracker)) => {
                tracker.ask(Request::Disarm(*claim), now_us());
            }
            (control::Request::EndStandby, _) => {
                standby.close();
                standby.tracker = None;
            }
            (control::Request::ResizeDisk { .. }, Some(tracker)) => {
                (0..).zip(self.sizes()).for_each(|(index, size)| tracker.resized(index, size, now_us()));
                standby.advance();
            }
            (control::Request::Disarm { .. } | control::Request::ResizeDisk { .. }, None) => {}
            _ => return false,
        }
        thread::spawn(move || self.send_status());
        true
    }

    fn serve_channel(&'static self, channel: &Arc<File>) {
        loop {
            let mut text = [0; 256];
            let length = socket::recv(channel.as_raw_fd(), &mut text, MsgFlags::empty()).unwrap_or(0);
            let mut standby = self.standby.lock().unwrap();
            if !standby.channel.as_ref().is_some_and(|newest| Arc::ptr_eq(newest, channel)) {
                return;
            }
            let Ok(request) = serde_json::from_slice(&text[..length]) else { return standby.close() };
            let before = standby.tracking();
            let reply = standby.tracker.as_mut().unwrap().ask(request, now_us());
            standby.send(reply);
            standby.advance();
            if standby.tracking() != before {
                thread::spawn(move || self.send_status());
            }
        }
    }

    /// Waits for a last cut, and returns the tracking for the exit record.
    pub(super) fn finish_standby(&self) -> Option<Tracking> {
        let deadline_us = now_us() + ENDING_MS_MAX * 1000;
        loop {
            let mut standby = self.standby.lock().unwrap();
            let is_first = !std::mem::replace(&mut standby.has_ended, true);
            let tracker = standby.tracker.as_ref()?;
            if !tracker.needs_cut() || standby.channel.is_none() || now_us() > deadline_us {
                return Some(tracker.last());
            }
            standby.send(is_first.then_some(Message::Ending));
            drop(standby);
            thread::sleep(Duration::from_millis(1));
        }
    }
}
