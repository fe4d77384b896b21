//! Events after which changes of a disk may be missing. The next capture must be whole, and the one after it
//! incremental again.

use std::fs::{self, File};
use std::process::Command;
use std::thread;
use std::time::Duration;

use blixard_agent_api::{Epoch, ForkPlan, HostPlan, NamedVolumePlan, Phase, ProblemKind, Run, Start, VmPlan};
use blixard_vmm_api::VmId;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::agent::{plan, volume, write};
use super::backed_up::{Host, Target, only, tell, writer};
use super::copy_faults::assert_refused;
use super::templates::until;
use super::volumes::until_size;

/// Longer than a tick of the clock for the times of files.
const TICK: Duration = Duration::from_millis(20);

#[track_caller]
fn assert_new_period(host: &Host, target: &mut Target) {
    let old = target.wanted();
    assert_eq!(host.capture(target), None);
    let capture = host.agent.client.capture(&[old]).unwrap();
    assert_eq!(capture.disks[0].changed, None, "the old mark is valid again");
    assert_eq!(host.capture(target), only(&[]));
}

/// Kills the agent, and lets the guest power off meanwhile.
fn end_unseen(host: &mut Host) {
    let stream = host.stream();
    host.agent.kill();
    tell(stream, "off");
    until("the VMM has ended", || host.agent.vmms().is_empty());
}

pub fn crashes() {
    let (mut host, [mut own, mut data]) = Host::backed_up();
    host.write_both(2, 2);
    kill(Pid::from_raw(host.agent.vmms()[0]), Signal::SIGKILL).unwrap();
    host.until_ended();
    assert_new_period(&host, &mut own);
    host.start();
    assert_new_period(&host, &mut data);

    // The exit record is enough within one boot of the host, but not after a power failure.
    host.write_both(3, 3);
    end_unseen(&mut host);
    host.agent.start();
    assert_eq!(host.capture(&mut own), only(&[3]));
    host.start();
    end_unseen(&mut host);
    host.boot();
    assert_new_period(&host, &mut own);

    // The agent dies after it has taken the changes.
    host.start();
    host.write_both(4, 4);
    host.tell("fault hangs");
    let (client, wanted) = (host.agent.client.clone(), own.wanted());
    let request = thread::spawn(move || client.capture(&[wanted]).map(drop));
    until("the VMM hangs", || host.tell("hangs") == "done");
    host.tell("fault none");
    host.agent.restart();
    request.join().unwrap().unwrap_err();
    host.agent.until_phase(host.vm.vm, Phase::Running);
    assert_new_period(&host, &mut own);
}

pub fn vmms() {
    let (mut host, [mut own, _]) = Host::backed_up();
    for fault in ["old", "boasts"] {
        let mark = own.mark;
        host.tell(&format!("fault {fault}"));
        host.write_both(2, fault.as_bytes()[0]);
        assert_eq!((host.capture(&mut own), own.mark), (None, None), "{fault}");
        host.stop();
        host.start();
        own.mark = mark;
        assert_new_period(&host, &mut own);
    }
    // Another client takes changes during the capture.
    host.tell("late volume 0 1 5");
    host.tell("fault forgets");
    let captured = host.agent.client.capture(&[own.wanted()]);
    if host.agent.client.observe(0, 0, 0).unwrap().has_free_copies {
        assert!(captured.unwrap().disks.iter().all(|disk| disk.mark.is_none() && disk.changed.is_none()));
    } else {
        assert_refused(captured, ProblemKind::Host, "has lost track");
    }
    host.tell("fault none");
    assert_new_period(&host, &mut own);
}

pub fn files() {
    let (mut host, [mut own, mut data]) = Host::backed_up();
    let history = host.agent.path(&format!("state/changes/{}", own.id));
    let earlier = fs::read(&history).unwrap();
    host.write_both(2, 2);
    assert_eq!(host.capture(&mut own), only(&[2]));
    host.write_both(3, 3);
    host.agent.client.capture(&[own.wanted()]).unwrap();
    fs::write(&history, earlier).unwrap();
    assert_new_period(&host, &mut own);

    // The damaged file is still valid JSON.
    let mut bytes = fs::read(&history).unwrap();
    let at = bytes.windows(3).position(|text| text == b"[[0").unwrap();
    bytes[at + 2] = b'1';
    fs::write(&history, bytes).unwrap();
    assert_new_period(&host, &mut own);
    fs::remove_file(&history).unwrap();
    assert_new_period(&host, &mut own);

    // Another program writes to a stopped disk, also before the agent has seen the end of the VM.
    end_unseen(&mut host);
    thread::sleep(TICK);
    write(&host.agent, own.id, b"one");
    host.agent.start();
    assert_new_period(&host, &mut own);
    assert_eq!(host.capture(&mut data), only(&[2, 3]));
    write(&host.agent, data.id, b"two");
    host.start();
    assert_new_period(&host, &mut data);
}

/// The disks do not change here, because in a thin pool the agent could not see that.
pub fn older_agent() {
    let (mut host, [mut own, mut data]) = Host::backed_up();
    host.stop();
    host.agent.kill();
    // The last release does this when it starts. It may also remove volumes.
    for entry in fs::read_dir(host.agent.path("state/volumes")).unwrap().flatten() {
        if entry.path().extension().unwrap() == "new" {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    fs::write(host.agent.path(&format!("state/changes/{}", VmId::from_u128(5))), b"").unwrap();
    host.agent.start();
    assert_eq!(host.histories(), 2);
    assert_new_period(&host, &mut own);
    assert_new_period(&host, &mut data);

    // The state folder comes from a backup.
    host.agent.kill();
    let script = "cp -a state/volumes/tracking.new copy && mv copy state/volumes/tracking.new";
    assert!(
        Command::new("sh").args(["-c", script]).current_dir(host.agent.path("")).status().unwrap().success()
    );
    host.agent.start();
    assert_new_period(&host, &mut own);
}

/// The stamp of a file would reveal each of these too, so the test also checks that the history is gone.
pub fn other_disks() {
    let (mut host, [mut own, mut data]) = Host::backed_up();
    let (a, client) = (host.vm.vm, host.agent.client.clone());
    host.stop();
    let source = File::open(volume(&host.agent, data.id)).unwrap();
    let attach = || client.attach_volume(client.observe(0, 0, 0).unwrap().kept[0].id, a).unwrap();
    let changes: [&dyn Fn(); 3] = [&|| client.restore_volume(data.id, a).unwrap(), &attach, &|| {
        client.import_disk(a, &source).unwrap()
    }];
    for change in changes {
        change();
        assert_eq!(host.histories(), 1);
        assert_new_period(&host, &mut own);
    }

    // The VM returns to a snapshot with memory.
    host.vm.mounts.clear();
    host.start();
    let fork = Some(ForkPlan { of: a, start: host.vm.start, snapshot: VmId::from_u128(1000) });
    host.others =
        vec![VmPlan { start: Start(0), run: Run::Stopped { grace_ms: 0 }, fork, ..writer(2, "saved") }];
    host.apply();
    host.agent.until_phase(host.others[0].vm, Phase::Suspended);
    host.tell("write volume 0 1 7");
    assert_eq!(host.capture(&mut own), only(&[0]));
    host.stop();
    (host.vm.epoch, host.vm.fork) = (Epoch(2), fork);
    host.start();
    assert_new_period(&host, &mut own);

    // The id of the volume is used again, for a clone.
    let gone = HostPlan { removed: vec![data.id], volumes: vec![], ..host.plan() };
    client.apply(gone).unwrap();
    host.agent.until("the volume is gone", |report| report.volumes.is_empty());
    assert_eq!(host.histories(), 1);
    host.data = NamedVolumePlan { copy_of: Some(a), ..host.data.clone() };
    host.apply();
    until_size(&host.agent, &host.data, 64);
    assert_new_period(&host, &mut data);

    let removed = vec![a, host.others[0].vm, data.id];
    client.apply(HostPlan { removed, ..plan(host.generation + 1, &[]) }).unwrap();
    host.agent.until("all are gone", |report| report.vms.is_empty() && report.volumes.is_empty());
    assert_eq!(host.histories(), 0);
}
