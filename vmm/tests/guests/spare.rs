//! VMMs that are prepared before they get their VM.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use blixard_vmm::fd_passing;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::snapshot::SnapshotKind;
use blixard_vmm_api::spare::{FIRST_NUMBER, READY, RUN};

use crate::clocks::saved_msr;
use crate::processor::{WEAKNESSES, host};
use crate::puppet::{Parts, Puppet};
use crate::snapshot::Snapshot;
use crate::template::{USED, first_byte_of_disk, template, template_of, warm, working_set};
use crate::vm::{listen, possible};

struct Spare {
    vmm: Puppet,
    socket: OwnedFd,
}

impl Spare {
    fn of(template: &Snapshot) -> Self {
        let mut pair = [0; 2];
        let kind = libc::SOCK_SEQPACKET | libc::SOCK_CLOEXEC;
        // SAFETY: the array has room for two descriptors.
        assert_eq!(unsafe { libc::socketpair(libc::AF_UNIX, kind, 0, pair.as_mut_ptr()) }, 0);
        // SAFETY: both were just created, and nothing else owns them.
        let [mut ours, theirs] = pair.map(|number| unsafe { File::from_raw_fd(number) });
        let mut parts = Parts::going_on(&template.open());
        parts.config.restore.as_mut().unwrap().template = true;
        let name = parts.give("working-set", working_set(template));
        parts.config.restore.as_mut().unwrap().working_set = Some(name);
        parts.config.handover = Some(parts.give("handover", theirs));
        let vmm = parts.start();
        let mut text = [0; READY.len()];
        assert!(ours.read_exact(&mut text).is_ok() && text == READY, "{:?}", vmm.0.end());
        Self { vmm, socket: ours.into() }
    }

    fn run(self, parts: Parts) -> Puppet {
        self.run_with_limit(parts, &5_000_000_000u64.to_le_bytes())
    }

    fn run_with_limit(self, mut parts: Parts, limit: &[u8]) -> Puppet {
        let control = self.vmm.0.path("control");
        std::fs::remove_file(&control).unwrap();
        parts.give("control", listen(&control));
        parts.config.descriptors =
            parts.given.iter().map(|(name, _)| name.clone()).zip(FIRST_NUMBER..).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&serde_json::to_vec(&parts.config).unwrap()).and_then(|()| file.rewind()).unwrap();
        let all: Vec<_> =
            parts.given.iter().map(|(_, fd)| fd.as_raw_fd()).chain([file.as_raw_fd()]).collect();
        fd_passing::send(&self.socket, &[RUN, limit].concat(), &all).unwrap();
        self.vmm
    }
}

fn name(vmm: &Puppet) -> String {
    std::fs::read_to_string(format!("/proc/{}/comm", vmm.0.process())).unwrap()
}

#[test]
fn a_spare_runs_its_vm_with_the_unchanged_memory_of_the_template() {
    if possible() {
        let template = template();
        let spare = Spare::of(&template);
        assert_eq!(name(&spare.vmm), "blixard-spare\n");
        let guest = spare.run(warm(&template, 5));
        assert_eq!((guest.read32(USED), first_byte_of_disk(&guest)), (7, 5));
        assert_eq!(name(&guest), "blixard-vmm\n");
        let copy = Snapshot::take(&guest.0.control(), SnapshotKind::Full).0;
        let [before, after] =
            [&template, &copy].map(|snapshot| std::fs::read(snapshot.path("memory")).unwrap());
        // The spare had its own program and page tables there.
        assert!(before[0x8000..0xC000] == after[0x8000..0xC000]);
    }
}

#[test]
fn a_spare_runs_a_vm_whose_cluster_promises_less_about_vulnerabilities_than_this_host() {
    const MSR_ARCH_CAPABILITIES: u32 = 0x10A;
    let Some((baseline, here)) = host() else { return };
    let promised = here & WEAKNESSES;
    if promised == here {
        return blixard_needs::missing_optional("a processor that lacks some vulnerability");
    }
    let mut parts = Parts::new();
    parts.config.cpu = Some(CpuBaseline { arch_capabilities: Some(promised), ..baseline });
    let template = template_of(parts);
    let guest = Spare::of(&template).run(warm(&template, 5));
    assert_eq!(first_byte_of_disk(&guest), 5);
    let copy = Snapshot::take(&guest.0.control(), SnapshotKind::Full).0;
    assert_eq!(saved_msr(&copy, 0, MSR_ARCH_CAPABILITIES), promised);
}

#[test]
fn a_spare_refuses_a_vm_of_another_template_and_records_that_it_has_not_run() {
    if possible() {
        let (mut parts, mut file) = (warm(&template(), 1), tempfile::tempfile().unwrap());
        parts.config.exit_record = Some(parts.give("record", file.try_clone().unwrap()));
        let end = Spare::of(&template()).run(parts).0.end();
        assert!(end.problems.contains("another template"), "{end:?}");
        file.rewind().unwrap();
        assert!(serde_json::from_reader::<_, ExitRecord>(file).unwrap().unassigned);
    }
}

#[test]
fn a_spare_exits_on_sigterm_or_when_its_socket_closes_and_refuses_a_message_without_a_vm() {
    if possible() {
        let template = template();
        let [signalled, closed, confused] = [(); 3].map(|()| Spare::of(&template));
        // SAFETY: no pointers are involved, and the child was not waited for.
        unsafe { libc::kill(signalled.vmm.0.process().cast_signed(), libc::SIGTERM) };
        assert_eq!(signalled.vmm.0.end().code, Some(0));
        drop(closed.socket);
        assert_eq!(closed.vmm.0.end().code, Some(0));
        fd_passing::send(&confused.socket, RUN, &[]).unwrap();
        let end = confused.vmm.0.end();
        assert!(end.problems.contains("cannot receive the VM"), "{end:?}");
    }
}

#[test]
fn a_spare_limits_the_size_of_its_files_and_refuses_a_limit_that_is_cut_off() {
    if possible() {
        let template = template();
        let guest = Spare::of(&template).run_with_limit(warm(&template, 5), &5_000_000_000u64.to_le_bytes());
        assert_eq!(first_byte_of_disk(&guest), 5);
        let limits = std::fs::read_to_string(format!("/proc/{}/limits", guest.0.process())).unwrap();
        let line = limits.lines().find_map(|line| line.strip_prefix("Max file size")).unwrap();
        assert_eq!(line.split_whitespace().collect::<Vec<_>>(), ["5000000000", "5000000000", "bytes"]);
        let end = Spare::of(&template).run_with_limit(warm(&template, 5), &[1; 7]).0.end();
        assert!(end.problems.contains("cannot receive the VM"), "{end:?}");
    }
}
