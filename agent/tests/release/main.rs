//! An agent can open everything that a release has stored.
//!
//! `release.tar.gz` contains the state folder of a killed agent of commit 4288c88, and the disk of a pool.
//! `release.json` is the last report of that agent. `lifecycle/release.rs` wrote both, and says how to do it
//! for another release.
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, clippy::print_stderr))]

mod recorded;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent::disk::index::{Index, Use};
use blixard_agent_api::{
    AgentClient, AgentError, Epoch, Generation, HostPlan, HostReport, Phase, ProblemKind, Start, VmReport,
};
use blixard_ipc::Listener;
use blixard_netd_api::{Inventory, NicId, Reply, Request};
use blixard_tests::patience::Patience;
use blixard_vmm_api::{ExitReason, VmId};

const MIB: u64 = 1 << 20;

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(name)
}

/// Unpacks `state` or `pool`.
fn unpack(folder: &Path, name: &str) {
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf"]).arg(data("release.tar.gz")).arg("-C").arg(folder).arg(name);
    assert!(tar.status().unwrap().success(), "{tar:?}");
}

fn vm(number: u128) -> VmId {
    VmId::from_parts(1_795_000_000_000, number)
}

/// Answers an agent as if it did everything, and notes the requests.
fn serve_as_netd(listener: &Listener, requests: &Mutex<Vec<Request>>) {
    loop {
        let connection = listener.accept().unwrap();
        while let Ok(Some(message)) = connection.receive(1 << 16, None) {
            let request: Request = message.decode().unwrap();
            let reply = match request {
                Request::List => Reply::Inventory(Inventory::default()),
                _ => Reply::Done,
            };
            requests.lock().unwrap().push(request);
            // The agent may have been killed.
            let _ = connection.send(&reply, &[], Instant::now() + Duration::from_secs(10));
        }
    }
}

/// Returns the requests that the agent of this folder sends to netd.
fn start_netd(folder: &Path) -> Arc<Mutex<Vec<Request>>> {
    std::fs::create_dir(folder.join("run")).unwrap();
    let listener = Listener::bind(&folder.join("run/netd.sock"), 0o600).unwrap();
    let requests = Arc::new(Mutex::new(vec![]));
    let noted = Arc::clone(&requests);
    // Ends with the test's process.
    thread::spawn(move || serve_as_netd(&listener, &noted));
    requests
}

struct Agent {
    folder: tempfile::TempDir,
    process: Child,
    client: AgentClient,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Agent {
    fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    /// An agent that has no VMM, so it can start nothing.
    fn run(folder: &Path) -> Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard-agent"));
        command.arg("--state").arg(folder.join("state")).arg("--run").arg(folder.join("run"));
        command.arg("--vmm").arg(folder.join("none")).arg("--node-lease").arg(folder.join("lease.json"));
        command.args(["--init", "/bin/sh", "--no-cgroup"]).env("RUST_LOG", "error").spawn().unwrap()
    }

    fn start(folder: tempfile::TempDir) -> Self {
        let client = AgentClient::new(folder.path().join("run/agent.sock"));
        Self { process: Self::run(folder.path()), client, folder }
    }

    fn restart(&mut self) {
        self.kill();
        self.process = Self::run(self.folder.path());
    }

    fn until(&mut self, what: &str, wanted: impl Fn(&HostReport) -> bool) -> HostReport {
        let mut patience = Patience::new(Duration::from_secs(20));
        loop {
            let report = self.client.observe(0, 0, 0);
            match report {
                Ok(report) if wanted(&report) => return report,
                _ => {}
            }
            assert_eq!(self.process.try_wait().unwrap(), None, "the agent has ended");
            assert!(!patience.is_over(), "not {what}: {report:#?}");
            thread::sleep(Duration::from_millis(10));
        }
    }
}

fn eventually(what: &str, is_so: impl Fn() -> bool) {
    let mut patience = Patience::new(Duration::from_secs(20));
    while !is_so() {
        assert!(!patience.is_over(), "not so: {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

fn of(report: &HostReport, number: u128) -> &VmReport {
    report.vms.iter().find(|found| found.vm == vm(number)).unwrap()
}

fn begins_with(file: &Path, text: &str) -> bool {
    let mut found = vec![0; text.len()];
    File::open(file).unwrap().read_exact_at(&mut found, 0).unwrap();
    found == text.as_bytes()
}

#[test]
fn all_vms_of_the_first_release_are_there_as_they_were_with_their_volumes() {
    if !blixard_needs::root() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    unpack(folder.path(), "state");
    let requests = start_netd(folder.path());
    let before: HostReport = serde_json::from_slice(&std::fs::read(data("release.json")).unwrap()).unwrap();
    let state = folder.path().join("state");

    let mut agent = Agent::start(folder);
    let settled = |report: &HostReport| {
        report.vms.len() == 7
            && report.vms.iter().all(|vm| !matches!(vm.phase, Phase::Stopping | Phase::Preparing))
    };
    let after = agent.until("settled", settled);
    assert_eq!((after.generation, after.leased, &after.missing), (Generation(5), true, &vec![]));
    assert_eq!(after.blobs, before.blobs);

    // Those that ran have ended: for this agent, the host has rebooted.
    for (number, start) in [(1, 3), (6, 1), (7, 1)] {
        let (old, new) = (of(&before, number), of(&after, number));
        assert_eq!((old.phase, new.phase), (Phase::Running, Phase::Failed), "{number}");
        assert_eq!(new.reason.as_deref(), Some("the host rebooted while it ran"));
        assert_eq!((new.epoch, new.start), (Epoch(1), Start(start)), "{number}");
        assert!(new.started_at_ms.is_some() && new.started_at_ms == old.started_at_ms);
    }
    // The others are as they were.
    for (number, start, phase, exit) in [
        (3, 1, Phase::Stopped, Some(ExitReason::PowerOff)),
        (4, 1, Phase::Failed, None),
        (8, 0, Phase::Suspended, None),
        (9, 2, Phase::Stopped, Some(ExitReason::PowerOff)),
    ] {
        let new = of(&after, number);
        assert_eq!((new.start, new.phase, &new.exit), (Start(start), phase, &exit), "{number}");
        // The durations of steps are not stored.
        assert_eq!(*new, VmReport { steps: vec![], ..of(&before, number).clone() });
    }
    assert!(of(&after, 4).reason.as_ref().unwrap().contains("exit code 9"));

    // The disk of the VM that was leaving is kept.
    let [kept] = after.kept.as_slice() else { panic!("{:?}", after.kept) };
    assert_eq!((kept.vm, kept.epoch, kept.size_bytes), (vm(2), Epoch(1), 64 * MIB));
    let volumes = [
        (vm(1), "web", 32),
        (kept.id, "leaving", 64),
        (vm(3), "db", 16),
        (vm(4), "", 64),
        (vm(6), "base", 16),
        (vm(7), "base", 16),
        (vm(9), "", 64),
    ];
    let check_volumes = || {
        for (id, text, mib) in volumes {
            let path = state.join(format!("volumes/{id}.img"));
            assert_eq!(std::fs::metadata(&path).unwrap().len(), mib * MIB, "{text}");
            assert!(begins_with(&path, text), "{text}");
        }
        let snapshot = state.join("snapshots/kept").join(vm(1001).to_string());
        assert!(
            begins_with(&snapshot.join("volume"), "base") && begins_with(&snapshot.join("memory"), "base")
        );
    };
    check_volumes();

    // Its nics are removed, and its network is there again.
    for number in [1, 2] {
        let removal = Request::RemoveNic { id: NicId::new(vm(number), 0) };
        eventually("a nic is removed", || requests.lock().unwrap().contains(&removal));
    }
    let is_network = |request: &Request| matches!(request, Request::EnsureNetwork(n) if n.name == "default");
    eventually("the network is created", || requests.lock().unwrap().iter().any(is_network));
    // The snapshot gets an owner, so it stays when its VM leaves this host for a while.
    let owner = state.join(format!("snapshots/kept/{}/{}", vm(1001), vm(8)));
    eventually("the snapshot has an owner", || owner.exists());

    // What this agent has written in the meantime opens, too.
    agent.restart();
    let again = agent.until("settled", settled);
    assert_eq!((&again.vms, &again.kept, again.generation), (&after.vms, &after.kept, after.generation));
    check_volumes();
    let older = agent.client.apply(HostPlan { generation: Generation(4), ..HostPlan::default() });
    assert!(matches!(older, Err(AgentError::Refused(problem)) if problem.kind == ProblemKind::Stale));
}

#[test]
fn the_index_of_a_pool_of_the_first_release_names_the_same_volumes() {
    let folder = tempfile::tempdir().unwrap();
    unpack(folder.path(), "pool");
    let open = || {
        let disk = File::options().read(true).write(true).open(folder.path().join("pool")).unwrap();
        let size = disk.metadata().unwrap().len();
        (Index::read(disk, size).unwrap().unwrap(), size)
    };
    let (mut index, size) = open();
    assert_eq!((index.damaged(), size), (0, 300 * MIB));
    let mut expected = vec![
        (Use::Disk(vm(1)), 64),
        (Use::Disk(vm(2)), 32),
        (Use::Saved(vm(1001)), 64),
        (Use::Template, 64),
        (Use::Template, 32),
        (Use::Template, 16),
    ];
    let found: BTreeMap<u32, _> = index.entries().collect();
    for entry in found.values() {
        let at = expected.iter().position(|(of, mib)| (*of, mib * MIB) == (entry.of, entry.size_bytes));
        assert!(entry.whole, "{entry:?}");
        expected.remove(at.unwrap_or_else(|| panic!("{entry:?}")));
    }
    assert_eq!(expected, []);
    // Metadata and data are where they were: 16 MiB at 8 MiB, and the rest.
    let layout = index.layout(size).unwrap();
    let pieces = [layout.metadata(), layout.data()].concat();
    let pieces: Vec<(u64, u64)> =
        pieces.iter().map(|piece| (piece.begin / MIB, piece.length / MIB)).collect();
    assert_eq!(pieces, [(8, 16), (24, 276)]);
    // A new volume gets a number that none of them has.
    let new = index.begin(Use::Disk(vm(5)), 16 * MIB).unwrap();
    assert!(!found.contains_key(&new));
    assert_eq!(open().0.entries().count(), found.len() + 1);
}
