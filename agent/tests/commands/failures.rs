//! Starts that cannot succeed. The agent has no `/dev/kvm` here, so a start that passes all other steps fails
//! with [`NO_KVM`].

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use blixard_agent::disk::file::MKFS;
use blixard_agent_api::plan::NicPlan;
use blixard_agent_api::{AgentClient, BlobRef, Digest, Generation, HostPlan, Phase, Start, VmPlan};
use blixard_netd_api::{NetdClient, NetworkSpec, NicId, NicSpec, Subnet};
use blixard_vmm_api::VmId;
use blixard_vmm_api::config::MacAddr;
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use serde_json::{from_value, json};
use sha2::{Digest as _, Sha256};

use crate::host::{AGENT, Host, Mounts, Process, until};

const NO_KVM: &str = "cannot open /dev/kvm";
/// Less than the 30 s for which the agent repeats a step.
const AT_ONCE: Duration = Duration::from_secs(25);

/// An agent with one VM.
struct Case {
    _agent: Process,
    host: Host,
    client: AgentClient,
    plan: HostPlan,
}

impl Case {
    /// Runs a test with its own mounts and its own network.
    fn run(test: fn(&mut Self, &Mounts)) {
        if !blixard_needs::root() {
            return;
        }
        Mounts::with_devices(&[], |mounts| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let host = Host::new();
            host.write("vmm", "content");
            host.write("init", "content");
            let (_agent, client) = host.serve(&["--no-cgroup"]);
            let blob =
                BlobRef { digest: Digest::from_bytes(Sha256::digest("content").into()), size_bytes: 7 };
            client.put_blob(blob, &File::open(host.path("vmm")).unwrap()).unwrap();
            let vm: VmPlan = serde_json::from_str(include_str!("../plan.json")).unwrap();
            let vms = vec![VmPlan { kernel: blob, initramfs: blob, image: blob, ..vm }];
            test(&mut Self { _agent, host, client, plan: HostPlan { vms, ..HostPlan::default() } }, mounts);
        });
    }

    #[track_caller]
    fn assert_start_fails(&mut self, text: &str) {
        let number = self.plan.generation.0 + 1;
        (self.plan.generation, self.plan.vms[0].start) = (Generation(number), Start(number));
        let (begin, mut report) = (Instant::now(), self.client.apply(self.plan.clone()).unwrap());
        while !report.vms.iter().any(|vm| (vm.start, vm.phase) == (Start(number), Phase::Failed)) {
            assert!(begin.elapsed() < AT_ONCE, "{report:#?}");
            report = self.client.observe(report.agent_instance, report.revision, 1000).unwrap();
        }
        let vm = &report.vms[0];
        assert!(vm.reason.as_ref().unwrap().contains(text), "{vm:?}");
        assert_eq!(vm.refused, text == NO_KVM, "the cluster may move a refused VM away from its disk");
    }

    fn mount_volume(&mut self) -> VmId {
        let id = VmId::from_u128(7);
        self.plan.volumes = from_value(json!([{"id": id, "name": "data", "size_bytes": 80 << 20}])).unwrap();
        self.plan.vms[0].mounts = from_value(json!([{"volume": id, "path": "/data"}])).unwrap();
        id
    }

    /// Gives the VM a nic and starts netd, which looks for programs in the folder `bin` first.
    fn connect(&mut self) -> Option<Process> {
        let program = Path::new(AGENT).with_file_name("blixard-netd");
        if !program.exists() {
            blixard_needs::missing("blixard-netd (cargo build -p blixard-netd)");
            return None;
        }
        self.plan.networks = vec![NetworkSpec {
            name: "default".into(),
            subnets: vec![Subnet { gateway: [10, 88, 0, 1].into(), prefix: 16 }],
            nat: true,
            mtu: 1500,
            allowed: vec![],
            allowed_ports: vec![],
        }];
        let (vm, address) = (&mut self.plan.vms[0], [10, 88, 0, 2].into());
        let (id, mac) = (NicId::new(vm.vm, 0), MacAddr([2, 0, 0, 0, 0, 2]));
        let spec = NicSpec {
            id,
            network: "default".into(),
            mac,
            addresses: vec![address],
            ports: vec![],
            outbound: Default::default(),
            standby: false,
        };
        vm.nic = Some(NicPlan { spec, addresses: vec![(address, 16)], gateways: vec![] });
        fs::create_dir("/dev/net").unwrap();
        mknod("/dev/net/tun", SFlag::S_IFCHR, Mode::S_IRWXU, makedev(10, 200)).unwrap();
        let (socket, path) =
            (self.host.path("netd"), format!("{}:/usr/sbin:/usr/bin", self.host.path("bin")));
        let netd = Process::start(Command::new(program).args(["--socket", &socket]).env("PATH", path));
        until(|| "netd does not reply".into(), || NetdClient::new(&socket).await_damage(None).ok());
        Some(netd)
    }

    fn script(&self, name: &str, line: &str) -> String {
        self.host.write(name, &format!("#!/bin/sh\n{line}\n"));
        fs::set_permissions(self.host.path(name), fs::Permissions::from_mode(0o755)).unwrap();
        self.host.path(name)
    }
}

#[test]
fn a_missing_volume_fails_a_start_at_once_and_is_used_again_when_it_is_back() {
    Case::run(|case, _| {
        let (own, named) = (case.plan.vms[0].vm, case.mount_volume());
        case.assert_start_fails(NO_KVM);
        for (id, text) in [(own, "its volume is missing"), (named, "the volume data is missing")] {
            let (file, away) = (case.host.path(&format!("state/volumes/{id}.img")), case.host.path("away"));
            fs::rename(&file, &away).unwrap();
            case.assert_start_fails(text);
            case.assert_start_fails(text);
            assert!(!Path::new(&file).exists());
            fs::rename(&away, &file).unwrap();
            case.assert_start_fails(NO_KVM);
        }
    });
}

#[test]
fn a_refusal_of_mkfs_fails_a_start_at_once_with_its_words() {
    Case::run(|case, mounts| {
        let mkfs = MKFS.into_iter().find(|path| Path::new(path).exists()).unwrap();
        fs::copy(mkfs, case.host.path("mkfs.ext4")).unwrap();
        let broken =
            case.script("broken", &format!("exec {} -O unheard_of \"$@\"", case.host.path("mkfs.ext4")));
        let check = |case: &mut Case, context: &str| {
            mounts.replace(mkfs, &broken);
            case.assert_start_fails(&format!("{context}mkfs.ext4 failed: Invalid filesystem option"));
            umount2(mkfs, MntFlags::MNT_DETACH).unwrap();
            case.assert_start_fails(NO_KVM);
        };
        check(case, "");
        case.mount_volume();
        check(case, "cannot create the volume data: ");
    });
}

#[test]
fn a_rejected_ruleset_fails_a_start_at_once_with_the_words_of_nft() {
    Case::run(|case, _| {
        // The real nft gets a wrong line after each ruleset.
        let broken = case.host.path("broken");
        case.host.write("broken", "unheard of\n");
        case.script("bin/nft", &format!("PATH=/usr/sbin:/usr/bin; cat - {broken} | nft \"$@\""));
        let Some(_netd) = case.connect() else { return };
        case.assert_start_fails("syntax error");
        case.assert_start_fails("syntax error");
        case.host.write("broken", "");
        case.assert_start_fails(NO_KVM);
    });
}

#[test]
fn a_subnet_that_the_host_uses_fails_a_start_at_once_but_that_of_a_removed_network_does_not() {
    Case::run(|case, _| {
        let ip = |words: &str| assert!(Command::new("ip").args(words.split(' ')).status().unwrap().success());
        ip("link add other type bridge");
        ip("address add 10.88.0.1/16 dev other");
        let Some(_netd) = case.connect() else { return };
        case.assert_start_fails("of the interface other");
        ip("link delete other");
        case.assert_start_fails(NO_KVM);
        case.plan.networks[0].name = "next".into();
        case.plan.vms[0].nic.as_mut().unwrap().spec.network = "next".into();
        case.assert_start_fails(NO_KVM);
    });
}
