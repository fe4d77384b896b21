//! The back end's side of the vhost-user connection. One thread answers the VMM, and another serves the
//! guest, so a slow disk does not look like a hung daemon.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use blixard_util::locks::ignore_poison;
use vhost::vhost_user::message::{
    VhostTransferStateDirection, VhostTransferStatePhase, VhostUserProtocolFeatures,
};
use vhost::vhost_user::{Error as ConnectionError, Listener};
use vhost_user_backend::bitmap::BitmapMmapRegion;
use vhost_user_backend::{Error, VhostUserBackend, VhostUserDaemon, VringMutex, VringT};
use virtiofsd::filesystem::SerializableFileSystem;
use virtiofsd::server::Server;
use vm_memory::GuestMemoryMmap;
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::queues::{Memory, Queues};
use crate::view::View;

/// Indirect descriptors, event indexes, the protocol's own features, and version 1 of virtio.
const FEATURES: u64 = 1 << 28 | 1 << 29 | 1 << 30 | 1 << 32;
const QUEUE_SIZE_MAX: usize = 32_768;
/// After so many rounds of requests, other events get their turn.
const ROUNDS_MAX: usize = 16;
/// Events. The library uses the number after those of the queues.
const URGENT: u16 = 0;
const REQUESTS: u16 = 1;
const PEERS: u16 = 3;
const AGAIN: u16 = 4;

struct Device {
    queues: Mutex<Queues>,
    server: Arc<Server<&'static View>>,
    /// Signals requests that have arrived without a kick.
    again: EventFd,
    /// The thread that writes or reads the saved state.
    transfer: Mutex<Option<JoinHandle<io::Result<()>>>>,
}

/// Serves the first connection, and returns when it is closed.
pub fn serve(view: &'static View, listener: UnixListener) -> io::Result<()> {
    let failed = |error: Error| io::Error::other(error.to_string());
    let (memory, server) = (Memory::new(GuestMemoryMmap::new()), Arc::new(Server::new(view)));
    let queues = Queues {
        view,
        server: server.clone(),
        memory: memory.clone(),
        parked: BTreeMap::new(),
        last_ticket: 0,
    };
    let again = EventFd::new(EFD_NONBLOCK)?;
    let events = [(view.peers().events().as_raw_fd(), PEERS), (again.as_raw_fd(), AGAIN)];
    let device = Device { queues: Mutex::new(queues), server, again, transfer: Mutex::new(None) };
    let mut daemon = VhostUserDaemon::new("control".into(), Arc::new(device), memory).map_err(failed)?;
    for thread in daemon.get_epoll_handlers() {
        events
            .iter()
            .try_for_each(|(fd, event)| thread.register_listener(*fd, EventSet::IN, (*event).into()))?;
    }
    daemon.start(&mut Listener::from(listener)).map_err(failed)?;
    let ended = daemon.wait();
    // Dropping it would wait for the thread for requests, which nothing ends.
    std::mem::forget(daemon);
    match ended {
        Err(Error::HandleRequest(ConnectionError::Disconnected | ConnectionError::PartialMessage)) => Ok(()),
        ended => ended.map_err(failed),
    }
}

impl Device {
    fn handle(&self, event: u16, rings: &[VringMutex<Memory>]) -> io::Result<()> {
        let [urgent, requests] = rings else { return Err(io::ErrorKind::InvalidInput.into()) };
        let mut queues = ignore_poison(self.queues.lock());
        let mut has_more = false;
        match event {
            URGENT => while queues.serve_urgent(&mut urgent.get_mut())? {},
            PEERS => queues.view.peers().wake(&queues.view.files),
            REQUESTS | AGAIN => {
                if event == AGAIN {
                    self.again.read()?;
                }
                for _ in 0..ROUNDS_MAX {
                    has_more = queues.serve_requests(&mut requests.get_mut())?;
                    if !has_more {
                        break;
                    }
                }
            }
            _ => {}
        }
        queues.answer_parked(&mut requests.get_mut())?;
        if has_more { self.again.write(1) } else { Ok(()) }
    }
}

impl VhostUserBackend for Device {
    type Bitmap = BitmapMmapRegion;
    type Vring = VringMutex<Memory>;

    fn num_queues(&self) -> usize {
        [URGENT, REQUESTS].len()
    }

    fn max_queue_size(&self) -> usize {
        QUEUE_SIZE_MAX
    }

    fn features(&self) -> u64 {
        FEATURES
    }

    fn protocol_features(&self) -> VhostUserProtocolFeatures {
        VhostUserProtocolFeatures::MQ
            | VhostUserProtocolFeatures::REPLY_ACK
            | VhostUserProtocolFeatures::DEVICE_STATE
    }

    /// The queues know it.
    fn set_event_idx(&self, _: bool) {}

    /// The library replaces the content of the memory that [`Queues`] has.
    fn update_memory(&self, _: Memory) -> io::Result<()> {
        Ok(())
    }

    /// After a reset of the device, the guest uses the memory of these requests for something else.
    fn stop_vring(&self, index: u32) -> io::Result<()> {
        if index == u32::from(REQUESTS) {
            ignore_poison(self.queues.lock()).parked.clear();
        }
        Ok(())
    }

    fn handle_event(&self, event: u16, _: EventSet, rings: &[Self::Vring], _: usize) -> io::Result<()> {
        // The library would end only this thread, and the guest would wait for ever.
        self.handle(event, rings).inspect_err(|error| {
            let _ = writeln!(io::stderr(), "cannot serve a request of the guest: {error}");
            std::process::exit(1);
        })
    }

    /// The front end reads or writes its end of `file` only after the reply.
    fn set_device_state_fd(
        &self,
        direction: VhostTransferStateDirection,
        _: VhostTransferStatePhase,
        file: File,
    ) -> io::Result<Option<File>> {
        let server = self.server.clone();
        let transfer = thread::Builder::new().spawn(move || match direction {
            VhostTransferStateDirection::SAVE => {
                server.prepare_serialization(Arc::default());
                server.serialize(file, None)
            }
            VhostTransferStateDirection::LOAD => server.deserialize_and_apply(file).map(drop),
        })?;
        *ignore_poison(self.transfer.lock()) = Some(transfer);
        Ok(None)
    }

    fn check_device_state(&self) -> io::Result<()> {
        let transfer = ignore_poison(self.transfer.lock()).take();
        transfer.and_then(|it| it.join().ok()).unwrap_or_else(|| Err(io::ErrorKind::InvalidInput.into()))
    }
}
