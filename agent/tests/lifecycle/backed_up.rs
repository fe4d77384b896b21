//! A host whose disks are backed up, and the judge of its captures: an earlier copy with the changed segments
//! must equal the disk.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

use blixard_agent_api::{
    CapturedDisk, HostPlan, Mark, NamedVolumePlan, Phase, Run, SEGMENT_BYTES, Start, VmPlan, WantedDisk,
};
use blixard_vmm_api::VmId;
use nix::mount::{MsFlags, mount};
use nix::unistd::{Whence, lseek};

use super::agent::{Agent, of, plan, vm, volume, with_content};
use super::volumes::{mounted, named, until_size};
use super::writer::WRITER;

/// The segments that a capture has named; `None` if it was whole.
pub type Changed = Option<Vec<u64>>;

pub fn only(segments: &[u64]) -> Changed {
    Some(segments.into())
}

/// The length of a segment, and its blocks that are not zero by their offsets.
type Segment = (u64, Vec<(u64, Vec<u8>)>);

/// Skips holes, because reading them would take most of the time of these tests.
fn segment(file: &File, number: u64) -> Segment {
    const BLOCK: usize = 64 << 10;
    let (begin, mut blocks) = (number * SEGMENT_BYTES, vec![]);
    let (mut at, end) = (begin, file.metadata().unwrap().len().min(begin + SEGMENT_BYTES));
    while let Ok(data) = lseek(file, at.cast_signed(), Whence::SeekData)
        && data.cast_unsigned() < end
    {
        at = data.cast_unsigned() / BLOCK as u64 * BLOCK as u64;
        let mut block = vec![0; BLOCK];
        file.read_exact_at(&mut block, at).unwrap();
        blocks.extend((block != [0; BLOCK]).then_some((at, block)));
        at += BLOCK as u64;
    }
    (end - begin, blocks)
}

/// What a backup target has of one disk.
pub struct Target {
    pub id: VmId,
    pub mark: Option<Mark>,
    segments: BTreeMap<u64, Segment>,
}

impl Target {
    pub fn new(id: VmId) -> Self {
        Self { id, mark: None, segments: BTreeMap::new() }
    }

    pub fn wanted(&self) -> WantedDisk {
        WantedDisk { id: self.id, since: self.mark, in_place: false }
    }

    #[track_caller]
    fn take(&mut self, agent: &Agent, captured: CapturedDisk) -> Changed {
        let (file, disk) = (File::from(captured.file), File::open(volume(agent, self.id)).unwrap());
        let size = disk.metadata().unwrap().len();
        assert_eq!(file.metadata().unwrap().len(), size);
        assert!(file.write_all_at(b"x", 0).is_err(), "the copy can be changed");
        for number in 0..size.div_ceil(SEGMENT_BYTES) {
            if captured.changed.as_ref().is_none_or(|changed| changed.contains(&number)) {
                self.segments.insert(number, segment(&file, number));
            }
            let is_same = self.segments.get(&number) == Some(&segment(&disk, number));
            assert!(is_same, "segment {number} differs: {:?}", captured.changed);
        }
        self.mark = captured.mark;
        captured.changed.map(Vec::from_iter)
    }
}

/// An agent with the VM `vm`, which mounts the volume `data`.
pub struct Host {
    pub agent: Agent,
    pub vm: VmPlan,
    pub data: NamedVolumePlan,
    pub others: Vec<VmPlan>,
    pub generation: u64,
}

pub fn writer(number: u128, name: &str) -> VmPlan {
    VmPlan { hostname: WRITER.into(), ..vm(number, name) }
}

impl Host {
    pub fn new() -> Self {
        Self::with(named(1, "data"))
    }

    pub fn with(data: NamedVolumePlan) -> Self {
        Self::on(Agent::new(), data)
    }

    pub fn on(agent: Agent, data: NamedVolumePlan) -> Self {
        let vm = mounted(&data, "/data", writer(1, "a"));
        with_content(&agent);
        let mut host = Self { agent, vm, data, others: vec![], generation: 0 };
        host.apply();
        host.agent.until_phase(host.vm.vm, Phase::Running);
        host
    }

    /// A host whose two disks have had their first backup.
    pub fn backed_up() -> (Self, [Target; 2]) {
        let host = Self::new();
        let mut both = [host.vm.vm, host.data.id.untyped()].map(Target::new);
        host.write_both(1, 1);
        assert_eq!(host.capture_both(&mut both), [None, None]);
        (host, both)
    }

    pub fn plan(&mut self) -> HostPlan {
        self.generation += 1;
        let vms = [std::slice::from_ref(&self.vm), &self.others].concat();
        HostPlan { volumes: vec![self.data.clone()], ..plan(self.generation, &vms) }
    }

    pub fn apply(&mut self) {
        let plan = self.plan();
        self.agent.client.apply(plan).unwrap();
    }

    pub fn stop(&mut self) {
        self.vm.run = Run::Stopped { grace_ms: 20_000 };
        self.apply();
        self.until_ended();
    }

    pub fn until_ended(&self) {
        self.agent.until("the VM has ended", |report| {
            of(report, self.vm.vm).is_some_and(|vm| matches!(vm.phase, Phase::Stopped | Phase::Failed))
        });
    }

    pub fn start(&mut self) {
        (self.vm.run, self.vm.start) = (Run::Running, Start(self.vm.start.0 + 1));
        self.apply();
        self.agent.until("the VM runs", |report| {
            of(report, self.vm.vm).is_some_and(|vm| vm.start == self.vm.start && vm.phase == Phase::Running)
        });
        self.agent.until_phase(self.vm.vm, Phase::Running);
    }

    pub fn grow_data(&mut self, mib: u64) {
        self.data.size_bytes = mib << 20;
        self.apply();
        until_size(&self.agent, &self.data, mib);
    }

    /// A stream to the guest, which also works after the agent has ended.
    pub fn stream(&self) -> UnixStream {
        self.agent.client.open_exec(self.vm.vm).unwrap().into()
    }

    pub fn tell(&self, line: &str) -> String {
        tell(self.stream(), line)
    }

    /// The id of the volume `data` in the VMM.
    pub fn data_disk(&self) -> String {
        let id = self.data.id.to_string();
        id.chars().skip(id.len() - 20).collect()
    }

    /// Has the guest write to one segment of both disks.
    pub fn write_both(&self, segment: u64, byte: u8) {
        for disk in ["volume".into(), self.data_disk()] {
            self.tell(&format!("write {disk} {} 5000 {byte}", segment * SEGMENT_BYTES + 100));
        }
    }

    #[track_caller]
    pub fn capture(&self, target: &mut Target) -> Changed {
        let mut capture = self.agent.client.capture(&[target.wanted()]).unwrap();
        target.take(&self.agent, capture.disks.remove(0))
    }

    #[track_caller]
    pub fn capture_both(&self, [own, data]: &mut [Target; 2]) -> [Changed; 2] {
        let capture = self.agent.client.capture(&[own.wanted(), data.wanted()]).unwrap();
        let [of_own, of_data] = capture.disks.try_into().unwrap();
        [own.take(&self.agent, of_own), data.take(&self.agent, of_data)]
    }

    /// Starts the agent with another boot id.
    pub fn boot(&mut self) {
        self.agent.kill();
        let path = self.agent.path(&format!("boot-{}", self.generation));
        fs::write(&path, fs::read("/proc/sys/kernel/random/uuid").unwrap()).unwrap();
        mount(Some(&path), "/proc/sys/kernel/random/boot_id", None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .unwrap();
        self.agent.start();
    }

    /// The number of files with histories.
    pub fn histories(&self) -> usize {
        fs::read_dir(self.agent.path("state/changes")).map_or(0, Iterator::count)
    }
}

pub fn tell(mut stream: UnixStream, line: &str) -> String {
    stream.write_all(format!(">{line}\n").as_bytes()).unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).unwrap();
    reply
}
