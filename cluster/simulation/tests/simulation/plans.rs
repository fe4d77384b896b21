//! Tests of the checks of plans.

use std::collections::BTreeMap;

use blixard_agent_api::plan::{NicPlan, OnLeaseEnd};
use blixard_agent_api::{
    BlobRef, Digest, DiskPlan, Epoch, Generation, HostPlan, MountPlan, Run, Start, VmPlan,
};
use blixard_netd_api::{NetworkSpec, NicId, NicSpec, PortSpec, Protocol, Subnet};
use blixard_simulation::plans::{MEMORY, host_name, wrong};
use blixard_vmm_api::config::MacAddr;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::{VmId, VolumeId};

fn blob() -> BlobRef {
    BlobRef { digest: Digest::from_bytes([1; 32]), size_bytes: 1 }
}

fn vm(number: u8, memory_mib: u32, port: PortSpec) -> VmPlan {
    let id = VmId::from_u128(u128::from(number));
    let spec = NicSpec {
        id: NicId::new(id, 0),
        network: "default".into(),
        mac: MacAddr([2, 0, 0, 0, 0, number]),
        addresses: vec![[10, 88, 0, number].into()],
        ports: vec![port],
        outbound: Default::default(),
        standby: false,
    };
    let env = BTreeMap::from([(MEMORY.to_owned(), memory_mib.to_string())]);
    VmPlan {
        vm: id,
        name: format!("vm-{number}"),
        project: "default".into(),
        epoch: Epoch(1),
        run: Run::Running,
        start: Start(1),
        vcpus: 1,
        memory_mib,
        kernel: blob(),
        initramfs: blob(),
        cmdline: String::new(),
        module_image: None,
        image: blob(),
        image_fs: "erofs".into(),
        volume: DiskPlan { size_bytes: 1 << 30 },
        nic: Some(NicPlan { spec, addresses: vec![], gateways: vec![] }),
        resolvers: vec![],
        workload: Some(Command { args: vec!["true".into()], env, ..Command::default() }),
        health: None,
        on_lease_end: OnLeaseEnd::RunOn,
        fork: None,
        has_volume: false,
        replace_grace_ms: None,
        hostname: host_name(memory_mib),
        hosts: BTreeMap::new(),
        ipv4_names_only: false,
        more_nics: vec![],
        domains: None,
        stack: Default::default(),
        mounts: vec![],
        limits: Default::default(),
        growing: vec![],
        shares: vec![],
        devices: Default::default(),
        outbound: None,
        isolated: false,
        inactive: None,
        idle_suspend_ms: None,
        standby: None,
    }
}

fn port(host: u16, count: u16) -> PortSpec {
    PortSpec { protocol: Protocol::Tcp, address: None, host, nic: 80, count }
}

fn plan(generation: u64, vms: Vec<VmPlan>) -> HostPlan {
    let network = NetworkSpec {
        name: "default".into(),
        subnets: vec![Subnet { gateway: [10, 88, 0, 254].into(), prefix: 24 }],
        nat: true,
        mtu: 1500,
        allowed: vec![],
        allowed_ports: vec![],
    };
    HostPlan { generation: Generation(generation), networks: vec![network], vms, ..HostPlan::default() }
}

/// What is wrong with a plan of these VMs, after one with the first VM alone.
fn found(vms: Vec<VmPlan>, has_ended: bool) -> String {
    let before = plan(1, vec![vm(1, 256, port(8000, 2))]);
    wrong(&plan(2, vms), &before, |_, _| has_ended).unwrap_or_default()
}

#[test]
fn ports_that_overlap_and_shared_addresses_are_found() {
    let first = || vm(1, 256, port(8000, 2));
    assert_eq!(found(vec![first(), vm(2, 512, port(8002, 1))], false), "");
    assert!(found(vec![first(), vm(2, 512, port(8001, 1))], false).contains("have the port"));
    let elsewhere = PortSpec { address: Some([192, 0, 2, 1].into()), ..port(8001, 1) };
    assert!(found(vec![first(), vm(2, 512, elsewhere.clone())], false).contains("have the port"));
    let udp = PortSpec { protocol: Protocol::Udp, ..elsewhere };
    assert_eq!(found(vec![first(), vm(2, 512, udp)], false), "");
    let same = VmPlan { nic: first().nic, ..vm(2, 512, port(1, 1)) };
    assert!(found(vec![first(), same], false).contains("have the address"));
}

#[test]
fn partial_updates_and_changes_of_a_running_start_are_found() {
    let resized = || vm(1, 512, port(8000, 2));
    assert!(found(vec![resized()], false).contains("was planned with"));
    assert_eq!(found(vec![resized()], true), "", "a start that has ended is not begun again");
    assert_eq!(found(vec![VmPlan { start: Start(2), ..resized() }], false), "");
    for half in [
        VmPlan { memory_mib: 256, start: Start(2), ..resized() },
        VmPlan { hostname: host_name(256), start: Start(2), ..resized() },
    ] {
        assert!(found(vec![half], false).contains("half applied"));
    }
}

#[test]
fn a_network_or_a_volume_that_is_not_in_the_plan_is_found() {
    let mount = MountPlan {
        volume: VolumeId::from_u128(9),
        path: "/data".into(),
        read_only: false,
        private: false,
        shared: false,
    };
    let mounts = VmPlan { mounts: vec![mount], start: Start(2), ..vm(1, 256, port(1, 1)) };
    assert!(found(vec![mounts], false).contains("volumes false"));
    let mut strange = vm(1, 256, port(1, 1));
    strange.nic.iter_mut().for_each(|nic| nic.spec.addresses = vec![[10, 89, 0, 1].into()]);
    assert!(found(vec![strange], false).contains("network in the plan false"));
}
