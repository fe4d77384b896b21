//! What an agent does at its start with the copies that it finds in the pool.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use blixard_agent::config::{Config, Settings};
use blixard_agent::disk::Saved;
use blixard_agent::host::Host;
use blixard_agent::observe::observe_host;
use blixard_agent::server::Server;
use blixard_agent_api::{AgentClient, WantedDisk};
use blixard_ipc::Listener;

use super::{Loop, MIB, vm};

/// An agent that has observed its host and starts nothing.
fn start(folder: &Path, disk: &Loop) -> Host {
    let (state, run) = (folder.join("state"), folder.join("run"));
    for folder in [&state, &run] {
        fs::create_dir_all(folder).unwrap();
    }
    let settings = Settings {
        state: Some(state),
        run: Some(run),
        pool: Some(disk.disk.clone()),
        no_cgroup: true,
        node_uid: Some(nix::unistd::getuid().as_raw()),
        ..Settings::default()
    };
    let (host, recorded) = Host::open(Config::new(settings, None).unwrap(), Ok(None)).unwrap();
    observe_host(&host, recorded).unwrap();
    host
}

/// Makes the copy for the snapshot `number`, which has this folder. Its size in MiB is its number.
fn save(host: &Host, number: u64, folder: &str) -> Saved {
    let saved = Saved { snapshot: vm(number), folder: host.config.state.join("snapshots").join(folder) };
    fs::create_dir_all(&saved.folder).unwrap();
    host.disks.create(vm(1), number * MIB).unwrap();
    host.disks.save(vm(1), &saved).unwrap();
    host.disks.remove(vm(1)).unwrap();
    saved
}

/// The sizes of the kept disks in MiB.
fn kept(host: &Host) -> Vec<u64> {
    host.kept.list().iter().map(|volume| volume.size_bytes / MIB).collect()
}

pub(super) fn missing(_: &Path, _: &Path) {
    let (folder, disk) = (tempfile::tempdir().unwrap(), Loop::new(300 * MIB));
    save(&start(folder.path(), &disk), 64, &format!("kept/{}", vm(64)));
    fs::remove_dir_all(folder.path().join("state")).unwrap();
    for _ in 0..2 {
        assert_eq!(kept(&start(folder.path(), &disk)), [64]);
    }
}

pub(super) fn older(_: &Path, _: &Path) {
    let (folder, disk) = (tempfile::tempdir().unwrap(), Loop::new(300 * MIB));
    let host = start(folder.path(), &disk);
    let known = save(&host, 64, &format!("kept/{}", vm(64)));
    let newer = save(&host, 68, &format!("kept/{}", vm(68)));
    let interrupted = save(&host, 72, &format!("{}/{}.{}.new", host.boot_id, vm(72), vm(1)));
    let rebooted = save(&host, 76, &format!("earlier-boot/{}", vm(76)));
    drop(host);
    fs::remove_dir(&newer.folder).unwrap();
    for _ in 0..2 {
        let host = start(folder.path(), &disk);
        assert_eq!(kept(&host), [68]);
        let is_there = [&known, &interrupted, &rebooted].map(|copy| host.disks.open_saved(copy).is_ok());
        assert_eq!(is_there, [true, false, false]);
    }
}

pub(super) fn exported(_: &Path, _: &Path) {
    let (folder, disk) = (tempfile::tempdir().unwrap(), Loop::new(300 * MIB));
    // No VM has this volume, so the next agent lists it as kept.
    start(folder.path(), &disk).disks.create(vm(1), 64 * MIB).unwrap();
    let host = Arc::new(start(folder.path(), &disk));
    let socket = folder.path().join("agent.sock");
    let listener = Listener::bind(&socket, 0o600).unwrap();
    // Ends with the test's process, and does nothing after the export.
    std::thread::spawn(move || Server::new(host).serve(&listener));
    let export = AgentClient::new(&socket).export_volume(vm(1)).unwrap();
    assert_eq!(kept(&start(folder.path(), &disk)), [64]);
    drop(export);
    assert_eq!(kept(&start(folder.path(), &disk)), [64]);
}

pub(super) fn captured(_: &Path, _: &Path) {
    let (folder, disk) = (tempfile::tempdir().unwrap(), Loop::new(300 * MIB));
    start(folder.path(), &disk).disks.create(vm(1), 64 * MIB).unwrap();
    let host = Arc::new(start(folder.path(), &disk));
    let socket = folder.path().join("agent.sock");
    let (listener, server) = (Listener::bind(&socket, 0o600).unwrap(), Server::new(Arc::clone(&host)));
    // Ends with the test's process.
    std::thread::spawn(move || server.serve(&listener));
    let client = AgentClient::new(&socket);
    assert!(client.observe(0, 0, 0).unwrap().has_free_copies);
    let capture =
        |since| client.capture(&[WantedDisk { id: vm(1), since, in_place: false }]).unwrap().disks.remove(0);
    let first = capture(None);
    host.disks.grow(vm(1), 72 * MIB).unwrap();
    let second = capture(first.mark);
    assert_eq!((first.changed, second.changed), (None, Some([16, 17].into())));

    let file = tempfile::tempfile().unwrap();
    file.write_all_at(b"new", 0).unwrap();
    host.disks.import(vm(1), 72 * MIB, &file).unwrap();
    let third = capture(second.mark);
    assert_eq!(third.changed, None);
    let read = |copy| {
        let (mut copy, mut text) = (File::from(copy), [0; 3]);
        copy.read_exact_at(&mut text, 0).unwrap();
        (copy.seek(SeekFrom::End(0)).unwrap() / MIB, text)
    };
    assert_eq!([first.file, second.file, third.file].map(read), [(64, [0; 3]), (72, [0; 3]), (72, *b"new")]);
}
