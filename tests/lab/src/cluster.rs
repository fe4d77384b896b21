//! All hosts of a lab or a rig, as one cluster.

use std::path::Path;

use crate::{Host, STATE, eventually, guest_kernel, is_lab, until};

/// Settings that an operator of slow hosts would choose. In a rig, a node takes ten seconds to restart.
const SLOW: &str =
    "BLIXARD_NODE_ELECTION_TIMEOUT=1000 BLIXARD_NODE_LEASE=40000 BLIXARD_NODE_TIMEOUTS_MOVE_PAUSE_MS=60000";
/// Scenarios run many VMs, whose sizes must not depend on the machine.
pub const SMALL_DEFAULTS: &str = "BLIXARD_NODE_SMALL_DEFAULTS=true";
/// The host that answers questions about the cluster.
const FIRST: Host = Host(0);

/// The hosts. If this is dropped during a panic, it prints their state and their logs.
pub struct Cluster {
    hosts: Vec<Host>,
}

/// Identifies one run of a guest: its host, the process of its VMM, and the boot id of its kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Life {
    host: Host,
    vmm: String,
    boot: String,
}

impl Cluster {
    /// The hosts of the lab or rig in which this process runs. Their services do not run yet.
    pub fn here() -> Self {
        // Scenarios erase disks and set the clock.
        assert!(Path::new("/etc/rig/segment").exists(), "this runs only on a host of a lab or a rig");
        let count = std::env::var("RIG_HOSTS").unwrap().split_whitespace().count();
        Self { hosts: (0..count).map(Host).collect() }
    }

    /// Starts the services. Each host is then a cluster of its own.
    pub fn start(&self) {
        self.on_all(|host| {
            if !is_lab() {
                host.configure(&format!("{SLOW} {SMALL_DEFAULTS}"));
            }
            host.start();
        });
    }

    /// Starts the services, and joins the hosts as an operator does. A single host stays on its own.
    pub fn form(&self) {
        self.start();
        if self.hosts.len() == 1 {
            return;
        }
        self.init();
        for &host in &self.hosts[1..] {
            let token = FIRST.blixard(&["cluster", "token", "create"]).good();
            host.blixard(&["join", token.trim(), &format!("--address={}:7440", host.ip())]).good();
        }
        if self.hosts.len() >= 3 {
            eventually("three hosts vote", || FIRST.get("/v1/cluster"), |all| !all["voters"][2].is_null());
        }
        self.on_all(|host| self.until_up(host));
    }

    /// Lets other hosts join host 0.
    pub fn init(&self) {
        // A lab uses the kernel of this machine.
        let is_plain = is_lab() && FIRST.sh("unshare --net ip link add wg0 type wireguard").code != 0;
        // Released versions have no mesh.
        let has_mesh = FIRST.blixard(&["cluster", "mesh"]).code == 0;
        let trust = if is_plain && has_mesh { "--trusted-network" } else { "" };
        FIRST.sh(&format!("blixard cluster init --address={}:7440 {trust}", FIRST.ip())).good();
    }

    /// Imports the image `busybox` and a default kernel on host 0, unless the hosts started with them. Waits
    /// until all hosts have the kernel.
    pub fn import(&self) {
        if !FIRST.get("/v1/kernels/default").is_null() {
            return;
        }
        FIRST.import("busybox");
        let release = guest_kernel();
        let (kernel, modules) = (format!("/boot/vmlinuz-{release}"), format!("/lib/modules/{release}"));
        let import = ["kernel", "import", "--name", "default", "--kernel", &kernel, "--modules", &modules];
        // The leader of a rig can be too busy with the copies to answer in time.
        eventually("the leader answers", || FIRST.blixard(&import), |it| !it.err.contains("(unavailable, "))
            .good();
        // A kernel has three files. Only three hosts keep the image.
        let files = if self.hosts.len() <= 3 { 4 } else { 3 };
        let members = FIRST.get("/v1/cluster")["nodes"].as_u64().unwrap();
        self.on_all(|host| {
            if host.0 as u64 >= members {
                return;
            }
            host.until(&format!("[ $(ls {STATE}/agent/blobs | grep -vc incoming) -ge {files} ]"));
        });
    }

    /// The first `N` hosts.
    pub fn hosts<const N: usize>(&self) -> [Host; N] {
        *self.hosts.first_chunk().unwrap()
    }

    /// Does this for all hosts at the same time.
    pub fn on_all(&self, work: impl Fn(Host) + Sync) {
        let work = &work;
        std::thread::scope(|scope| {
            for &host in &self.hosts {
                scope.spawn(move || work(host));
            }
        });
    }

    /// Waits until a host's node takes part in the cluster, and its agent enforces leases.
    #[track_caller]
    pub fn until_up(&self, host: Host) {
        host.catch_up();
        eventually("the host is up", || FIRST.node(host), |it| it["status"] == "up" && it["leased"] == true);
    }

    fn named(&self, name: &serde_json::Value) -> Option<Host> {
        self.hosts.iter().copied().find(|host| *name == host.name())
    }

    /// The host on which a VM is placed.
    pub fn place(&self, vm: &str) -> Option<Host> {
        self.named(&FIRST.vm(vm)["node"])
    }

    /// Makes a host's node the leader.
    #[track_caller]
    pub fn make_leader(&self, host: Host) {
        until("the host leads", || {
            let leader = self.named(&FIRST.get("/v1/cluster")["leader"]);
            if let Some(other) = leader.filter(|leader| *leader != host) {
                other.blixard(&["cluster", "transfer-leader", &host.name()]);
            }
            leader == Some(host)
        });
    }

    /// The folder of a VM's cgroup. It is the same on each host.
    pub fn cgroup(&self, vm: &str) -> String {
        format!("/sys/fs/cgroup/blixard/vm-{}", FIRST.vm(vm)["id"].as_str().unwrap())
    }

    /// The present run of a VM. It waits until the guest answers.
    #[track_caller]
    pub fn life(&self, vm: &str) -> Life {
        let host = eventually("the VM has a host", || self.place(vm), Option::is_some).unwrap();
        let boot = host.retry(&["exec", vm, "cat", "/proc/sys/kernel/random/boot_id"]);
        Life { host, boot, vmm: host.sh(&format!("sort {}/cgroup.procs", self.cgroup(vm))).good() }
    }

    /// Whether the processes of a VM on this host use no processor time for two seconds.
    #[track_caller]
    pub fn stands_still(&self, host: Host, vm: &str) -> bool {
        let usage = format!("head -n 1 {}/cpu.stat", self.cgroup(vm));
        let both = host.sh(&format!("{usage} && sleep 2 && {usage}")).good();
        both.lines().next() == both.lines().nth(1)
    }
}

/// Prints what helps to understand a failure.
const REPORT: &str = r#"show() { timeout 20 blixard "$@" 2>&1; }
    show node ls; show ps -a -o wide
    for vm in $(timeout 20 blixard ps -a -o name | head -n 5); do
        echo "-- the log of $vm"; show logs --stream all --tail 100 "$vm"
    done"#;

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        eprintln!("{}", FIRST.sh(REPORT).out);
        for host in &self.hosts {
            let log = host.log();
            let lines: Vec<&str> = log.lines().filter(|line| !line.contains(" INFO request: ")).collect();
            let last = lines[lines.len().saturating_sub(60)..].join("\n  | ");
            eprintln!("-- the services of {}\n  | {last}", host.name());
        }
    }
}
