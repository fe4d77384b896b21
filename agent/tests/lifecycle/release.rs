//! Writes what an agent stores, for `tests/release/main.rs`.
//!
//! To do this for another release, put this test program and the release's `blixard-agent` and `blixard-netd`
//! into a folder, and run them in the rig. `BIN` stands for the full path of
//! `target/x86_64-unknown-linux-musl/debug`:
//!
//! ```text
//! blixard-rig run --share FOLDER:BIN --share agent/tests:/tests -- BIN/agent_lifecycle release /tests
//! ```

use std::fs::File;
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use blixard_agent_api::plan::{NicPlan, OnLeaseEnd};
use blixard_agent_api::{DiskPlan, ForkPlan, Generation, HostPlan, Phase, Run, Start, VmPlan};
use blixard_netd_api::{NetworkSpec, NicId, NicSpec, Subnet};
use blixard_vmm_api::VmId;
use blixard_vmm_api::config::MacAddr;

use super::agent::{Agent, of, vm, with_content};

const MIB: u64 = 1 << 20;

/// Writes `release.json`, the last report, and `release.tar.gz`, the state folder and the disk of a pool.
pub fn write(to: &Path) {
    let agent = vms(to);
    write_pool(&agent.path("pool"));
    let folder = agent.folder.path().to_str().unwrap();
    // Tar is slow on a shared folder.
    let packed = agent.path("release.tar.gz");
    let options = ["--sort=name", "--sparse", "--hole-detection=raw", "--exclude=lock", "-czf"];
    let what = [packed.to_str().unwrap(), "-C", folder, "state", "pool"];
    run("tar", &[&options[..], &what].concat());
    std::fs::copy(packed, to.join("release.tar.gz")).unwrap();
}

fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn boottime_ms() -> u64 {
    let time = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).unwrap();
    u64::try_from(time.tv_sec()).unwrap() * 1000
}

/// A VM with a volume of this many MiB.
fn sized(mib: u64, vm: VmPlan) -> VmPlan {
    VmPlan { volume: DiskPlan { size_bytes: mib * MIB }, ..vm }
}

pub fn with_nic(vm: VmPlan, number: u8) -> VmPlan {
    let address = IpAddr::from([10, 88, 0, number]);
    let spec = NicSpec {
        id: NicId::new(vm.vm, 0),
        network: "default".into(),
        mac: MacAddr([2, 0, 0, 0, 0, number]),
        addresses: vec![address],
        ports: vec![],
        outbound: Default::default(),
        standby: false,
    };
    let gateways = vec![IpAddr::from([10, 88, 0, 1])];
    VmPlan { nic: Some(NicPlan { spec, addresses: vec![(address, 16)], gateways }), ..vm }
}

fn fork(of: &VmPlan, snapshot: u128, vm: VmPlan) -> VmPlan {
    let snapshot = VmId::from_parts(1_795_000_000_000, snapshot);
    let fork = Some(ForkPlan { of: of.vm, start: of.start, snapshot });
    VmPlan { volume: of.volume, fork, ..vm }
}

fn suspended(vm: VmPlan) -> VmPlan {
    VmPlan { start: Start(0), run: Run::Stopped { grace_ms: 0 }, ..vm }
}

pub fn plan(generation: u64, vms: &[&VmPlan]) -> HostPlan {
    let network = NetworkSpec {
        name: "default".into(),
        subnets: vec![Subnet { gateway: IpAddr::from([10, 88, 0, 1]), prefix: 16 }],
        nat: true,
        mtu: 1500,
        allowed: vec![],
        allowed_ports: vec![],
    };
    HostPlan {
        generation: Generation(generation),
        networks: vec![network],
        vms: vms.iter().map(|vm| (*vm).clone()).collect(),
        ..HostPlan::default()
    }
}

/// VMs in all phases, on a host whose agent was killed.
fn vms(to: &Path) -> Agent {
    let mut agent = Agent::new();
    let programs = Path::new(env!("CARGO_BIN_EXE_blixard-agent")).parent().unwrap();
    let mut netd = Command::new(programs.join("blixard-netd"));
    let mut netd = netd.arg("--socket").arg(agent.path("run/netd.sock")).spawn().unwrap();
    with_content(&agent);
    let mut web = VmPlan { on_lease_end: OnLeaseEnd::Freeze, ..with_nic(sized(32, vm(1, "web")), 2) };
    let leaving = with_nic(vm(2, "leaving"), 3);
    let mut db = sized(16, vm(3, "db"));
    let (failed, gone) = (vm(4, "silent"), vm(5, "gone"));
    let base = sized(16, vm(6, "base"));
    let copy = fork(&base, 1000, vm(7, "copy"));
    let warm = suspended(fork(&base, 1001, vm(8, "warm")));
    let mut short = vm(9, "short");

    agent.client.apply(plan(1, &[&web, &leaving, &db, &failed, &gone, &base, &short])).unwrap();
    for vm in [&web, &leaving, &db, &gone, &base] {
        agent.until_phase(vm.vm, Phase::Running);
        let volume = agent.path(&format!("state/volumes/{}.img", vm.vm));
        File::options().write(true).open(volume).unwrap().write_all_at(vm.name.as_bytes(), 0).unwrap();
    }
    agent.until_phase(failed.vm, Phase::Failed);
    agent.until_phase(short.vm, Phase::Stopped);
    agent.client.renew(Some(boottime_ms() + 500_000), Generation(1)).unwrap();
    agent.client.apply(plan(2, &[&web, &leaving, &db, &failed, &gone, &base, &short, &copy, &warm])).unwrap();
    agent.until_phase(copy.vm, Phase::Running);
    agent.until_phase(warm.vm, Phase::Suspended);
    (web.start, short.start) = (Start(2), Start(2));
    agent.client.apply(plan(3, &[&web, &leaving, &db, &failed, &gone, &base, &short, &copy, &warm])).unwrap();
    let is = |report: &_, vm: &VmPlan, phase| {
        of(report, vm.vm).is_some_and(|found| found.start == vm.start && found.phase == phase)
    };
    agent.until("second start", |report| {
        is(report, &web, Phase::Running) && is(report, &short, Phase::Stopped)
    });

    // A new agent rewrites the ledger, and then appends to it.
    agent.restart();
    web.start = Start(3);
    db.run = Run::Stopped { grace_ms: 20_000 };
    agent.client.apply(plan(4, &[&web, &leaving, &db, &failed, &base, &short, &copy, &warm])).unwrap();
    agent.until("third start", |report| {
        let is_gone = of(report, gone.vm).is_none();
        is_gone && is(report, &web, Phase::Running) && is(report, &db, Phase::Stopped)
    });
    // Without netd, a VM with a nic cannot be removed completely.
    netd.kill().unwrap();
    netd.wait().unwrap();
    agent.client.apply(plan(5, &[&web, &db, &failed, &base, &short, &copy, &warm])).unwrap();
    let report = agent.until("leaving", |report| {
        let waits = |reason: &String| reason.contains("netd");
        let leaving = of(report, leaving.vm).unwrap();
        leaving.vmm_pid.is_none()
            && leaving.reason.as_ref().is_some_and(waits)
            && [&web, &base, &copy].iter().all(|vm| is(report, vm, Phase::Running))
    });
    agent.kill();
    std::fs::write(to.join("release.json"), serde_json::to_vec_pretty(&report).unwrap()).unwrap();
    agent
}

/// Writes the disk of a pool, whose agent had some volumes and removed one.
fn write_pool(path: &Path) {
    File::create(path).unwrap().set_len(300 * MIB).unwrap();
    let disk = run("losetup", &["--find", "--show", path.to_str().unwrap()]).trim().to_owned();
    let mut agent = Agent::new();
    agent.options = vec!["--pool".into(), disk.clone()];
    agent.restart();
    with_content(&agent);
    let (a, b, gone) = (vm(1, "a"), sized(32, vm(2, "b")), sized(16, vm(3, "gone")));
    let warm = suspended(fork(&a, 1001, vm(4, "warm")));
    let without_network =
        |generation, vms: &[&VmPlan]| HostPlan { networks: vec![], ..plan(generation, vms) };
    agent.client.apply(without_network(1, &[&a, &gone])).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    agent.until_phase(gone.vm, Phase::Running);
    agent.client.apply(without_network(2, &[&a, &b, &warm])).unwrap();
    agent.until_phase(b.vm, Phase::Running);
    agent.until_phase(warm.vm, Phase::Suspended);
    let [a, b] = [a, b].map(|vm| VmPlan { run: Run::Stopped { grace_ms: 20_000 }, ..vm });
    agent.client.apply(without_network(3, &[&a, &b, &warm])).unwrap();
    agent.until("stopped", |report| {
        let all = [&a, &b].iter().all(|vm| of(report, vm.vm).is_some_and(|vm| vm.phase == Phase::Stopped));
        all && report.vms.len() == 3
    });
    agent.kill();
    run("dmsetup", &["remove_all"]);
    run("losetup", &["--detach", &disk]);
}
