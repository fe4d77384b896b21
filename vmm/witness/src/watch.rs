//! The witness: runs a thread for each check, and answers questions about them.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Instant, SystemTime};

use blixard_util::locks::ignore_poison;
use blixard_witness::{Check, Testimony, VCPUS};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use crate::clock::Clocks;
use crate::disk::{self, Disk};
use crate::memory::Memory;
use crate::tally::{self, Checked, Tally, milliseconds, spawn};
use crate::{echo, questions, registers};

/// The calling thread.
const OWN: Pid = Pid::from_raw(0);

struct Witness {
    life: u64,
    clocks: Clocks,
    vcpus: Vec<Vcpu>,
    memory: Mutex<Memory>,
    pages: Tally,
    disk: Mutex<Disk>,
    blocks: Tally,
}

struct Vcpu {
    number: usize,
    readings: Tally,
    rounds: Tally,
}

/// Starts the threads. After the question `last`, the witness writes no more to its disk.
pub fn start(folder: &str, address: SocketAddr) -> io::Result<()> {
    let listener = questions::listen(folder)?;
    let life = RandomState::new().hash_one(());
    let disk = match Disk::create(Path::new(folder), life) {
        // The blocks of the boot before must stay as they are, for the command `read`.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        result => result.map_err(|error| io::Error::other(format!("cannot write the blocks: {error}")))?,
    };
    let allowed = sched_getaffinity(OWN)?;
    let numbers = (0..CpuSet::count()).filter(|number| allowed.is_set(*number) == Ok(true));
    let witness: &Witness = Box::leak(Box::new(Witness {
        life,
        clocks: Clocks::new(),
        vcpus: numbers.take(VCPUS.into()).map(Vcpu::new).collect(),
        memory: Mutex::new(Memory::new(life)),
        pages: Tally::new(Check::Memory, "pages"),
        disk: Mutex::new(disk),
        blocks: Tally::new(Check::Disk, disk::SUBJECT),
    }));
    // A thread inherits its processor. So all later threads share the first vCPU, and the others keep the
    // pattern in their registers. The first vCPU often halts, and needs its timer to continue.
    for (index, vcpu) in witness.vcpus.iter().enumerate().rev() {
        let mut only = CpuSet::new();
        only.set(vcpu.number)?;
        sched_setaffinity(OWN, &only)?;
        spawn(&format!("vcpu{index}"), move || vcpu.run(&witness.clocks, index == 0))?;
    }
    spawn("memory", || repeat(&witness.pages, || ignore_poison(witness.memory.lock()).advance()))?;
    spawn("disk", || repeat(&witness.blocks, || ignore_poison(witness.disk.lock()).advance()))?;
    echo::start(address)?;
    let mut questions = 0;
    questions::answer(listener, move |question| {
        questions += 1;
        Ok(witness.testify(questions, question == "last"))
    })
}

fn repeat(tally: &Tally, round: impl Fn() -> Checked) {
    loop {
        let begin = Instant::now();
        tally.count(round());
        tally::rest(begin);
    }
}

impl Vcpu {
    fn new(number: usize) -> Self {
        let tally = |check| Tally::new(check, &format!("vCPU {number}"));
        Self { number, readings: tally(Check::Clock), rounds: tally(Check::Registers) }
    }

    fn run(&self, clocks: &Clocks, rests: bool) {
        // Each vCPU has its own patterns, so that it cannot pass with the registers of another.
        for round in (self.number as u64) << 48..u64::MAX {
            let begin = Instant::now();
            self.rounds.count(registers::check(round));
            self.readings.count(clocks.check());
            if rests {
                tally::rest(begin);
            }
        }
    }
}

impl Witness {
    fn testify(&self, questions: u64, is_last: bool) -> Testimony {
        let of_vcpus = self.vcpus.iter().flat_map(|vcpu| [&vcpu.readings, &vcpu.rounds]);
        let tallies: Vec<&Tally> = of_vcpus.chain([&self.pages, &self.blocks]).collect();
        tally::await_rounds(&tallies);

        let mut memory = ignore_poison(self.memory.lock());
        self.pages.count(memory.verify());
        memory.grow();
        drop(memory);

        let mut disk = ignore_poison(self.disk.lock());
        self.pages.count(disk.verify_copy());
        self.blocks.count(disk.verify());
        if is_last {
            self.blocks.count(disk.advance());
            disk.is_closed = true;
        }
        Testimony {
            life: self.life,
            questions,
            flushed: disk.flushed,
            vcpus: self.vcpus.len(),
            monotonic_ms: milliseconds(self.clocks.begin.elapsed()),
            unix_ms: milliseconds(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()),
            outcomes: tally::take(&tallies),
        }
    }
}
