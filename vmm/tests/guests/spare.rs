//! VMMs that are prepared before they get their VM.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use blixard_vmm::fd_passing;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::snapshot::SnapshotKind;
use blixard_vmm_api::spare::{FIRST_NUMBER, GO, READY, RUN};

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
        let mut parts = Parts::going_on(&template.open());
        parts.config.restore.as_mut().unwrap().template = true;
        let name = parts.give("working-set", working_set(template));
        parts.config.restore.as_mut().unwrap().working_set = Some(name);
        Self::start(parts)
    }

    fn blank() -> Self {
        let mut parts = Parts::new();
        parts.config.kernel = String::new();
        parts.given.retain(|(name, _)| name != "kernel");
        Self::start(parts)
    }

    fn start(mut parts: Parts) -> Self {
        let mut pair = [0; 2];
        let kind = libc::SOCK_SEQPACKET | libc::SOCK_CLOEXEC;
        // SAFETY: the array has room for two descriptors.
        assert_eq!(unsafe { libc::socketpair(libc::AF_UNIX, kind, 0, pair.as_mut_ptr()) }, 0);
        // SAFETY: both were just created, and nothing else owns them.
        let [mut ours, theirs] = pair.map(|number| unsafe { File::from_raw_fd(number) });
        parts.config.handover = Some(parts.give("handover", theirs));
        let vmm = parts.start();
        let mut text = [0; READY.len()];
        assert!(ours.read_exact(&mut text).is_ok() && text == READY, "{:?}", vmm.0.end());
        Self { vmm, socket: ours.into() }
    }

    fn run(self, parts: Parts) -> Puppet {
        self.run_with_limit(parts, &5_000_000_000u64.to_le_bytes())
    }

    fn run_with_limit(self, parts: Parts, limit: &[u8]) -> Puppet {
        self.hand_over(parts, limit);
        let _refused_already = fd_passing::send(&self.socket, GO, &[]);
        self.vmm
    }

    fn hand_over(&self, mut parts: Parts, limit: &[u8]) {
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
fn a_blank_spare_boots_vms_of_its_size_and_of_others_and_restores_one() {
    if possible() {
        for (vcpus, more_mib) in [(1, 0), (3, 32)] {
            let mut parts = Parts::new();
            parts.config.vcpus = vcpus;
            parts.config.memory_mib += more_mib;
            let last = (parts.config.memory_mib << 20) - 4;
            let guest = Spare::blank().run(parts);
            guest.write32(last, 8);
            assert_eq!((guest.read32(last), name(&guest).as_str()), (8, "blixard-vmm\n"));
            guest.start_processors();
            guest.wait_for_processors(u32::from(vcpus) - 1, &[]);
            let threads = std::fs::read_dir(format!("/proc/{}/task", guest.0.process())).unwrap().flatten();
            let statuses =
                threads.map(|thread| std::fs::read_to_string(thread.path().join("status")).unwrap());
            let ours: Vec<u32> = statuses.filter(|it| !it.starts_with("Name:\tkvm-")).map(filters).collect();
            let inherited = filters(std::fs::read_to_string("/proc/self/status").unwrap());
            assert_eq!(ours, vec![inherited + 2; 1 + usize::from(vcpus)]);
        }
        let guest = Spare::blank().run(warm(&template(), 5));
        assert_eq!((guest.read32(USED), first_byte_of_disk(&guest)), (7, 5));
    }
}

fn filters(status: String) -> u32 {
    status.lines().find_map(|line| line.strip_prefix("Seccomp_filters:\t")).unwrap().parse().unwrap()
}

#[test]
fn a_spare_that_is_not_released_runs_no_guest_and_leaves_no_record() {
    if possible() {
        let (mut parts, file) = (Parts::new(), tempfile::tempfile().unwrap());
        parts.config.exit_record = Some(parts.give("record", file.try_clone().unwrap()));
        let spare = Spare::blank();
        spare.hand_over(parts, &u64::MAX.to_le_bytes());
        drop(spare.socket);
        // A guest that ran would wait for commands.
        assert_eq!((spare.vmm.0.end().code, file.metadata().unwrap().len()), (Some(0), 0));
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
