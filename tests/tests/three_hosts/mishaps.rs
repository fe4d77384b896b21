//! Common mishaps: an agent is stopped, a guest fills the disk of its host, a node loses its folder, and a
//! node is restored from a backup. After each of them every disk has its data, and every VM runs once.

use std::cell::RefCell;
use std::process::Stdio;

use blixard_tests::host::Answer;
use blixard_tests::hosts::{name, request};

use super::{LAST, MOVE, STAYS, TOLD_LEASE_IS_OVER, hosts, lives, mover_on, stands_still};

/// The state folder of the node.
const NODE: &str = "/var/lib/blixard/node";
/// The folder with the disks of VMs, including the kept ones.
const VOLUMES: &str = "/var/lib/blixard/agent/volumes";
/// A VM on [`LAST`] that is created after the backup.
const NEWER: &str = "newer";

pub fn all() {
    let hosts = hosts();
    let mut disks = Disks::default();
    for vm in MOVE.into_iter().chain([STAYS]) {
        disks.add(vm);
    }
    let host =
        [1, 0].into_iter().find(|host| MOVE.iter().any(|vm| hosts.place(0, vm) == Some(*host))).unwrap();
    agent_stopped(host, &disks);
    disk_filled(host, &disks);
    folder_lost(&mut disks);
    backup_restored(&mut disks);
    super::secret::search_all_hosts();
}

/// A VM as the cluster has placed it.
struct Placement {
    vm: &'static str,
    id: String,
    epoch: u64,
    host: usize,
    cgroup: String,
}

impl Placement {
    /// Waits until the VM runs.
    fn of(vm: &'static str) -> Self {
        let hosts = hosts();
        hosts.until(&format!("{vm} runs"), || hosts.vm(0, vm)["phase"] == "running");
        let view = hosts.vm(0, vm);
        Self {
            vm,
            id: view["id"].as_str().unwrap().to_owned(),
            epoch: view["epoch"].as_u64().unwrap(),
            host: hosts.place(0, vm).unwrap(),
            cgroup: hosts.cgroup(vm).display().to_string(),
        }
    }

    /// A text that only the disk of this placement contains.
    fn marker(&self) -> String {
        format!("marker-of-{}-{}", self.id, self.epoch)
    }
}

/// The disks on which guests have written a marker. A VM has a disk for each placement.
#[derive(Default)]
struct Disks {
    vms: Vec<&'static str>,
    marked: Vec<Placement>,
}

impl Disks {
    /// Lets the guest write a marker on its present disk.
    fn add(&mut self, vm: &'static str) {
        let now = Placement::of(vm);
        let write = format!("echo {} >/marker && sync", now.marker());
        hosts().blixard(now.host, &["exec", vm, "sh", "-c", &write]).good();
        if !self.vms.contains(&vm) {
            self.vms.push(vm);
        }
        self.marked.push(now);
    }

    /// Checks that every disk has its marker, and that each VM runs where it is placed and nowhere else. The
    /// host `away` gets no plans, so it keeps the frozen processes of VMs that have left it.
    fn check(&self, away: Option<usize>) {
        let hosts = hosts();
        let placements: Vec<_> = self.vms.iter().copied().map(Placement::of).collect();
        for host in 0..3 {
            // One command for all VMs, because each command takes long on an emulated host.
            let (mut at_once, mut soon) = (vec!["true".to_owned()], vec!["true".to_owned()]);
            for now in &placements {
                let exists = format!("grep -qs . {}/cgroup.procs", now.cgroup);
                let frozen = format!("grep -qx 1 {}/cgroup.freeze", now.cgroup);
                if now.host == host {
                    at_once.push(format!("{exists} && ! {frozen} && [ -f {VOLUMES}/{}.img ]", now.id));
                } else if away == Some(host) {
                    at_once.push(format!("{{ ! {exists} || {frozen}; }}"));
                } else {
                    // A VM that has left this host ends as soon as the host receives the new plan.
                    soon.push(format!("! {exists}"));
                }
            }
            for disk in self.marked.iter().filter(|disk| disk.host == host) {
                let has_marker = |file: &str| format!("grep -qsF {} {VOLUMES}/{file}.img", disk.marker());
                if placements.iter().any(|now| now.vm == disk.vm && now.epoch == disk.epoch) {
                    at_once.push(has_marker(&disk.id));
                } else {
                    // The agent may be renaming the disk of a VM that has left.
                    soon.push(has_marker("*"));
                }
            }
            let answer = hosts.sh(host, &format!("set -x; {}", at_once.join(" && ")));
            assert_eq!(answer.code, 0, "the last check on {} has failed:\n{}", name(host), answer.err);
            hosts.until_there(host, &soon.join(" && "));
        }
    }
}

/// Waits until a node confirms linearizable reads, and its agent has leases.
fn takes_part(host: usize) {
    let (hosts, other) = (hosts(), (host + 1) % 3);
    hosts.until("the node takes part", || {
        request(&hosts.socket(host), "GET", "/v1/cluster?linearizable=true", "")
            .is_ok_and(|(status, _)| status == 200)
    });
    hosts.until("it is up, with leases", || {
        let node = hosts.node(other, host);
        node["status"] == "up" && node["leased"] == true
    });
}

fn agent_stopped(host: usize, disks: &Disks) {
    let hosts = hosts();
    let before = lives();
    hosts.sh(host, "systemctl kill -s STOP blixard-agent.service").good();
    hosts.until_there(host, TOLD_LEASE_IS_OVER);
    for (vm, ..) in before.iter().filter(|(_, there, _)| *there == host) {
        assert!(!stands_still(host, vm), "{vm} must keep running while its agent is stopped");
    }
    hosts.sh(host, "systemctl kill -s CONT blixard-agent.service").good();
    takes_part(host);
    // The node may have counted as up all the time. The agent has missed renewals, so it can freeze VMs until
    // the node reaches it again.
    hosts.until_there(host, &format!("! {{ {TOLD_LEASE_IS_OVER}; }}"));
    let vm = mover_on(host);
    hosts.until("exec is answered", || hosts.blixard(host, &["exec", vm, "true"]).code == 0);
    assert_eq!(lives(), before);
    disks.check(None);
    hosts.say("an agent was stopped for longer than a lease");
}

/// Takes all but about 2 MiB of the host's disk, because a guest in the rig would need an hour for that.
const TAKE_MOST_ROOM: &str = "free=$(df --output=avail -B1M /var/lib/blixard/agent | tail -n 1)
    [ $free -le 4 ] || fallocate -l $((free - 2))M $(mktemp /var/lib/blixard/of-others.XXXXXX)";

/// Writes until `/run/enough` exists, at most 40 MiB. Then reads everything from the disk again, and prints
/// `same` and the errors that the guest's kernel has seen.
const WRITE_AND_COMPARE: &str = r#"head -c 524288 /dev/urandom >/run/part; n=0
    while :; do
        cat /run/part >>/data && sync || exit 1
        n=$((n + 1))
        if [ -e /run/enough ] || [ $n = 80 ]; then break; fi
    done
    echo 3 >/proc/sys/vm/drop_caches
    written=$(for i in $(seq $n); do cat /run/part; done | md5sum)
    [ "$(md5sum </data)" = "$written" ] && echo same
    dmesg | grep -iE 'ext4.*error|i/o error'; true"#;

fn disk_filled(host: usize, disks: &Disks) {
    let hosts = hosts();
    let vm = mover_on(host);
    let life = hosts.life(host, vm);
    hosts.sh(host, TAKE_MOST_ROOM).good();
    let mut write = hosts.command(host, &["exec", vm, "sh", "-c", WRITE_AND_COMPARE]);
    let writer = RefCell::new(write.stdout(Stdio::piped()).spawn().unwrap());
    // Node and agent free some of their own space on a full disk. So a pause can be too short to be seen in
    // the phase, and the host must take the freed space again.
    hosts.until("the guest is paused for lack of room", || {
        let ended = writer.borrow_mut().try_wait().unwrap();
        let events = hosts.blixard((host + 1) % 3, &["events", "--filter", &format!("vm={vm}")]).out;
        if events.lines().any(|event| event.contains("paused") && event.contains("no room")) {
            return true;
        }
        assert_eq!(ended, None, "the guest's writes have ended without a pause:\n{events}");
        hosts.sh(host, TAKE_MOST_ROOM).good();
        false
    });
    hosts.sh(host, "rm /var/lib/blixard/of-others.*").good();
    hosts.until("the guest continues", || {
        hosts.vm(host, vm)["phase"] == "running"
            && hosts.blixard(host, &["exec", vm, "touch", "/run/enough"]).code == 0
    });
    let compared = Answer::from(writer.into_inner().wait_with_output().unwrap()).good();
    assert_eq!(compared.trim(), "same", "the guest must find its data, and must not see an error");
    assert_eq!(hosts.life(host, vm), life);
    disks.check(None);
    hosts.say("a guest filled the disk of its host, was paused and continued");
}

/// Also makes the backup, while the node is stopped.
fn folder_lost(disks: &mut Disks) {
    let hosts = hosts();
    let stayed = hosts.life(LAST, STAYS);
    let leaving: Vec<_> = MOVE.into_iter().filter(|vm| hosts.place(0, vm) == Some(LAST)).collect();
    // The folder is moved away, as if it were not mounted.
    let lost = format!(
        "systemctl stop blixard-node && cp -a {NODE}/raft /var/lib/blixard/backup &&
        mv {NODE} /var/lib/blixard/away &&
        systemctl start blixard-node"
    );
    hosts.sh(LAST, &lost).good();
    hosts.until_there(LAST, "journalctl -q -u blixard-node -n 50 | grep -q 'VMs of another cluster'");
    assert!(!stands_still(LAST, STAYS), "it must keep running");
    // The node has created a cluster of its own, so the host gets no more leases.
    for vm in &leaving {
        hosts.until("it is placed elsewhere", || hosts.place(0, vm).is_some_and(|there| there != LAST));
        assert!(stands_still(LAST, vm), "{vm} must be frozen before it runs elsewhere");
    }
    disks.check(Some(LAST));
    hosts.say(&format!("a node was started without its folder; {leaving:?} run elsewhere"));
    for vm in leaving {
        disks.add(vm);
    }

    let back = format!(
        "systemctl stop blixard-node && rm -r {NODE} && mv /var/lib/blixard/away {NODE} && \
         systemctl start blixard-node"
    );
    hosts.sh(LAST, &back).good();
    takes_part(LAST);
    disks.check(None);
    assert_eq!(hosts.life(LAST, STAYS), stayed);
    hosts.say("it got its folder back");
}

fn backup_restored(disks: &mut Disks) {
    let hosts = hosts();
    hosts.blixard(0, &["token", "create", "newer-than-the-backup"]).good();
    let there = format!("node={}", name(LAST));
    let mut run = vec!["run", "-d", "--memory", "96M", "--disk", "64M", "--name", NEWER];
    run.extend(["--constraint", &there, "--on-node-loss", "wait", "busybox", "sleep", "100000"]);
    hosts.blixard(0, &run).good();
    hosts.until_ready(NEWER);
    disks.add(NEWER);
    let lives_there = || [STAYS, NEWER].map(|vm| hosts.life(LAST, vm));
    let before = lives_there();

    let restore = format!(
        "systemctl stop blixard-node && rm -r {NODE}/raft && mv /var/lib/blixard/backup {NODE}/raft &&
        systemctl start blixard-node"
    );
    hosts.sh(LAST, &restore).good();
    takes_part(LAST);
    assert!(hosts.blixard(LAST, &["token", "ls"]).good().contains("newer-than-the-backup"));
    disks.check(None);
    assert_eq!(lives_there(), before, "VMs must keep running, also the one that the backup does not know");
    hosts.say("a node was restored from a backup, and got the rest from the others");
}
