//! Two hosts in memory. The standby fails at a chosen step, and the guest writes between any two reads.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_standby::{BLOCK, Cut, Disk, Extent, Guest, Journal, Link, Receiver, Sender};

/// The files of the source are 0 and 1. Their copies follow.
const COPIES: [usize; 2] = [2, 3];
pub const JOURNAL: usize = 4;
/// Blocks of a disk: more than one chunk of a comparison.
const BLOCKS: usize = 20;
const SECTOR: usize = 512;

pub type Instant = [Vec<u8>; 2];

#[derive(Default)]
pub struct File {
    pub cached: Vec<u8>,
    pub durable: Vec<u8>,
    /// What was written since the last flush, in order.
    unflushed: Vec<(usize, Vec<u8>)>,
}

fn put(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    file.resize(file.len().max(offset + bytes.len()), 0);
    file[offset..offset + bytes.len()].copy_from_slice(bytes);
}

#[derive(Default)]
pub struct State {
    dice: u64,
    pub files: [File; 5],
    /// The standby's changes and messages that succeed before all fail.
    pub fuse: Option<usize>,
    pub room: u64,
    /// Bytes that the source has sent.
    pub sent: usize,
    /// Of 100 chances, the guest writes at this many.
    pub zeal: u64,
    pub voids: u64,
    untaken: BTreeSet<(usize, usize)>,
    taken: BTreeSet<(usize, usize)>,
    is_held: bool,
    /// The disks at each hold that has lasted.
    pub instants: Vec<Instant>,
}

impl State {
    pub fn roll(&mut self, sides: u64) -> u64 {
        self.dice = self.dice.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.dice ^ (self.dice >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 20) % sides
    }

    fn step(&mut self) -> io::Result<()> {
        match &mut self.fuse {
            Some(0) => return Err(io::Error::other("the standby has failed")),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }

    pub fn write(&mut self) {
        let (disk, block) = (self.roll(2) as usize, self.roll(BLOCKS as u64) as usize);
        let byte = if self.roll(4) == 0 { 0 } else { self.roll(256) as u8 };
        put(&mut self.files[disk].cached, block * BLOCK, &[byte; BLOCK]);
        self.untaken.insert((disk, block));
    }

    fn may_write(&mut self) {
        if !self.is_held && self.roll(100) < self.zeal {
            self.write();
        }
    }

    /// The source has crashed: its disks have lost writes, and nobody knows which.
    pub fn forget_writes(&mut self) {
        (0..3).for_each(|_| self.write());
        self.untaken.clear();
        self.taken.clear();
    }

    /// Any sectors of the unflushed writes reach the standby's disks.
    pub fn lose_power(&mut self) {
        for index in [COPIES[0], COPIES[1], JOURNAL] {
            let odds = self.roll(5);
            for (offset, bytes) in std::mem::take(&mut self.files[index].unflushed) {
                for (at, sector) in (offset..).step_by(SECTOR).zip(bytes.chunks(SECTOR)) {
                    if self.roll(4) < odds {
                        put(&mut self.files[index].durable, at, sector);
                    }
                }
            }
            self.files[index].cached = self.files[index].durable.clone();
        }
    }

    pub fn source(&self) -> Instant {
        [0, 1].map(|index| self.files[index].cached.clone())
    }

    pub fn copy(&self) -> Instant {
        COPIES.map(|index| self.files[index].durable.clone())
    }
}

#[derive(Clone)]
pub struct World(Arc<Mutex<State>>);

impl World {
    pub fn new(seed: u64) -> Self {
        let mut state = State { dice: seed, room: u64::MAX, ..State::default() };
        for file in &mut state.files[..JOURNAL] {
            (file.cached, file.durable) = (vec![0; BLOCKS * BLOCK], vec![0; BLOCKS * BLOCK]);
        }
        (0..10).for_each(|_| state.write());
        Self(Arc::new(Mutex::new(state)))
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub fn open(&self, names: [&str; 2]) -> io::Result<Journal> {
        let file = |index| Box::new(Handle(self.clone(), index)) as Box<dyn Disk>;
        Journal::open(file(JOURNAL), names.map(String::from).into_iter().zip(COPIES.map(file)).collect())
    }

    pub fn connect(&self) -> io::Result<Sender> {
        let mut state = self.lock();
        let taken = std::mem::take(&mut state.taken);
        state.untaken.extend(taken);
        state.is_held = false;
        drop(state);
        let link = Wire(self.clone(), Receiver::new(self.open(["a", "b"])), VecDeque::new());
        let disks = [0, 1].map(|index| Arc::new(Handle(self.clone(), index)) as Arc<dyn Disk>);
        Sender::new(Box::new(link), disks.into())
    }

    /// Makes a cut and confirms it.
    pub fn cut(&self, sender: &mut Sender, token: u64) -> io::Result<Cut> {
        loop {
            if let Some(cut) = sender.cut(&mut self.clone(), 0, token)?.cut {
                self.lock().taken.clear();
                return Ok(cut);
            }
        }
    }
}

impl Guest for World {
    fn take(&mut self) -> io::Result<Vec<Extent>> {
        let mut state = self.lock();
        let blocks = std::mem::take(&mut state.untaken);
        state.taken.extend(&blocks);
        let extent = |(disk, block)| Extent { disk, offset: (block * BLOCK) as u64, length: BLOCK as u64 };
        Ok(blocks.into_iter().map(extent).collect())
    }

    fn hold(&mut self) -> io::Result<()> {
        let mut state = self.lock();
        state.may_write();
        state.is_held = state.roll(100) >= state.voids;
        Ok(())
    }

    fn release(&mut self) -> io::Result<bool> {
        let mut state = self.lock();
        let has_lasted = std::mem::take(&mut state.is_held);
        if has_lasted {
            let instant = state.source();
            state.instants.push(instant);
        }
        state.may_write();
        Ok(has_lasted)
    }

    fn slow(&mut self, _: Option<u64>) -> io::Result<()> {
        Ok(())
    }
}

struct Wire(World, Receiver, VecDeque<Vec<u8>>);

impl Link for Wire {
    fn send(&mut self, frame: &[u8]) -> io::Result<()> {
        let Self(world, receiver, replies) = self;
        world.lock().step()?;
        world.lock().sent += frame.len();
        receiver.handle(frame, &mut |reply| world.lock().step().map(|()| replies.push_back(reply.into())))
    }

    fn receive(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.2.pop_front().unwrap())
    }
}

struct Handle(World, usize);

impl Disk for Handle {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.lock().files[self.1].cached.len() as u64)
    }

    fn read(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.0.lock();
        let found = state.files[self.1].cached.get(offset as usize..offset as usize + into.len());
        into.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        if self.1 < COPIES[0] {
            state.may_write();
        }
        Ok(())
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.0.lock();
        state.step()?;
        put(&mut state.files[self.1].cached, offset as usize, bytes);
        state.files[self.1].unflushed.push((offset as usize, bytes.into()));
        Ok(())
    }

    fn clear(&self, offset: u64, length: u64) -> io::Result<()> {
        self.write(&vec![0; length as usize], offset)
    }

    fn flush(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.step()?;
        let file = &mut state.files[self.1];
        (file.durable, file.unflushed) = (file.cached.clone(), Vec::new());
        Ok(())
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        let mut state = self.0.lock();
        state.step()?;
        // The worst case: this is durable before any earlier write.
        let file = &mut state.files[self.1];
        file.cached.resize(size as usize, 0);
        file.durable.resize(size as usize, 0);
        Ok(())
    }

    fn data_from(&self, from: u64) -> io::Result<Option<u64>> {
        let state = self.0.lock();
        let mut blocks = state.files[self.1].cached[from as usize..].chunks(BLOCK);
        Ok(blocks.position(|block| block.iter().any(|byte| *byte != 0)).map(|at| from + (at * BLOCK) as u64))
    }

    fn room(&self) -> io::Result<u64> {
        Ok(self.0.lock().room)
    }
}
