//! Takes requests from the guest's queues, and puts the replies there (virtio 1.3 section 5.11.6).

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::mem::offset_of;
use std::sync::Arc;

use vhost_user_backend::VringState;
use vhost_user_backend::bitmap::BitmapMmapRegion;
use virtio_queue::{DescriptorChain, QueueOwnedT, QueueT};
use virtiofsd::descriptor_utils::{Reader, Writer};
use virtiofsd::fuse::{FsOptions, InHeader, InitOut, Opcode, OutHeader};
use virtiofsd::server::Server;
use vm_memory::{GuestAddressSpace, GuestMemoryAtomic, GuestMemoryMmap};

use crate::request::{Answer, Request, Ticket};
use crate::view::View;

pub type Memory = GuestMemoryAtomic<GuestMemoryMmap<BitmapMmapRegion>>;
type Ring = VringState<Memory>;
type Chain = DescriptorChain<Arc<GuestMemoryMmap<BitmapMmapRegion>>>;

/// What the thread for requests needs.
pub struct Queues {
    pub view: &'static View,
    pub server: Arc<Server<&'static View>>,
    pub memory: Memory,
    pub parked: BTreeMap<Ticket, Chain>,
    pub last_ticket: Ticket,
}

fn invalid(error: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

fn reader(chain: &Chain) -> io::Result<Reader<'_>> {
    Reader::new(chain.memory(), chain.clone()).map_err(invalid)
}

fn writer(chain: &Chain) -> io::Result<Writer<'_>> {
    Writer::new(chain.memory(), chain.clone()).map_err(invalid)
}

impl Queues {
    /// Serves the high-priority queue, in which the guest gives nodes back. Returns whether it has more.
    pub fn serve_urgent(&mut self, ring: &mut Ring) -> io::Result<bool> {
        let chains = self.take(ring)?;
        if chains.is_empty() {
            self.view.peers().quiesce();
        }
        chains.iter().try_for_each(|chain| self.finish(ring, chain, Answer::Serve))?;
        has_more(ring)
    }

    /// Serves the requests that are there now. Returns whether more have arrived.
    pub fn serve_requests(&mut self, ring: &mut Ring) -> io::Result<bool> {
        for chain in self.take(ring)? {
            let mut body = reader(&chain)?;
            let header: InHeader = body.read_obj()?;
            if header.opcode == Opcode::Init as u32 || header.opcode == Opcode::Destroy as u32 {
                // The peers forget them, but the guest needs its buffers back.
                for chain in std::mem::take(&mut self.parked).values() {
                    self.finish(ring, chain, Answer::Reply(Err(io::Error::from_raw_os_error(libc::EIO))))?;
                }
            }
            self.last_ticket += 1;
            let request = Request { ticket: self.last_ticket, header, body };
            let answer = self.view.peers().intercept(&self.view.files, request);
            match answer {
                Some(answer) => self.finish(ring, &chain, answer)?,
                None => _ = self.parked.insert(self.last_ticket, chain),
            }
            self.answer_parked(ring)?;
        }
        has_more(ring)
    }

    /// Ends the parked requests for which the peers have an answer.
    pub fn answer_parked(&mut self, ring: &mut Ring) -> io::Result<()> {
        loop {
            let answers = self.view.peers().answers();
            if answers.is_empty() {
                return Ok(());
            }
            for (ticket, answer) in answers {
                if let Some(chain) = self.parked.remove(&ticket).filter(|_| ring.get_queue().ready()) {
                    self.finish(ring, &chain, answer)?;
                }
            }
        }
    }

    fn take(&self, ring: &mut Ring) -> io::Result<Vec<Chain>> {
        if !is_running(ring) {
            return Ok(Vec::new());
        }
        ring.disable_notification().map_err(invalid)?;
        Ok(ring.get_queue_mut().iter(self.memory.memory().into_inner()).map_err(invalid)?.collect())
    }

    fn finish(&self, ring: &mut Ring, chain: &Chain, answer: Answer) -> io::Result<()> {
        let length = match answer {
            Answer::Serve => self.serve(chain)?,
            Answer::Reply(result) => reply(chain, result)?,
        };
        ring.add_used(chain.head_index(), u32::try_from(length).map_err(invalid)?).map_err(invalid)?;
        if ring.needs_notification().map_err(invalid)? {
            ring.signal_used_queue()?;
        }
        Ok(())
    }

    fn serve(&self, chain: &Chain) -> io::Result<usize> {
        let request = reader(chain)?;
        let header: InHeader = request.clone().read_obj()?;
        let length = self.server.handle_message(request, writer(chain)?, None::<&mut ()>).map_err(invalid)?;
        if header.opcode == Opcode::Init as u32 && length == size_of::<OutHeader>() + size_of::<InitOut>() {
            // The library always accepts `FUSE_ALLOW_IDMAP`, with which most requests would lack the ids of
            // their caller. This is the only other option of the upper half.
            let upper = u32::try_from(FsOptions::CREATE_SUPP_GROUP.bits() >> 32).map_err(invalid)?;
            let place = size_of::<OutHeader>() + offset_of!(InitOut, flags2);
            writer(chain)?.split_at(place).map_err(invalid)?.write_obj(upper)?;
        }
        Ok(length)
    }
}

fn is_running(ring: &Ring) -> bool {
    ring.is_enabled() && ring.get_queue().ready()
}

fn has_more(ring: &mut Ring) -> io::Result<bool> {
    Ok(is_running(ring) && ring.enable_notification().map_err(invalid)?)
}

fn reply(chain: &Chain, result: io::Result<Vec<u8>>) -> io::Result<usize> {
    let InHeader { unique, .. } = reader(chain)?.read_obj()?;
    let error = result.as_ref().map_or_else(|error| -error.raw_os_error().unwrap_or(libc::EIO), |_| 0);
    let body = result.unwrap_or_default();
    let length = size_of::<OutHeader>() + body.len();
    let mut writer = writer(chain)?;
    writer.write_obj(OutHeader { len: u32::try_from(length).map_err(invalid)?, error, unique })?;
    writer.write_all(&body).map(|()| length)
}
