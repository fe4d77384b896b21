//! What the daemon of a file system device can reply. A guest may have taken over its virtiofsd.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use blixard_vmm_api::snapshot::MemoryConfig;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::Input;
use crate::memory;
use crate::virtio::device::{Activation, Device, Interrupt, Watch};
use crate::virtio::fs::FileSystem;
use crate::virtio::guest_driver::{DriverQueue, EventLoop};

/// Most replies of one run. All of them fit into the socket.
const REPLIES: usize = 64;

/// A transport without irqfds.
struct Kicks([EventFd; 2]);

impl Interrupt for Kicks {
    fn used(&self, _index: u16) {}

    fn config_changed(&self) {}

    fn needs_reset(&self) {}

    fn kick_fd(&self, index: u16) -> Option<RawFd> {
        Some(self.0[usize::from(index)].as_raw_fd())
    }
}

/// Mostly a valid reply to `GET_FEATURES` (1) or `GET_VRING_BASE` (11).
fn reply(input: &mut Input<'_>) -> Vec<u8> {
    let (request, body) = match input.byte() {
        length @ 0..24 => return input.bytes(length.into()).to_vec(),
        24..40 => (1, input.long()),
        40..100 => (11, input.long()),
        _ => (1, u64::MAX),
    };
    [[request, 5, 8].map(u32::to_le_bytes).as_flattened(), &body.to_le_bytes()].concat()
}

/// A driver activates and resets the device until it fails. It must fail when the replies are used up.
pub(super) fn file_system(data: &[u8]) {
    let mut input = Input::new(data);
    let features = input.long();
    let (socket, mut daemon) = UnixStream::pair().unwrap();
    daemon.set_nonblocking(true).unwrap();
    daemon.write_all(&(0..REPLIES).flat_map(|_| reply(&mut input)).collect::<Vec<_>>()).unwrap();
    let (failed, failures) = mpsc::channel();
    let on_failure = Box::new(move |error| failed.send(error).unwrap());
    let mut device = FileSystem::new("fuzz", socket.into(), Duration::ZERO, on_failure).unwrap();
    let shared = MemoryConfig { fork_ready: true, ..MemoryConfig::default() };
    let (memory, _) = memory::create_as(16, shared).unwrap();
    let kicks = Arc::new(Kicks([(); 2].map(|()| EventFd::new(EFD_NONBLOCK).unwrap())));
    let mut events = EventLoop::new();
    let queue = |base, index| DriverQueue::new(&memory, base, 4, true).device_side(index);
    for _ in 0..REPLIES {
        kicks.0.iter().for_each(|kick| events.add(kick.as_raw_fd(), 0, u64::MAX).unwrap());
        let queues = vec![queue(0x1000, 0), queue(0x2000, 1)];
        let activation = Activation { memory: memory.clone(), features, queues, interrupt: kicks.clone() };
        device.activate(activation, &mut events);
        device.deactivate(&mut events);
        if failures.try_recv().is_ok() {
            return;
        }
        assert_eq!(events.watched(), 0, "a device that was reset watches something");
        while daemon.read(&mut [0; 4096]).is_ok_and(|length| length > 0) {}
    }
    panic!("the device goes on without replies");
}
