//! Serves the queues of a vsock device: opens streams, and passes packets between them and the guest.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_vmm_api::guest::{LINK_PORT, MASK_PORT, OUTPUT_PORT, RESERVED_PORTS_END};

use super::clients::{CLIENT_EVENTS, Clients};
use super::connections::{self, Connections};
use super::link::LinkEnd;
use super::output::OutputEnd;
use super::packet::{HEADER_LENGTH, HOST_CID, Header, Operation, TYPE_STREAM};
use super::stream::{Ports, Stream};
use super::{Host, VsockFailure};
use crate::snapshot::codec::Writer;
use crate::virtio::chain::{Chain, Reader};
use crate::virtio::device::{GuestMemory, Interrupt, Watch};
use crate::virtio::iovec::IoVecs;
use crate::virtio::queue::Queue;
use crate::virtio::queue_error::QueueError;

/// Most streams and clients that have not sent their first line yet, together.
const STREAMS_MAX: usize = 1024;
/// Mask streams that may exist beyond that limit.
const MASK_STREAMS_MAX: usize = 16;
/// Most resets that wait for the guest to take them. Beyond that, the guest's packets have to wait.
const RESETS_MAX: usize = 128;
const PACKETS_PER_TURN: usize = 128;
const CLIENTS_PER_TURN: usize = 16;
/// The host ports of streams that clients open begin here.
const PORT_FIRST: u32 = 1 << 30;
const PORT_END: u32 = 1 << 31;
/// An event of the event queue (virtio 1.3 section 5.10.6.7).
const EVENT_TRANSPORT_RESET: u32 = 0;
/// How long a restored guest may take to close its old streams. Linux takes microseconds.
const CLOSING_TIME: Duration = Duration::from_secs(1);
/// First id of a client or stream. Smaller numbers are the tokens of other events of the device.
const CLIENT_FIRST: u64 = 16;

/// The queues and streams of a device whose driver is ready.
pub(super) struct Active {
    memory: Arc<GuestMemory>,
    pub interrupt: Arc<dyn Interrupt>,
    to_guest: Queue,
    pub from_guest: Queue,
    /// The event queue, until the guest has closed the streams that it had before it was restored.
    events: Option<Queue>,
    /// When the guest was told to close them.
    told_to_close: Option<Instant>,
    /// A chain that was taken for a packet but not used.
    empty: Option<Chain>,
    buffers: IoVecs,
    pub clients: Clients,
    pub streams: BTreeMap<u64, Stream>,
    by_ports: BTreeMap<Ports, u64>,
    /// Streams with something for the guest.
    ready: VecDeque<u64>,
    resets: VecDeque<Header>,
    link: Option<u64>,
    next_id: u64,
    next_port: u32,
    guest_cid: u64,
}

impl Active {
    /// Begins without streams. `queues` are those to the guest and from the guest, and the event queue if the
    /// guest must be notified that its streams are gone.
    pub fn new(
        memory: GuestMemory,
        interrupt: Arc<dyn Interrupt>,
        queues: (Queue, Queue, Option<Queue>),
        guest_cid: u64,
    ) -> Self {
        let (to_guest, from_guest, events) = queues;
        let memory = Arc::new(memory);
        // Programs of a restored guest may still have sockets for its old streams, which began at the first
        // port too. Linux does not answer a request with the ports of such a socket.
        let nanoseconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().subsec_nanos();
        let next_port = PORT_FIRST + if events.is_some() { nanoseconds } else { 0 };
        Self {
            interrupt,
            to_guest,
            from_guest,
            events,
            told_to_close: None,
            empty: None,
            buffers: IoVecs::new(&memory),
            memory,
            clients: Clients::new(),
            streams: BTreeMap::new(),
            by_ports: BTreeMap::new(),
            ready: VecDeque::new(),
            resets: VecDeque::new(),
            link: None,
            next_id: CLIENT_FIRST,
            next_port,
            guest_cid,
        }
    }

    /// Whether the guest's streams are those of this device. After a restore it may still have older ones.
    pub fn knows_all_streams(&self) -> bool {
        self.events.is_none()
    }

    /// Writes the streams for a VM that continues in another process.
    pub fn save_connections(&self, to: &mut Writer) {
        let resets = self.resets.iter().map(|reset| (reset.source_port, reset.destination_port));
        connections::save(self.next_port, self.streams.values(), resets, to);
    }

    /// Takes over the streams of another process.
    pub fn continue_with(&mut self, connections: Connections, host: &mut Host) {
        self.next_port = connections.next_port.clamp(PORT_FIRST, PORT_END - 1);
        let reset = |ports| Header::reset(ports, self.guest_cid);
        self.resets.extend(connections.closed.into_iter().map(reset));
        for mut stream in connections.continued {
            if stream.link_end().is_some() {
                self.link = Some(self.next_id);
            }
            self.add_stream(stream, host);
        }
    }

    /// Closes all streams and ignores the queues until the next reset.
    pub fn stop(&mut self, watch: &mut dyn Watch) {
        self.close_all(watch);
        self.to_guest = Queue::disabled(0);
        self.from_guest = Queue::disabled(1);
    }

    /// Runs a turn. Returns true if work is left for another one.
    pub fn serve(&mut self, host: &mut Host, watch: &mut dyn Watch) -> Result<bool, VsockFailure> {
        if !self.from_guest.is_enabled() {
            return Ok(false);
        }
        self.send_transport_reset()?;
        // Another thread may have added records for the guest.
        if let Some(id) = self.link {
            self.mark_ready(id);
        }
        let more_clients = self.accept(host, watch);
        // Send first: packets of the guest wait while there are too many resets for it.
        let mut more_to_guest = self.send_all(host, watch)?;
        let more_from_guest = self.receive_all(host, watch)?;
        more_to_guest |= self.send_all(host, watch)?;
        for queue in [&mut self.to_guest, &mut self.from_guest] {
            if queue.publish()? {
                self.interrupt.used(queue.index());
            }
        }
        Ok(more_clients || more_to_guest || (more_from_guest && self.resets.len() < RESETS_MAX))
    }

    /// Sends `VIRTIO_VSOCK_EVENT_TRANSPORT_RESET` (section 5.10.6.7) as soon as the driver has room for it.
    /// The driver then closes all its streams, also those that it opens meanwhile on another processor. So it
    /// gets no packets until it has offered the buffer of the event again.
    fn send_transport_reset(&mut self) -> Result<(), VsockFailure> {
        let Some(events) = self.events.as_mut() else { return Ok(()) };
        let mut first = None;
        loop {
            match events.pop()? {
                Some(_) if self.told_to_close.is_some() => {
                    self.events = None;
                    return Ok(());
                }
                // All other buffers are taken too, so that the next one is that of the event again.
                Some(chain) => first = first.or(Some(chain)),
                None if events.enable_kicks()? => {}
                None => break,
            }
        }
        let Some(chain) = first else { return Ok(()) };
        chain.writer(&self.memory).write(&EVENT_TRANSPORT_RESET.to_le_bytes())?;
        events.add_used(chain, 4)?;
        self.told_to_close = Some(Instant::now());
        if events.publish()? {
            self.interrupt.used(events.index());
        }
        Ok(())
    }

    fn guest_closes_streams(&self) -> bool {
        self.events.is_some() && self.told_to_close.is_some()
    }

    /// Our end of the guest link.
    pub fn link_end(&mut self) -> Option<&mut LinkEnd> {
        self.streams.get_mut(&self.link?)?.link_end()
    }

    /// Tells the guest the time if it wants to know it.
    pub fn tell_time(&mut self, slept: bool) {
        if let Some(link) = self.link_end() {
            link.tell_time(slept);
        }
    }

    /// Adds a stream to the ready list if it has something for the guest.
    fn mark_ready(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(&id)
            && !stream.queued
            && stream.wants_to_send()
        {
            stream.queued = true;
            self.ready.push_back(id);
        }
    }

    /// Updates the lists after a stream has changed. Removes the stream if it is over.
    fn update_lists(&mut self, id: u64, watch: &mut dyn Watch) {
        let Some(stream) = self.streams.get(&id) else { return };
        if !stream.is_known_to_guest() {
            let ports = stream.ports();
            if self.by_ports.get(&ports) == Some(&id) {
                self.by_ports.remove(&ports);
            }
        }
        if !stream.is_over() {
            return self.mark_ready(id);
        }
        if let Some(socket) = stream.socket() {
            watch.remove(socket.as_raw_fd());
        }
        self.streams.remove(&id);
        if self.link == Some(id) {
            self.link = None;
        }
    }

    // The host's side.

    fn accept(&mut self, host: &Host, watch: &mut dyn Watch) -> bool {
        for _ in 0..CLIENTS_PER_TURN {
            if self.is_full() {
                return false;
            }
            let id = self.next_id;
            if !self.clients.accept(host.listener.as_fd(), id, watch) {
                return false;
            }
            self.next_id += 1;
            // The first event would also report a line that is already there. Checking now saves that round.
            self.on_line(id, 0, watch);
        }
        true
    }

    fn is_full(&self) -> bool {
        self.streams.len() + self.clients.count() >= STREAMS_MAX
    }

    /// Opens the stream of a client that has sent its line.
    fn on_line(&mut self, id: u64, events: u32, watch: &mut dyn Watch) {
        if let Some((port, socket)) = self.clients.on_line(id, events, watch) {
            match self.free_port() {
                Some(ours) => self.open(id, (ours, port), socket),
                None => watch.remove(socket.as_raw_fd()),
            }
        }
    }

    fn open(&mut self, id: u64, ports: Ports, socket: OwnedFd) {
        self.by_ports.insert(ports, id);
        self.streams.insert(id, Stream::from_host(ports, self.guest_cid, socket));
        self.mark_ready(id);
    }

    fn free_port(&mut self) -> Option<u32> {
        // One attempt more than there can be streams, so one of these ports is free.
        for _ in 0..=STREAMS_MAX {
            let port = self.next_port;
            self.next_port = if port + 1 == PORT_END { PORT_FIRST } else { port + 1 };
            if self.by_ports.range((port, 0)..=(port, u32::MAX)).next().is_none() {
                return Some(port);
            }
        }
        None
    }

    pub fn on_socket(&mut self, id: u64, events: u32, watch: &mut dyn Watch) {
        if self.clients.contains(id) {
            self.on_line(id, events, watch);
        } else if let Some(stream) = self.streams.get_mut(&id) {
            stream.on_socket(events);
            self.update_lists(id, watch);
        }
    }

    pub fn has_deadlines(&self) -> bool {
        self.guest_closes_streams()
            || self.clients.have_deadlines()
            || self.streams.values().any(|s| s.deadline().is_some())
    }

    pub fn on_tick(&mut self, watch: &mut dyn Watch) {
        let now = Instant::now();
        if self.told_to_close.is_some_and(|told| now - told >= CLOSING_TIME) {
            self.events = None;
        }
        self.clients.on_tick(now, watch);
        let late = self.streams.iter_mut().filter(|(_, s)| s.deadline().is_some_and(|d| d <= now));
        let late: Vec<u64> = late.map(|(id, stream)| (stream.on_deadline(), *id).1).collect();
        for id in late {
            self.update_lists(id, watch);
        }
    }

    pub fn close_all(&mut self, watch: &mut dyn Watch) {
        self.clients.close_all(watch);
        for stream in std::mem::take(&mut self.streams).into_values() {
            if let Some(socket) = stream.socket() {
                watch.remove(socket.as_raw_fd());
            }
        }
        self.by_ports.clear();
        self.ready.clear();
        self.resets.clear();
        self.link = None;
    }

    // The guest's side.

    /// Sends packets to the guest. Returns true if there are more and the guest has room for them.
    fn send_all(&mut self, host: &mut Host, watch: &mut dyn Watch) -> Result<bool, VsockFailure> {
        for _ in 0..PACKETS_PER_TURN {
            if self.guest_closes_streams() || (self.resets.is_empty() && self.ready.is_empty()) {
                return Ok(false);
            }
            let Some(chain) = self.take_empty()? else { return Ok(false) };
            let length = self.fill(&chain, host, watch)?;
            if let Some(length) = length {
                host.counts.to_guest += 1;
                host.counts.to_guest_bytes += u64::from(length.saturating_sub(HEADER_LENGTH));
                self.to_guest.add_used(chain, length)?;
            } else {
                self.empty = Some(chain);
            }
        }
        Ok(!self.resets.is_empty() || !self.ready.is_empty())
    }

    fn take_empty(&mut self) -> Result<Option<Chain>, QueueError> {
        if let Some(chain) = self.empty.take() {
            return Ok(Some(chain));
        }
        loop {
            if let Some(chain) = self.to_guest.pop()? {
                return Ok(Some(chain));
            }
            if !self.to_guest.enable_kicks()? {
                return Ok(None);
            }
        }
    }

    fn fill(
        &mut self,
        chain: &Chain,
        host: &mut Host,
        watch: &mut dyn Watch,
    ) -> Result<Option<u32>, VsockFailure> {
        if let Some(reset) = self.resets.pop_front() {
            host.counts.resets += 1;
            chain.writer(&self.memory).write(&reset.to_bytes())?;
            return Ok(Some(HEADER_LENGTH));
        }
        let Some(id) = self.ready.pop_front() else { return Ok(None) };
        let Some(stream) = self.streams.get_mut(&id) else { return Ok(None) };
        stream.queued = false;
        let length = stream.send(chain, &self.memory, &mut self.buffers)?;
        self.update_lists(id, watch);
        Ok(length)
    }

    /// Takes packets of the guest. Returns true if there are more.
    fn receive_all(&mut self, host: &mut Host, watch: &mut dyn Watch) -> Result<bool, VsockFailure> {
        for _ in 0..PACKETS_PER_TURN {
            if self.resets.len() >= RESETS_MAX {
                return Ok(true);
            }
            let Some(chain) = self.from_guest.pop()? else {
                if self.from_guest.enable_kicks()? {
                    continue;
                }
                return Ok(false);
            };
            let memory = Arc::clone(&self.memory);
            self.receive(chain.reader(&memory), host, watch)?;
            self.from_guest.add_used(chain, 0)?;
        }
        Ok(true)
    }

    fn receive(
        &mut self,
        mut reader: Reader<'_>,
        host: &mut Host,
        watch: &mut dyn Watch,
    ) -> Result<(), VsockFailure> {
        let header = Header::read(&mut reader)?;
        host.counts.from_guest += 1;
        let length = if header.operation == Operation::Data { header.length as usize } else { 0 };
        let ours = header.source_cid == host.cid && header.destination_cid == HOST_CID;
        let Some(payload) = reader.split(length).ok().filter(|_| ours) else {
            // Not from this guest, not for this host, or shorter than its header says: there is no valid
            // sender to reply to.
            host.counts.malformed += 1;
            return Ok(());
        };
        host.counts.from_guest_bytes += length as u64;
        if header.kind != TYPE_STREAM {
            self.refuse(&header);
            return Ok(());
        }
        let ports = (header.destination_port, header.source_port);
        if let Some(id) = self.by_ports.get(&ports).copied() {
            if let Some(stream) = self.streams.get_mut(&id) {
                let was_open = stream.is_open();
                stream.on_packet(&header, payload, &mut self.buffers, &mut *host.on_link)?;
                host.counts.opened += u64::from(!was_open && stream.is_open());
            }
            self.update_lists(id, watch);
        } else if header.operation == Operation::Request && header.destination_port == LINK_PORT {
            self.open_link(&header, host, watch);
        } else if header.operation == Operation::Request
            && header.destination_port == OUTPUT_PORT
            && host.output.is_some()
        {
            self.open_output(&header, host);
        } else if header.operation == Operation::Request
            && header.destination_port == MASK_PORT
            && header.source_port < RESERVED_PORTS_END
        {
            self.open_mask(&header, host);
        } else if header.operation == Operation::Request {
            self.open_hook(&header, host, watch);
        } else {
            self.refuse(&header);
        }
        Ok(())
    }

    fn refuse(&mut self, header: &Header) {
        // No reset in reply to a reset, or both sides would send them forever.
        if header.operation != Operation::Reset {
            self.resets.push_back(header.reset_for());
        }
    }

    /// Opens a stream of the guest to a port of the host.
    fn open_hook(&mut self, request: &Header, host: &mut Host, watch: &mut dyn Watch) {
        let Some(hook) = host.hook.as_ref().filter(|_| !self.is_full()) else { return self.refuse(request) };
        let id = self.next_id;
        let opened = hook.open(request.destination_port).ok();
        let watched = opened.filter(|socket| watch.add(socket.as_raw_fd(), CLIENT_EVENTS.bits(), id).is_ok());
        let Some(socket) = watched else { return self.refuse(request) };
        self.add_stream(Stream::from_guest(request, socket), host);
    }

    /// Adds a stream that the guest has opened, with the next id.
    fn add_stream(&mut self, stream: Stream, host: &mut Host) {
        let id = self.next_id;
        self.next_id += 1;
        host.counts.opened += 1;
        self.by_ports.insert(stream.ports(), id);
        self.streams.insert(id, stream);
        self.mark_ready(id);
    }

    /// Opens an output stream. Only init may do that.
    fn open_output(&mut self, request: &Header, host: &mut Host) {
        let is_reserved = request.source_port < RESERVED_PORTS_END;
        let Some(recorder) = host.output.as_ref().filter(|_| is_reserved && !self.is_full()) else {
            return self.refuse(request);
        };
        let stream = Stream::output(request, OutputEnd::new(recorder));
        self.add_stream(stream, host);
    }

    /// Opens a mask stream. Init treats a refusal as a sign of an older VMM and continues unmasked. These
    /// streams therefore have extra slots that clients of the host cannot fill.
    fn open_mask(&mut self, request: &Header, host: &mut Host) {
        if self.streams.len() >= STREAMS_MAX + MASK_STREAMS_MAX {
            return self.refuse(request);
        }
        self.add_stream(Stream::mask(request, host.log_mask.receiver()), host);
    }

    /// Opens the guest link. The newest link wins, because init only connects again after it has lost the one
    /// before. Any program of the guest can connect from ports that are not reserved. Such a link is only
    /// accepted if it may come from an older init, and it never ends another link.
    fn open_link(&mut self, request: &Header, host: &mut Host, watch: &mut dyn Watch) {
        let is_reserved = request.source_port < RESERVED_PORTS_END;
        if !is_reserved && (host.reserves || self.link.is_some()) {
            return self.refuse(request);
        }
        host.reserves |= is_reserved;
        if let Some(id) = self.link.take() {
            if let Some(stream) = self.streams.get_mut(&id) {
                stream.abort();
            }
            self.update_lists(id, watch);
        }
        if self.is_full() {
            return self.refuse(request);
        }
        self.link = Some(self.next_id);
        let stream = Stream::link(request, LinkEnd::new(&host.outbox));
        self.add_stream(stream, host);
    }
}
