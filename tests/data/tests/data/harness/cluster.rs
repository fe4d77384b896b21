//! Hosts and their services. The nodes talk over loopback, and each netd has its own network namespace.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::TcpListener;
use std::ops::Deref;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, thread};

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::enclosure::{FOLDER, ON_DISK};
use super::kernel::fake_kernel;
use super::user::Process;
use super::{User, until};

const SERVICES: [&str; 3] = ["netd", "agent", "node"];
/// The folder of the scripts that run Ceph, and of the stand-in for the kernel's client.
pub const CEPH_SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../ceph");
/// The number of user ids for the VMs of a host.
const UIDS: u32 = 10_000;

/// The hosts of a test. It also acts as the administrator on host 1.
pub struct Cluster {
    root: User,
    node_options: &'static str,
    services: RefCell<BTreeMap<(&'static str, u32), Process>>,
    /// The names of all VMs that were listed so far, by id.
    names: RefCell<BTreeMap<String, Value>>,
}

impl Deref for Cluster {
    type Target = User;

    fn deref(&self) -> &User {
        &self.root
    }
}

impl Cluster {
    pub fn new(node_options: &'static str) -> Self {
        fs::write("init", "an init program").unwrap();
        Self { root: User::root(), node_options, services: RefCell::default(), names: RefCell::default() }
    }

    /// Gives all services one reserve of disk space. Each would otherwise fill 16 MiB of memory at each
    /// start and twice a minute. Call this first, and only if the test fills no disk.
    pub fn share_reserve(hosts: u32) {
        for folder in (1..=hosts).flat_map(|host| [format!("{host}/agent"), format!("{host}/node")]) {
            fs::create_dir_all(&folder).unwrap();
            symlink(ON_DISK, format!("{folder}/blixard.reserve")).unwrap();
        }
    }

    /// Creates the cluster, with a kernel and the image `img`.
    pub fn form(&self, hosts: u32) {
        (1..=hosts).for_each(|host| self.add_host(host));
        self.until_formed(hosts);
        import_kernel(self);
        self.image("img", "img");
    }

    /// Like [`User::image`], for all projects.
    #[track_caller]
    pub fn image(&self, name: &str, version: &str) {
        self.root.image(&format!("{name} --common"), version);
    }

    /// Starts a host as a cluster of its own, with a kernel. Returns its administrator.
    pub fn add_cluster(&self, host: u32) -> User {
        self.prepare_boot(host);
        SERVICES.into_iter().for_each(|service| self.start(service, host));
        self.until_serves(host);
        import_kernel(&self.on(host));
        self.on(host)
    }

    /// Starts a host as it is after an installation, so that it can `join`. Returns its administrator.
    pub fn add_host_without_address(&self, host: u32) -> User {
        self.prepare_boot(host);
        self.good(format!("touch {host}/no-address"));
        SERVICES.into_iter().for_each(|service| self.start(service, host));
        self.until_serves(host);
        self.on(host)
    }

    /// Waits until a cluster of this size has its voters and leases.
    pub fn until_formed(&self, hosts: u32) {
        (1..=hosts).for_each(|host| self.until_serves(host));
        until("all vote", || hosts < 3 || !self.get("/v1/cluster")["voters"][2].is_null());
        for host in (1..=hosts).filter(|_| hosts > 1) {
            until("the node has a lease", || self.get(format!("/v1/nodes/n{host}"))["leased"] == true);
        }
        // The suspicion of a node that was away can reach the log just after its return.
        let are_up = || {
            (1..=hosts).all(|host| self.get(format!("/v1/nodes/n{host}?linearizable=true"))["status"] == "up")
        };
        until("all nodes stay up", || {
            hosts == 1
                || (0..4).all(|_| {
                    thread::sleep(Duration::from_millis(250));
                    are_up()
                })
        });
    }

    /// Lets the mesh form on any kernel. No packet passes it, because the hosts' namespaces are not linked.
    pub fn with_mesh(&self, hosts: u32) {
        self.good("blixard cluster mesh --trusted-network --range 10.47.192.0/18");
        self.until(format!("[ $(blixard -o name cluster mesh | wc -l) = {hosts} ]"));
    }

    /// Keeps all hosts out of the mesh on any kernel, with an address in the range of the tunnels.
    pub fn without_mesh(&self) {
        self.good("for net in */net; do nsenter --net=$net ip address add 10.47.0.1/32 dev lo; done");
        self.good("blixard cluster mesh --trusted-network --range 10.47.0.0/18");
        assert_eq!(self.good("blixard -o name cluster mesh").trim(), "");
    }

    pub fn add_host(&self, host: u32) {
        self.prepare_boot(host);
        self.start("netd", host);
        self.start("agent", host);
        let join = (host > 1).then(|| format!("--join {}", self.good("blixard -q cluster token create")));
        self.start_with("node", host, &join.unwrap_or_default());
        self.until_serves(host);
    }

    #[track_caller]
    pub fn until_serves(&self, host: u32) {
        until(&format!("n{host} serves"), || {
            let health = self.on(host).get("/v1/health");
            health["ready"] == true && health["agent"] == true
        });
    }

    /// Starts `node`, `agent`, `netd` or `rbd`, and does not wait for it. VMs get cgroups only if the host's
    /// folder has a link `cgroup`.
    pub fn start(&self, service: &'static str, host: u32) {
        self.start_with(service, host, "");
    }

    pub fn start_with(&self, service: &'static str, host: u32, options: &str) {
        println!("[{service} {host} starts]");
        let at = format!("{FOLDER}/{host}");
        let cgroup = fs::read_link(format!("{at}/cgroup"))
            .map_or("--no-cgroup".into(), |root| format!("--cgroup {} --no-limits", root.display()));
        let has_address = !Path::new(&format!("{at}/no-address")).exists();
        let address = if has_address { format!("--address 127.0.0.1:744{host}") } else { String::new() };
        let has_group = Path::new(&format!("{at}/own-group")).exists();
        let group =
            if has_group { format!("setpriv --keep-groups --regid 744{host}") } else { String::new() };
        let command = match service {
            "netd" => format!("nsenter --net={at}/net blixard-netd --socket {at}/run/netd.sock"),
            "agent" => format!(
                "blixard-agent --state {at}/agent --run {at}/run --vmm \"$VMM\" {cgroup} --templates 0 \
                --init {FOLDER}/init --uid-base {} --uid-count {UIDS} --shares {at}/shares",
                first_uid(host)
            ),
            "node" => format!(
                "{group} env BLIXARD_NODE_SMALL_DEFAULTS=true \
                blixard-node --state {at}/node --agent {at}/run/agent.sock --socket {at}/api.sock --init {FOLDER}/init \
                --name n{host} {address} --resolver 192.0.2.53 {}",
                self.node_options
            ),
            "krbd" => format!("sh {CEPH_SCRIPTS}/host.sh boot"),
            "rbd" => format!(
                "sh {CEPH_SCRIPTS}/host.sh run {} blixard-rbd --socket {at}/run/rbd.sock --run {at}/run/rbd",
                self.pid("krbd", host).unwrap()
            ),
            _ => panic!("there is no service {service}"),
        };
        let script = format!(
            "exec >>{at}/{service}.log 2>&1 unshare --mount --propagation slave sh -ec '\
            mount --bind {at}/run/boot-id /proc/sys/kernel/random/boot_id; exec {command} {options}'"
        );
        let child = self.script(&script).env("VMM", env::current_exe().unwrap()).spawn().unwrap();
        assert!(
            self.services.borrow_mut().insert((service, host), Process(child)).is_none(),
            "it runs already"
        );
    }

    /// The process of a service, unless that is stopped.
    pub fn pid(&self, service: &'static str, host: u32) -> Option<Pid> {
        Some(Pid::from_raw(self.services.borrow().get(&(service, host))?.0.id().cast_signed()))
    }

    pub fn signal(&self, service: &'static str, host: u32, signal: Signal) {
        println!("[{service} {host} gets {signal}]");
        kill(self.pid(service, host).unwrap(), signal).unwrap();
    }

    fn end(&self, service: &'static str, host: u32, signal: Signal) {
        self.signal(service, host, signal);
        let mut process = self.services.borrow_mut().remove(&(service, host)).unwrap();
        until("the service has ended", || process.0.try_wait().unwrap().is_some());
    }

    pub fn stop(&self, service: &'static str, host: u32) {
        self.end(service, host, Signal::SIGTERM);
    }

    pub fn kill(&self, service: &'static str, host: u32) {
        self.end(service, host, Signal::SIGKILL);
    }

    pub fn restart(&self, service: &'static str, host: u32) {
        self.stop(service, host);
        self.start(service, host);
        self.until_serves(host);
    }

    /// Ends all processes of these hosts at once. Guests lose their caches; the hosts' files stay complete.
    pub fn power_off(&self, hosts: &[u32]) {
        println!("[hosts {hosts:?} are switched off]");
        // The programs that `blixard-rbd` runs share the mounts of the kernel's stand-in.
        let clients = hosts.iter().filter_map(|host| mounts_of(self.pid("krbd", *host)?));
        let clients: Vec<_> = clients.collect();
        let mut services = self.services.borrow_mut();
        let mut ended: Vec<_> = services.extract_if(.., |(_, host), _| hosts.contains(host)).collect();
        ended.iter_mut().for_each(|(_, process)| process.0.kill().unwrap());
        for pid in processes().filter(|pid| mounts_of(*pid).is_some_and(|it| clients.contains(&it))) {
            kill(pid, Signal::SIGKILL).ok();
        }
        drop(ended);
        hosts.iter().for_each(|host| self.kill_vmms(*host));
    }

    /// Drops all packets between this host's node and the others. All have the same address, so the node must
    /// have started with a file `own-group` in the host's folder, which marks its sockets.
    pub fn cut_off(&self, host: u32) {
        let rules = format!("meta skgid 744{host} drop; tcp dport 744{host} drop");
        self.good(format!(
            "test -e {host}/own-group
            nft 'table inet cut {{ chain out {{ type filter hook output priority 0; {rules}; }}; }}'"
        ));
    }

    pub fn reconnect(&self) {
        self.good("nft delete table inet cut");
    }

    pub fn kill_vmms(&self, host: u32) {
        until("the VMMs have ended", || {
            vmms(host).filter(|vmm| kill(*vmm, Signal::SIGKILL).is_ok()).count() == 0
        });
    }

    pub fn vmm_count(&self, host: u32) -> usize {
        // A new spare does not have its name yet.
        let has_vm = |vmm: &Pid| {
            let files = fs::read_dir(format!("/proc/{vmm}/fd")).into_iter().flatten().flatten();
            files
                .flat_map(|file| fs::read_link(file.path()))
                .any(|file| file.to_string_lossy().contains("/console.log"))
        };
        vmms(host).filter(has_vm).count()
    }

    /// Stops guests and node in good order, as systemd does, and switches the host off.
    pub fn shut_down(&self, host: u32) {
        self.good(format!("blixard-agent --state $PWD/{host}/agent --run $PWD/{host}/run shutdown"));
        self.stop("node", host);
        self.power_off(&[host]);
    }

    /// Boots hosts that are off, and waits until they serve. That needs a majority of the voters.
    pub fn boot(&self, hosts: &[u32]) {
        hosts.iter().for_each(|host| self.power_on(*host));
        hosts.iter().for_each(|host| self.until_serves(*host));
    }

    pub fn power_on(&self, host: u32) {
        self.power_on_without_node(host);
        self.start("node", host);
    }

    pub fn power_on_without_node(&self, host: u32) {
        self.prepare_boot(host);
        self.start("netd", host);
        self.start("agent", host);
    }

    fn prepare_boot(&self, host: u32) {
        let answer = self.quietly(format!(
            "mkdir -p {host}; cd {host}; rm -rf run; mkdir run; cat /proc/sys/kernel/random/uuid >run/boot-id
            if [ -e net ]; then umount net; else : >net; fi; unshare --net=net ip link set lo up"
        ));
        assert!(answer.is_good, "{}", answer.all);
        if Path::new("ceph").exists() {
            self.start("krbd", host);
            let control = format!("/proc/{}/root/sys/bus/rbd/control", self.pid("krbd", host).unwrap());
            until("the host has a client for Ceph", || Path::new(&control).exists());
            self.start("rbd", host);
            until("blixard-rbd listens", || Path::new(&format!("{host}/run/rbd.sock")).exists());
        }
    }

    /// Writes `node.tar` on host 1, as `docs/how-to/back-up.md` describes.
    pub fn back_up(&self) {
        self.stop("node", 1);
        self.good("tar -C 1 --exclude=blixard.reserve --exclude=secret-keys -cf node.tar node agent/blobs");
        self.start("node", 1);
        self.until_serves(1);
    }

    /// Restores that backup. Calls `meanwhile` before the node starts again.
    pub fn restore_backup(&self, meanwhile: impl FnOnce()) {
        self.unpack_backup();
        meanwhile();
        self.start("node", 1);
        self.until_serves(1);
    }

    /// Restores that backup, and leaves the node stopped.
    pub fn unpack_backup(&self) {
        self.stop("node", 1);
        self.good("mv -T 1/node/raft $(mktemp -d 1/node/raft.XXXX); tar -C 1 -xf node.tar node/raft");
        self.good("blixard-node --state $PWD/1/node --force-new-cluster");
    }

    /// Takes a port of a host, as another program there would.
    pub fn listen(&self, host: u32, port: u16) -> TcpListener {
        let bind = move || {
            setns(File::open(format!("{host}/net")).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
            TcpListener::bind(("0.0.0.0", port)).unwrap()
        };
        thread::spawn(bind).join().unwrap()
    }

    /// Whether any disk on any host has this word of a guest.
    pub fn is_stored(&self, word: &str) -> bool {
        self.quietly(format!("head -qc 1024 ?/agent/volumes/*.img | grep -aq '\"{word}\"'")).is_good
    }

    /// How often the agents have started VMs of this name. That includes VMs that the cluster has forgotten.
    pub fn starts(&self, vm: &str) -> usize {
        self.starts_of_all(&[vm.into()])
    }

    /// The sum of [`Self::starts`] for these names.
    pub fn starts_of_all(&self, vms: &[String]) -> usize {
        let ids = self.started_ids();
        let events =
            self.quietly(format!("grep -hE '\"({})\"' ?/node*/raft*/events.jsonl", vms.join("|"))).out;
        // Nodes write their events with a delay.
        if ids.iter().any(|id| !self.names.borrow().contains_key(id)) {
            let listed: Vec<Value> =
                serde_json::from_str(&self.quietly("blixard -o json ps -a -A").out).unwrap_or_default();
            listed.iter().for_each(|vm| self.note_name(vm));
        }
        let names = self.names.borrow();
        let is_listed = |id: &str| names.get(id).is_some_and(|name| vms.iter().any(|vm| name == vm));
        ids.iter().filter(|id| events.contains(*id) || is_listed(id)).count()
    }

    /// Lets [`Self::starts`] count this VM even if it is removed and its events are lost.
    pub fn note_name(&self, vm: &Value) {
        self.names.borrow_mut().insert(vm["id"].as_str().unwrap().into(), vm["name"].clone());
    }

    /// The id of the VM for each start. An agent may log a start a moment after the VM runs.
    pub fn started_ids(&self) -> Vec<String> {
        let logs: String =
            (1..=9).filter_map(|host| fs::read_to_string(format!("{host}/agent.log")).ok()).collect();
        // A VMM with an origin continues a start, after a move or a suspension.
        logs.lines()
            .filter(|line| !line.contains(" origin="))
            .filter_map(|line| Some(line.split_once("VMM started vm=")?.1.split_once(' ')?.0.into()))
            .collect()
    }
}

fn import_kernel(user: &User) {
    user.write("kernel", fake_kernel());
    user.good("echo 6.1.0-test >release; tar -cf kernel.tar kernel release");
    let kernel = user.request("POST", "/v1/kernels?name=default", &fs::read("kernel.tar").unwrap());
    assert_eq!(kernel["name"], "default", "{kernel}");
}

fn first_uid(host: u32) -> u32 {
    900_000 + host * UIDS
}

/// `/proc` shows only the processes of this test.
fn processes() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw)
}

fn mounts_of(pid: Pid) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/mnt")).ok()
}

/// The VMMs of a host, without spares.
fn vmms(host: u32) -> impl Iterator<Item = Pid> {
    let uids = first_uid(host)..first_uid(host + 1);
    processes()
        .filter(move |pid| fs::metadata(format!("/proc/{pid}")).is_ok_and(|it| uids.contains(&it.uid())))
        .filter(|pid| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|it| it != "blixard-spare\n"))
}
