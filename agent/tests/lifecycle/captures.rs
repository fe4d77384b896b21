//! Captures for backups, and disks that are imported from them.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};

use blixard_agent::system::unix_ms;
use blixard_agent_api::{NamedVolumePlan, Phase, ProblemKind, Run, SEGMENT_BYTES, Start, VmPlan, WantedDisk};
use blixard_vmm_api::VmId;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::agent::{read, volume, write};
use super::backed_up::{Host, Target, only, writer};
use super::copy_faults::assert_refused;
use super::volumes::{mounted, named};

const MIB: u64 = 1 << 20;

pub fn incremental() {
    let (mut host, mut both) = Host::backed_up();
    let mut seldom = Target::new(host.data.id.untyped());
    assert_eq!(host.capture(&mut seldom), None);
    assert_eq!(host.capture_both(&mut both), [only(&[]), only(&[])]);

    // The guest writes to a copied segment and to another one just before the pause.
    host.write_both(3, 2);
    host.tell(&format!("late volume {} 2 3", 4 * SEGMENT_BYTES - 1));
    assert_eq!(host.capture_both(&mut both), [only(&[3, 4]), only(&[3])]);

    host.write_both(5, 4);
    host.agent.restart();
    host.agent.until_phase(host.vm.vm, Phase::Running);
    host.write_both(6, 5);
    host.stop();
    host.start();
    host.write_both(7, 6);
    assert_eq!(host.capture_both(&mut both), [only(&[5, 6, 7]), only(&[5, 6, 7])]);

    // The disks grow while the VM runs and while it is stopped.
    host.grow_data(66);
    host.write_both(8, 7);
    host.stop();
    assert_eq!(host.capture_both(&mut both), [only(&[8]), only(&[8, 16])]);
    host.grow_data(72);
    host.vm.volume.size_bytes = 68 * MIB;
    host.boot();
    host.start();
    assert_eq!(host.capture_both(&mut both), [only(&[16]), only(&[16, 17])]);
    assert_eq!(host.capture(&mut seldom), only(&[3, 5, 6, 7, 8, 16, 17]));

    // The volume passes to another VM, as its root.
    host.write_both(9, 8);
    host.stop();
    let old = std::mem::replace(&mut host.vm, mounted(&host.data, "/", writer(2, "b")));
    host.start();
    host.tell("write volume 0 1 9");
    assert_eq!(host.capture(&mut both[1]), only(&[0, 9]));
    host.agent.until("the first VM is gone", |report| report.vms.iter().all(|vm| vm.vm != old.vm));
    assert_eq!(host.histories(), 1);
    let folders = fs::read_dir(host.agent.path("state/snapshots")).unwrap().flatten();
    assert_eq!(folders.flat_map(|folder| fs::read_dir(folder.path()).unwrap()).count(), 0);
}

pub fn one_instant() {
    let host = Host::new();
    let mut both = [host.vm.vm, host.data.id.untyped()].map(Target::new);
    for (round, fault) in ["none", "none", "no-pieces"].into_iter().enumerate() {
        host.tell(&format!("fault {fault}"));
        host.tell("scribble");
        assert_eq!(host.capture_both(&mut both).map(|changed| changed.is_some()), [round > 0; 2]);
        host.agent.assert_logged("paused a VM to copy it", round + 1);
    }
    // The copy does not follow the disk.
    let before = unix_ms();
    host.tell("write volume 0 1 1");
    let mut capture = host.agent.client.capture(&[both[0].wanted()]).unwrap();
    assert!((before..=unix_ms()).contains(&capture.at_ms));
    host.tell("write volume 0 1 2");
    let mut first = [0];
    File::from(capture.disks.remove(0).file).read_exact_at(&mut first, 0).unwrap();
    assert_eq!(first, [1]);
}

pub fn large() {
    let host = Host::with(NamedVolumePlan { size_bytes: 10 << 30, ..named(1, "data") });
    let (disk, id) = (host.data_disk(), host.data.id);
    let capture = |since| {
        host.agent
            .client
            .capture(&[WantedDisk { id: id.untyped(), since, in_place: false }])
            .unwrap()
            .disks
            .remove(0)
    };
    let read_bytes = || {
        let text = fs::read_to_string(format!("/proc/{}/io", host.agent.pid())).unwrap();
        text.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    for mib in [1001, 9001] {
        host.tell(&format!("write {disk} {} {} 1", mib * MIB, 80 * MIB));
    }
    let mark = capture(None).mark;
    for mib in [1041, 5001] {
        host.tell(&format!("write {disk} {} {} 2", mib * MIB, 50 * MIB));
    }
    let before = read_bytes();
    let second = capture(mark);
    let (read_mib, copy) = ((read_bytes() - before) / MIB, File::from(second.file).metadata().unwrap());
    println!("the second capture read {read_mib} MiB, and its copy takes {} MiB", copy.blocks() >> 11);
    assert_eq!((second.changed.unwrap().len(), copy.len()), (26, 10 << 30));
    // A file counts the blocks that it shares, too.
    let is_free = host.agent.client.observe(0, 0, 0).unwrap().has_free_copies;
    assert!(if is_free { read_mib == 0 } else { read_mib <= 105 && copy.blocks() >> 11 <= 105 });
}

pub fn failures() {
    let (host, mut both) = Host::backed_up();
    let wanted = [both[0].wanted(), both[1].wanted()];
    host.write_both(2, 2);
    host.tell("fault no-pause");
    assert_refused(host.agent.client.capture(&wanted), ProblemKind::Host, "cannot pause the VM");
    host.tell("fault none");

    host.tell(&format!("write volume {} {} 3", 16 * MIB, 8 * MIB));
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let place = host.agent.path("state/snapshots").join(boot.trim());
    mount(Some("tmpfs"), &place, Some("tmpfs"), MsFlags::empty(), Some("size=9m")).unwrap();
    fs::write(place.join("other.dropped"), vec![1; 512 << 10]).unwrap();
    let refusal = host.agent.client.capture(&wanted);
    umount2(&place, MntFlags::MNT_DETACH).unwrap();
    assert_refused(refusal, ProblemKind::Host, "no room for the snapshot: needs 9 MiB, 7 MiB free");
    assert_eq!(host.capture_both(&mut both), [only(&[2, 4, 5]), only(&[2])]);

    // A VM that ends during the capture leaves its last changes in the exit record.
    host.write_both(6, 4);
    host.tell("late volume 0 1 5");
    host.tell("fault ends");
    assert_eq!(host.capture_both(&mut both), [only(&[0, 6]), only(&[6])]);
}

pub fn wrong_requests() {
    let mut host = Host::new();
    host.others = vec![writer(2, "b"), writer(3, "c")];
    host.apply();
    let [a, b, c] = [host.vm.vm, host.others[0].vm, host.others[1].vm];
    host.agent.until_phase(c, Phase::Running);
    host.others[1].run = Run::Stopped { grace_ms: 20_000 };
    host.apply();
    host.agent.until_phase(b, Phase::Running);
    host.agent.until_phase(c, Phase::Stopped);
    let capture = |ids: &[VmId]| {
        host.agent.client.capture(
            &ids.iter().map(|id| WantedDisk { id: *id, since: None, in_place: false }).collect::<Vec<_>>(),
        )
    };
    assert_refused(capture(&[]), ProblemKind::Invalid, "1 to 14 disks");
    assert_refused(capture(&[a; 15]), ProblemKind::Invalid, "1 to 14 disks");
    assert_refused(capture(&[a, a]), ProblemKind::Invalid, "listed twice");
    assert_refused(capture(&[a, b]), ProblemKind::Invalid, "two running VMs");
    assert_refused(capture(&[a, VmId::from_u128(5)]), ProblemKind::NotFound, "not on this host");
    assert_eq!(host.histories(), 0, "disks without backups are not tracked");

    // A stopped disk can go with those of a running VM. The mark of another disk is unknown.
    let mut mixed = [c, a].map(Target::new);
    host.tell("late volume 0 1 5");
    assert_eq!(host.capture_both(&mut mixed), [None, None]);
    mixed[0].mark = mixed[1].mark;
    assert_eq!(host.capture_both(&mut mixed), [None, only(&[])]);
}

pub fn imports() {
    let mut host = Host::new();
    let (a, client) = (host.vm.vm, host.agent.client.clone());
    let file = tempfile::tempfile().unwrap();
    assert_refused(client.import_disk(a, &file), ProblemKind::Invalid, "a regular file");
    file.write_all_at(b"new", 0).unwrap();
    file.set_len(64 * MIB).unwrap();
    assert_refused(client.import_disk(a, &file), ProblemKind::NotNow, "stop it first");
    assert_refused(client.import_disk(VmId::from_u128(5), &file), ProblemKind::NotFound, "no VM");
    host.stop();
    write(&host.agent, a, b"old");

    let unreadable = File::create(host.agent.path("unreadable")).unwrap();
    unreadable.write_all_at(b"bad", 0).unwrap();
    assert_refused(client.import_disk(a, &unreadable), ProblemKind::Host, "cannot import the disk");
    assert_eq!((read(&host.agent, a), client.observe(0, 0, 0).unwrap().kept), (*b"old", vec![]));
    assert_eq!(fs::read_dir(host.agent.path("state/volumes")).unwrap().count(), 2);

    client.import_disk(a, &file).unwrap();
    let kept = client.observe(0, 0, 0).unwrap().kept;
    assert_eq!((kept.len(), kept[0].vm, read(&host.agent, kept[0].id)), (1, a, *b"old"));
    assert!(fs::metadata(volume(&host.agent, a)).unwrap().blocks() < 100, "holes stay holes");
    // An exchange that fails halfway is undone.
    fs::remove_file(volume(&host.agent, kept[0].id)).unwrap();
    assert_refused(client.attach_volume(kept[0].id, a), ProblemKind::Host, "is gone");
    assert_eq!(client.observe(0, 0, 0).unwrap().kept, []);
    host.start();
    assert_eq!(read(&host.agent, a), *b"new");

    // A VM that has never run gets a disk too, which grows to its planned size.
    host.stop();
    host.vm = VmPlan { run: Run::Stopped { grace_ms: 0 }, start: Start(0), ..writer(2, "b") };
    host.vm.volume.size_bytes = 96 * MIB;
    host.apply();
    client.import_disk(host.vm.vm, &file).unwrap();
    host.agent.restart();
    host.start();
    assert_eq!(read(&host.agent, host.vm.vm), *b"new");
    assert_eq!(fs::metadata(volume(&host.agent, host.vm.vm)).unwrap().len(), 96 * MIB);
}
