//! Tests kept disks whose files are damaged or in use.

use std::path::Path;

use blixard_agent_api::{HostPlan, ProjectStr, VmPlan};

use super::*;
use crate::host::tests::host;

const VM: VmId = VmId::from_u128(1 << 64);

fn file(host: &Host, id: VmId) -> PathBuf {
    host.config.state.join(format!("volumes/{id}.img"))
}

/// A host with one kept disk of [`VM`].
fn with_kept(place: &Path) -> (Host, VmId) {
    let host = host(place);
    load(&host, &BTreeMap::new()).unwrap();
    fs::write(file(&host, VM), b"data").unwrap();
    keep(&host, VM).unwrap();
    let id = host.kept.list()[0].id;
    (host, id)
}

fn replace_with_folder(path: &Path) {
    fs::remove_file(path).unwrap();
    fs::create_dir(path).unwrap();
}

#[test]
fn descriptions_that_are_damaged_or_have_no_volume_are_ignored_and_old_ones_are_removed() {
    let place = tempfile::tempdir().unwrap();
    let (host, id) = with_kept(place.path());
    let [damaged, old, recent] = [1, 2, 3].map(VmId::from_u128);
    fs::write(description(&host, damaged), b"{").unwrap();
    for (id, since_ms) in [(old, unix_ms() - 8 * 24 * 3600 * 1000), (recent, unix_ms())] {
        write_description(&host, &KeptDisk { since_ms, ..describe(&host, id, VM) }).unwrap();
    }
    load(&host, &BTreeMap::from([(id, 4), (damaged, 4)])).unwrap();
    assert_eq!(host.kept.list().iter().map(|volume| volume.id).collect::<Vec<_>>(), [id]);
    assert_eq!([damaged, old, recent].map(|id| description(&host, id).exists()), [true, false, true]);
}

#[test]
fn a_copy_that_cannot_be_kept_leaves_no_description() {
    let place = tempfile::tempdir().unwrap();
    let (host, id) = (with_kept(place.path()).0, VmId::from_u128(1));
    let missing = Saved { snapshot: id, folder: place.path().into() };
    assert!(matches!(put(&host, id, VM, VM, &missing), Err(KeptError::Volume(_))));
    assert!(!description(&host, id).exists() && !host.kept.contains(id));
}

#[test]
fn a_vm_gets_its_volume_back_once_although_the_description_cannot_be_removed() {
    let place = tempfile::tempdir().unwrap();
    let (host, id) = with_kept(place.path());
    replace_with_folder(&description(&host, id));
    let give = || return_to_vm(&host, VM, Epoch::default(), ProjectStr::NONE).unwrap();
    assert_eq!((give(), give()), (Some(4), None));
    assert_eq!(fs::read(file(&host, VM)).unwrap(), b"data");
}

#[test]
fn a_volume_stays_listed_until_it_can_be_deleted() {
    let place = tempfile::tempdir().unwrap();
    let (host, id) = with_kept(place.path());
    replace_with_folder(&file(&host, id));
    let problem = delete(&host, id).unwrap_err();
    assert_eq!(problem.kind, ProblemKind::Host);
    assert!(problem.message.starts_with("cannot remove a volume: "), "{problem}");
    assert!(host.kept.contains(id));

    fs::remove_dir(file(&host, id)).unwrap();
    delete(&host, id).unwrap();
    assert!(!host.kept.contains(id) && !description(&host, id).exists());
}

#[test]
fn a_request_to_attach_waits_while_the_disk_of_the_vm_is_being_copied() {
    let place = tempfile::tempdir().unwrap();
    let (host, id) = with_kept(place.path());
    let plan: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
    let vm = plan.vm;
    host.core().set_plan(HostPlan { vms: vec![plan], ..HostPlan::default() });
    host.core().named.locked.insert(vm);
    let problem = thread::scope(|scope| {
        let request = scope.spawn(|| attach(&host, id, vm));
        thread::sleep(10 * CLAIM_PAUSE);
        assert!(!request.is_finished());
        host.core().named.locked.clear();
        request.join().unwrap().unwrap_err()
    });
    assert!(problem.message.ends_with("stop it first"), "{problem}");
    delete(&host, id).unwrap();
}
