//! Snapshots that earlier versions have written, and that all later versions must restore: one of a guest
//! that only counts, and one of a guest whose two processors and devices were at work.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use blixard_vmm::DeviceKind;
use blixard_vmm::snapshot::file::VERSION;
use blixard_vmm_api::control::Request;
use blixard_vmm_api::guest::LINK_PORT;
use blixard_vmm_api::snapshot::SnapshotKind;

use crate::code;
use crate::driver::Device;
use crate::every::{ALONE, Backings, Driver};
use crate::network::{Nic, Wire};
use crate::puppet::{Parts, Puppet};
use crate::snapshot::{Snapshot, hundred, kill, next, restore};
use crate::streams::{Door, REQUEST, RESET, RESPONSE, Streams};
use crate::vm::{Control, Vm, possible};

/// Sections about the processor of the host that wrote the snapshot. Another host may refuse them. All other
/// sections must always be accepted.
const PROCESSOR: [&str; 4] = ["section cpu", "section vcpu.0", "section vcpu.1", "section clock"];

/// Each version of the file, and each release that has written other sections within a version.
fn names() -> impl Iterator<Item = String> {
    (1..=VERSION).map(|version| version.to_string()).chain(["dc91829f", "dfaad5a1"].map(String::from))
}

/// The folder of a golden snapshot.
fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// Unpacks guest memory. For each page that is not zero, `packed` has its number, its length without zeros at
/// the end, and the bytes.
fn unpack(packed: &[u8], memory: &File) {
    let mut rest = packed;
    while let Some((head, tail)) = rest.split_first_chunk::<6>() {
        let page = u32::from_le_bytes(head[..4].try_into().unwrap());
        let length = usize::from(u16::from_le_bytes([head[4], head[5]]));
        memory.write_all_at(&tail[..length], u64::from(page) * 4096).unwrap();
        rest = &tail[length..];
    }
}

fn pack(memory: &[u8]) -> Vec<u8> {
    let mut packed = vec![];
    for (number, page) in (0u32..).zip(memory.chunks(4096)) {
        if let Some(last) = page.iter().rposition(|byte| *byte != 0) {
            packed.extend(number.to_le_bytes());
            packed.extend((last as u16 + 1).to_le_bytes());
            packed.extend(&page[..=last]);
        }
    }
    packed
}

fn read(name: &str, memory_mib: u64) -> Snapshot {
    let snapshot = Snapshot::nothing();
    std::fs::copy(golden(name).join("state"), snapshot.path("state")).unwrap();
    let memory = File::create_new(snapshot.path("memory")).unwrap();
    memory.set_len(memory_mib << 20).unwrap();
    unpack(&std::fs::read(golden(name).join("pages")).unwrap(), &memory);
    snapshot
}

fn write(name: &str, control: &Control) {
    let (snapshot, _) = Snapshot::take(control, SnapshotKind::Full);
    std::fs::create_dir_all(golden(name)).unwrap();
    std::fs::copy(snapshot.path("state"), golden(name).join("state")).unwrap();
    std::fs::write(golden(name).join("pages"), pack(&std::fs::read(snapshot.path("memory")).unwrap()))
        .unwrap();
}

/// Resumes a VM that was restored paused; `None` if this host has another processor.
fn resumed(vm: Vm) -> Option<Vm> {
    // The socket exists before the VMM reads the snapshot.
    let control = vm.try_control().filter(|control| control.try_ask(&Request::Resume).is_some());
    if control.is_some() {
        return Some(vm);
    }
    let end = vm.end();
    assert!(PROCESSOR.iter().any(|name| end.problems.contains(name)), "{end:?}");
    blixard_needs::missing_optional("a processor that can restore the golden snapshots");
    None
}

#[test]
fn a_golden_snapshot_of_each_version_can_be_restored_on_a_compatible_processor() {
    if possible() {
        for name in names() {
            let snapshot = read(&name, 16);
            if let Some(vm) = resumed(restore(&snapshot, &["--rng", "--paused"])) {
                hundred(&vm);
                let output = kill(vm).output;
                next(&output, output.bytes().next());
            }
        }
    }
}

/// A VM with every device and two processors.
fn every(mut parts: Parts, wire: &Wire) -> (Vm, Door) {
    parts.config.vcpus = 2;
    parts.add_all_alone(&Backings::new());
    parts.add_nic(&wire.tap);
    let door = parts.add_streams();
    (parts.start().0, door)
}

#[test]
fn devices_continue_from_a_golden_snapshot_of_each_version() {
    if possible()
        && let Some(wire) = Wire::new()
    {
        for name in names() {
            let snapshot = read(&format!("{name}-devices"), 32);
            let mut parts = Parts::going_on(&snapshot.open());
            parts.config.restore.as_mut().unwrap().paused = true;
            let (vm, _door) = every(parts, &wire);
            let Some(vm) = resumed(vm) else { continue };
            let guest = Puppet(vm);
            guest.wait_for_processors(1, &guest.wait_for_processors(1, &[]));
            for kind in ALONE {
                let [queue] = Device::of(&guest, kind).queues(&guest);
                Driver::Plain(kind, queue).is_served(&guest);
            }
            let mut nic = Nic::as_it_is(&guest);
            nic.send(&guest, "from then");
            wire.expect("from then");
            wire.send("to then");
            nic.expect(&guest, "to then");
            let mut streams = Streams::as_it_is(&guest);
            streams.is_refused(&guest);
            // The first snapshot lacks the section that limits the guest link to reserved ports.
            if name != "1" {
                streams.send(&guest, (5001, LINK_PORT), REQUEST, 0, "");
                streams.expect(&guest, 5001, RESET, 0, "");
            }
            kill(guest.0);
        }
    }
}

/// Writes the golden snapshots of the current version. Run it once per version. `tests/release/record.sh`
/// runs it with the VMM and the name of a release.
#[test]
#[ignore = "writes into the source tree"]
fn write_golden() {
    let name = std::env::var("BLIXARD_GOLDEN_NAME").unwrap_or_else(|_| VERSION.to_string());
    let vm = Vm::run(code::prints_letters(), &["--control", "DIR/control", "--rng", "--memory", "16"]);
    hundred(&vm);
    write(&name, &vm.control());
    kill(vm);

    let wire = Wire::new().unwrap();
    let (vm, _door) = every(Parts::new(), &wire);
    let guest = Puppet(vm);
    guest.start_processors();
    guest.wait_for_processors(1, &[]);
    for kind in ALONE.into_iter().chain([DeviceKind::Net]) {
        Driver::start(&guest, kind, Device::find(&guest, kind)).is_served(&guest);
    }
    // A guest link from a reserved port adds the section `new.vsock`.
    let mut streams = Streams::start(&guest);
    streams.send(&guest, (1000, LINK_PORT), REQUEST, 0, "");
    streams.expect(&guest, 1000, RESPONSE, 0, "");
    streams.send(&guest, (1000, LINK_PORT), RESET, 0, "");
    streams.is_refused(&guest);
    write(&format!("{name}-devices"), &guest.0.control());
    kill(guest.0);
}
