//! Both ends of a standby with a real agent process: the periods of a source, and the life of copies.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use blixard_agent::system::boottime_ms;
use blixard_agent_api::standby::{
    CopyPlan, GroupPlan, OpenCopy, StandbyPlan, StandbyReply, StandbyRequest, VmStandby,
};
use blixard_agent_api::{
    AgentError, Epoch, Generation, HostPlan, Inactive, MovesPlan, NamedVolumePlan, Phase, ProblemKind, Run,
    VmPlan,
};
use blixard_tests::patience::Patience;
use blixard_vmm_api::standby::Tracking;
use blixard_vmm_api::{VmId, VolumeId};
use crc32c::crc32c;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::json;

use super::agent::{Agent, files, of, plan, read, vm, volume, with_content, write};
use super::backed_up::Host;
use super::moving_pair::{Group, Pair, Step};
use super::resting::status;
use super::templates::until;
use super::volumes::{mounted, named, until_size, with};

const MIB: u64 = 1 << 20;
const GROUP: VmId = VmId::from_u128(900);

/// Repeats a request until it is no longer refused for now.
fn ask(agent: &Agent, request: &StandbyRequest) -> (StandbyReply, Vec<File>) {
    let mut patience = Patience::new(Duration::from_secs(20));
    loop {
        match agent.client.standby(request.clone()) {
            Ok(opened) => return (opened.reply, opened.files.into_iter().map(File::from).collect()),
            Err(AgentError::Refused(it)) if it.kind == ProblemKind::NotNow && !patience.is_over() => {}
            Err(error) => panic!("{error:?}\n{}", agent.log()),
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn refusal(agent: &Agent, request: StandbyRequest) -> ProblemKind {
    let Err(AgentError::Refused(problem)) = agent.client.standby(request) else { panic!("not refused") };
    problem.kind
}

impl Host {
    fn with_standby() -> Self {
        let mut host = Self::new();
        host.claim(1, false);
        host
    }

    fn claim(&mut self, claim: u64, is_current: bool) {
        self.vm.standby = Some(VmStandby { claim, bound_ms: 3000, is_current });
        self.apply();
    }

    fn disks(&self) -> Vec<VmId> {
        vec![self.data.id.untyped(), self.vm.vm]
    }

    fn source(&self) -> (StandbyReply, Vec<File>) {
        ask(&self.agent, &StandbyRequest::Source { disks: self.disks(), knows_damage: false })
    }

    fn resting(&self) -> (u64, bool) {
        let (StandbyReply::Resting { period, has_cut }, _) = self.source() else { panic!("it runs") };
        (period, has_cut)
    }

    fn tracking(&self) -> Option<Tracking> {
        status(&self.agent, self.vm.vm).standby
    }

    fn armed(&self) -> Option<u64> {
        Some(self.tracking()?.armed?.claim)
    }

    fn set_inactive(&mut self, inactive: Option<Inactive>, phase: Phase) {
        self.vm.inactive = inactive;
        self.apply();
        self.agent.until_phase(self.vm.vm, phase);
    }
}

pub fn periods() {
    let mut host = Host::with_standby();
    write(&host.agent, host.vm.vm, b"own");
    let (reply, files) = host.source();
    assert_eq!(reply, StandbyReply::Running { disks: vec![host.vm.vm, host.data.id.untyped()] });
    let [mut own, _, mut channel] = files.try_into().unwrap();
    let mut text = [0; 3];
    own.read_exact(&mut text).unwrap();
    assert!(&text == b"own" && own.write_all_at(b"x", 0).is_err());
    channel.read_exact(&mut text).unwrap();
    assert_eq!(&text, b"vmm");
    let part = StandbyRequest::Source { disks: vec![host.vm.vm], knows_damage: false };
    assert_eq!(refusal(&host.agent, part), ProblemKind::NotNow);

    let period = host.tracking().unwrap().period;
    host.stop();
    assert_eq!(host.resting(), (period, true));
    host.grow_data(96);
    host.boot();
    host.apply();
    assert_eq!(host.resting(), (period, true));
    host.start();
    assert_eq!((host.tracking().unwrap().period, host.armed()), (period, Some(1)));
    assert_eq!(
        refusal(&host.agent, StandbyRequest::Settle { disks: host.disks(), period }),
        ProblemKind::NotNow
    );
    host.agent.restart();
    host.stop();
    assert_eq!(host.resting(), (period, true));
}

pub fn doubts() {
    let causes: [fn(&mut Host); 5] = [
        |host| write(&host.agent, host.data.id.untyped(), b"odd"),
        |host| {
            host.start();
            nix::sys::signal::kill(
                nix::unistd::Pid::from_raw(host.agent.vmms()[0]),
                nix::sys::signal::SIGKILL,
            )
            .unwrap();
            host.until_ended();
        },
        |host| {
            host.vm.standby = None;
            host.start();
            host.stop();
            host.claim(1, false);
        },
        |host| host.agent.client.restore_volume(host.data.id.untyped(), host.vm.vm).unwrap(),
        |host| {
            fs::remove_file(host.agent.path("state/volumes/tracking.new")).unwrap();
            host.agent.restart();
            host.apply();
        },
    ];
    let mut host = Host::with_standby();
    host.stop();
    for (number, cause) in causes.into_iter().enumerate() {
        let (period, has_cut) = host.resting();
        assert_eq!((has_cut, host.resting().0), (false, period), "{number}");
        let settle = StandbyRequest::Settle { disks: host.disks(), period };
        ask(&host.agent, &settle);
        assert_eq!(host.resting(), (period, true));
        // The clock of file times is coarse.
        std::thread::sleep(Duration::from_millis(20));
        cause(&mut host);
        assert_eq!(refusal(&host.agent, settle), ProblemKind::NotNow, "{number}");
        assert_ne!(host.resting().0, period, "{number}");
    }
    let unconfirmed = host.resting().0;
    host.start();
    let tracking = host.tracking().unwrap();
    assert!(tracking.period != unconfirmed && !tracking.has_cut && tracking.armed.is_none());
}

pub fn arming() {
    let mut host = Host::with_standby();
    host.stop();
    host.claim(4, true);
    host.start();
    assert_eq!(host.armed(), Some(4));
    // The entry that makes it current may be on its way.
    host.claim(4, false);
    host.set_inactive(Some(Inactive::Suspended), Phase::Suspended);
    host.set_inactive(None, Phase::Running);
    assert_eq!(host.armed(), Some(4));
    host.agent.restart();
    host.claim(5, false);
    until("disarmed", || host.armed().is_none());
    host.set_inactive(Some(Inactive::Suspended), Phase::Suspended);
    host.set_inactive(None, Phase::Running);
    assert_eq!(host.tracking().unwrap().armed, None);

    let pid = host.agent.vmms()[0];
    host.agent.client.renew(Some(boottime_ms() + 50), Generation(host.generation)).unwrap();
    until("frozen", || fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T "));
    host.agent.client.renew(Some(boottime_ms() + 600_000), Generation(host.generation)).unwrap();
    host.vm.standby = None;
    host.apply();
    until("released", || host.tracking().is_none());
}

pub fn damage() {
    for name in ["leaky", "damaged"] {
        let mut host = Host::with_standby();
        host.stop();
        let healthy = std::mem::replace(&mut host.vm.hostname, name.into());
        host.start();
        if name == "leaky" {
            host.stop();
        } else {
            let pid = nix::unistd::Pid::from_raw(host.agent.vmms()[0]);
            nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL).unwrap();
            host.until_ended();
        }
        assert_eq!(host.source().0, StandbyReply::Damaged, "{name}");
        // One test can boot only once.
        if name == "leaky" {
            host.agent.restart();
        } else {
            host.boot();
        }
        host.vm.hostname = healthy;
        host.start();
        let (reply, files) = host.source();
        assert_eq!((reply, files.len()), (StandbyReply::Damaged, 0), "{name}");
        let knowing = StandbyRequest::Source { disks: host.disks(), knows_damage: true };
        assert!(matches!(ask(&host.agent, &knowing).0, StandbyReply::Running { .. }));
        host.agent.restart();
        host.apply();
        assert!(matches!(host.source().0, StandbyReply::Running { .. }));
    }
}

fn copy(number: u128, of: VmId) -> CopyPlan {
    CopyPlan { id: VmId::from_u128(number), of, size_bytes: 32 * MIB, reuses_disk: false }
}

fn group(copies: &[CopyPlan]) -> StandbyPlan {
    let group = GroupPlan { project: Default::default(), copies: copies.into() };
    StandbyPlan { groups: [(GROUP, group)].into(), ..StandbyPlan::default() }
}

fn open(agent: &Agent) -> (Vec<OpenCopy>, Vec<File>) {
    let (StandbyReply::Copies(copies), files) = ask(agent, &StandbyRequest::Copies { group: GROUP, skip: 0 })
    else {
        panic!("no copies")
    };
    (copies, files)
}

/// Opens the copies, and writes a word to each and to the journal.
fn fill(agent: &Agent) -> Vec<OpenCopy> {
    let (copies, files) = open(agent);
    files.iter().zip([b"one", b"two", b"log"]).for_each(|(file, word)| file.write_all_at(word, 0).unwrap());
    copies
}

fn journals(agent: &Agent) -> usize {
    fs::read_dir(agent.path("state/journals")).unwrap().count()
}

pub fn copies() {
    let mut agent = Agent::new();
    let mut both = [copy(1, vm(1, "a").vm), copy(2, vm(2, "b").vm)];
    agent.client.apply(HostPlan { standby: group(&both), cluster: 7, ..plan(1, &[]) }).unwrap();
    let first = fill(&agent);
    assert!(first.iter().all(|it| it.was_blank && it.size_bytes == 32 * MIB));
    agent.kill();
    fs::remove_file(volume(&agent, both[1].id)).unwrap();
    agent.start();
    both[0].size_bytes = 48 * MIB;
    agent.client.apply(HostPlan { standby: group(&both), cluster: 7, ..plan(2, &[]) }).unwrap();
    let report = agent.until("grown", |it| it.copies[&both[0].id].size_bytes == 48 * MIB);
    let (second, opened) = open(&agent);
    assert_eq!((second[0], report.kept), (OpenCopy { size_bytes: 48 * MIB, ..first[0] }, vec![]));
    assert!(second[1].birth != first[1].birth && opened[2].metadata().unwrap().len() == 3);
    assert_eq!(both.map(|it| read(&agent, it.id)), [*b"one", [0; 3]]);

    assert!(agent.client.apply(HostPlan { cluster: 8, ..plan(3, &[]) }).is_err(), "another cluster");
    // A client has chosen the id of a copy for its VM.
    with_content(&agent);
    let thief = VmPlan { vm: both[0].id, project: "other".into(), ..vm(3, "thief") };
    agent
        .client
        .apply(HostPlan { keeps_all: true, cluster: 7, ..plan(3, std::slice::from_ref(&thief)) })
        .unwrap();
    agent.restart();
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!((read(&agent, thief.vm), journals(&agent), agent.vmms()), (*b"one", 1, vec![]));
    agent.client.apply(HostPlan { cluster: 7, ..plan(4, std::slice::from_ref(&thief)) }).unwrap();
    agent.until_phase(thief.vm, Phase::Running);
    until("deleted", || journals(&agent) == 0 && !volume(&agent, both[1].id).exists());
    assert_eq!(read(&agent, thief.vm), [0; 3]);
}

/// Writes a journal whose cut is committed and not applied. It has the word `new` for each copy.
fn commit(journal: &File, copies: &[OpenCopy]) {
    let names: Vec<String> = copies.iter().map(|it| format!("{}-{:x}", it.id, it.birth)).collect();
    let record = |disk: u16| [&disk.to_le_bytes()[..], &[1], &[0; 8], &3_u32.to_le_bytes(), b"new"].concat();
    let records: Vec<u8> = (0..).zip(copies).flat_map(|(disk, _)| record(disk)).collect();
    let sizes: BTreeMap<_, _> = names.iter().map(|name| (name, 32 * MIB)).collect();
    let cut = json!({ "number": 1, "token": 1, "at_ms": 1, "disks": sizes });
    let pending = json!({ "disks": names, "bytes": records.len(), "crc": crc32c(&records) });
    let head = json!({ "sequence": 2, "cut": cut, "pending": pending }).to_string().into_bytes();
    let fields = [crc32c(&head), head.len().try_into().unwrap()].map(u32::to_le_bytes).concat();
    journal.write_all_at(&[fields, head].concat(), 0).unwrap();
    journal.write_all_at(&records, 32 << 10).unwrap();
}

pub fn restored() {
    // A host that is down misses the plans that keep all.
    for (keeps_all, known) in [(true, 1), (false, 1), (false, 0)] {
        let mut agent = Agent::new();
        let both = [copy(1, vm(1, "a").vm), copy(2, vm(2, "b").vm)];
        agent.client.apply(HostPlan { standby: group(&both), ..plan(1, &[]) }).unwrap();
        let copies = fill(&agent);
        commit(&open(&agent).1[2], &copies);
        let restored = |generation, copies: &[CopyPlan]| {
            let standby = if copies.is_empty() { StandbyPlan::default() } else { group(copies) };
            HostPlan { standby, restored_at_ms: 5, ..plan(generation, &[]) }
        };
        agent.client.apply(HostPlan { keeps_all, ..restored(2, &both[..known]) }).unwrap();
        if known > 0 {
            // The node would drop the records of the unknown copy.
            open(&agent).1[1].set_len(0).unwrap();
        }
        agent.restart();
        agent.client.apply(restored(3, &both[..known])).unwrap();
        let kept = agent.until("kept", |it| it.kept.len() == 2 - known && it.copies.len() == known).kept;
        assert!(
            kept.iter().all(|it| it.name == "standby-copy" && read(&agent, it.id) == *b"new"),
            "{kept:?}"
        );

        // What the restored cluster has known, it can delete.
        let record = agent.path(&format!("state/copies/{}", both[0].id));
        until("taken over", || known == 0 || fs::read_to_string(&record).unwrap().contains("at_ms\":5"));
        agent.client.apply(restored(4, &[])).unwrap();
        until("deleted", || journals(&agent) == 0);
        assert_eq!(agent.until("empty", |it| it.copies.is_empty()).kept, kept);
    }
}

pub fn promotion() {
    for kill_after_us in [None, Some(0), Some(500), Some(2000), Some(6000)] {
        let mut agent = Agent::new();
        with_content(&agent);
        let (old, data) = (vm(1, "a"), named(1, "data"));
        let copies = [copy(1, old.vm), copy(2, data.id.untyped())];
        // The host has missed the plan without the earlier placement.
        agent
            .client
            .apply(HostPlan { standby: group(&copies), ..plan(1, std::slice::from_ref(&old)) })
            .unwrap();
        agent.until_phase(old.vm, Phase::Running);
        write(&agent, old.vm, b"old");
        fill(&agent);
        let data = NamedVolumePlan { id: VolumeId::from_untyped(copies[1].id), exists: true, ..data };
        let new = mounted(
            &data,
            "/data",
            VmPlan { epoch: Epoch(3), has_volume: true, run: Run::Stopped { grace_ms: 0 }, ..old },
        );
        let promoted = [(new.vm, copies[0].id), (copies[1].id, copies[1].id)].into();
        let standby = StandbyPlan { promoted, ..StandbyPlan::default() };
        let planned =
            |generation, vm| with(&[&data], HostPlan { standby: standby.clone(), ..plan(generation, &[vm]) });
        agent.client.apply(planned(2, new.clone())).unwrap();
        if let Some(us) = kill_after_us {
            std::thread::sleep(Duration::from_micros(us));
            agent.restart();
        }
        agent.client.apply(planned(3, VmPlan { run: Run::Running, ..new.clone() })).unwrap();
        for _ in 0..2 {
            let runs =
                |it: &_| of(it, new.vm).is_some_and(|it| it.epoch == new.epoch && it.phase == Phase::Running);
            let report = agent.until("promoted", |it| runs(it) && it.copies.is_empty());
            until_size(&agent, &data, 64);
            assert_eq!([new.vm, copies[1].id].map(|id| read(&agent, id)), [*b"one", *b"two"]);
            assert_eq!(fs::metadata(volume(&agent, new.vm)).unwrap().len(), 64 * MIB);
            assert_eq!(report.kept.iter().map(|it| read(&agent, it.id)).collect::<Vec<_>>(), [*b"old"]);
            agent.until_phase(new.vm, Phase::Running);
            agent.restart();
        }
    }
}

pub fn diverged() {
    let mut host = Host::with_standby();
    let disks = host.disks();
    disks.iter().for_each(|disk| write(&host.agent, *disk, b"new"));
    let standby = StandbyPlan { diverged: disks.iter().copied().collect(), ..StandbyPlan::default() };
    host.generation += 1;
    host.agent.client.apply(HostPlan { standby, removed: disks, ..plan(host.generation, &[]) }).unwrap();
    host.agent.restart();
    let kept = host.agent.until("kept", |it| it.vms.is_empty() && it.volumes.is_empty()).kept;
    assert_eq!(
        kept.iter().map(|it| (it.diverged, read(&host.agent, it.id))).collect::<Vec<_>>(),
        [(true, *b"new"); 2]
    );

    // A cluster that is restored to an earlier state plans both again.
    (host.vm.has_volume, host.data.exists) = (true, true);
    host.apply();
    host.agent.until_phase(host.vm.vm, Phase::Failed);
    assert_eq!(host.agent.until("lost", |it| it.volumes[0].lost).kept, kept);
    host.generation += 1;
    host.agent.client.apply(plan(host.generation, &[])).unwrap();
    host.agent.until("empty", |it| it.volumes.is_empty());
    let of_data = kept.iter().find(|it| it.vm == host.data.id.untyped()).unwrap();
    host.agent.client.assign_volume(of_data.id, of_data.project.clone()).unwrap();
    host.apply();
    until_size(&host.agent, &host.data, 64);
    assert_eq!(read(&host.agent, of_data.vm), *b"new");
}

struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

pub fn swap() {
    let (mut pair, data) = (Pair::new(), named(1, "data"));
    // The target has no room for the disks beside their copies.
    let place = pair.target.agent.path("state/volumes");
    mount(Some("tmpfs"), &place, Some("tmpfs"), MsFlags::empty(), Some("size=64m")).unwrap();
    let _mounted = Mounted(place);
    let occupy = |agent: &Agent, disk: VmId| {
        let file = File::options().write(true).open(volume(agent, disk)).unwrap();
        file.write_all_at(&vec![1; 20 << 20], MIB).unwrap();
    };
    let a = mounted(&data, "/data", vm(1, "a"));
    let disks = [a.vm, data.id.untyped()];
    pair.source.run(&Group { vms: vec![a.clone()], volumes: vec![data.clone()] });
    pair.source.agent.until_phase(a.vm, Phase::Running);
    let stopped = VmPlan { run: Run::Stopped { grace_ms: 20_000 }, has_volume: true, ..a };
    pair.group = Group { vms: vec![stopped], volumes: vec![data] };
    pair.source.run(&pair.group);
    pair.source.agent.until_phase(disks[0], Phase::Stopped);
    disks.iter().for_each(|disk| write(&pair.source.agent, *disk, b"old"));
    let standby = group(&[copy(1, disks[0]), copy(2, disks[1])]);
    pair.target.plan(&Group::default(), HostPlan { standby: standby.clone(), ..HostPlan::default() });
    fill(&pair.target.agent).iter().for_each(|copy| occupy(&pair.target.agent, copy.id));
    disks.iter().for_each(|disk| occupy(&pair.source.agent, *disk));

    let moves = pair.moves();
    let outgoing = MovesPlan { outgoing: moves.clone(), ..MovesPlan::default() };
    pair.source.plan(&pair.group, HostPlan { moves: outgoing, ..HostPlan::default() });
    let incoming = MovesPlan { incoming: moves.clone(), ..MovesPlan::default() };
    pair.target.plan(&pair.group.moved(), HostPlan { moves: incoming, standby, ..HostPlan::default() });
    let give = StandbyRequest::GiveToMove { group: GROUP, to: pair.id };
    pair.take(Step::Describe).unwrap();
    assert_eq!(pair.take(Step::Prepare).unwrap_err().kind, ProblemKind::NoRoom);
    assert_eq!(ask(&pair.target.agent, &give).0, StandbyReply::Given(vec![]));
    pair.take(Step::Prepare).unwrap();
    assert_eq!(ask(&pair.target.agent, &give).0, StandbyReply::Given(disks.into()));
    [Step::Complete, Step::HandOver, Step::Arrive].into_iter().for_each(|step| pair.take(step).unwrap());
    assert_eq!(disks.map(|disk| read(&pair.target.agent, disk)), [*b"one", *b"two"]);
    assert_eq!(fs::metadata(volume(&pair.target.agent, disks[0])).unwrap().len(), 64 * MIB);

    let reusing = [copy(3, disks[0]), copy(4, disks[1])].map(|it| CopyPlan { reuses_disk: true, ..it });
    let departed = MovesPlan { departed: moves, ..MovesPlan::default() };
    pair.source.plan(
        &Group::default(),
        HostPlan { moves: departed, standby: group(&reusing), ..HostPlan::default() },
    );
    pair.source.plan(
        &Group::default(),
        HostPlan { removed: disks.into(), standby: group(&reusing), ..HostPlan::default() },
    );
    assert!(open(&pair.source.agent).0.iter().all(|it| !it.was_blank));
    assert_eq!(reusing.map(|it| read(&pair.source.agent, it.id)), [*b"old"; 2]);
    pair.source.run(&Group::default());
    until("empty", || files(&pair.source.agent).is_empty());
}
