//! The programs of releases work together with today's. See `tests/release/README.md`.

use std::cell::Cell;
use std::process::Command;

use blixard_lab::{Answer, Cluster, Host, PROGRAMS, SOURCE, eventually};
use serde_json::Value;

use crate::place::RELEASE;
use crate::place::Release::Last;
use crate::scenario::{Scenario, one_host, three_hosts};
use crate::terminal::Terminal;
use crate::upgrade::levels;
use crate::{nat, workers};

pub const ALL: &[Scenario] = &[
    one_host!(the_released_command_line_manages_all_kinds_of_resources).with_release(Last),
    one_host!(a_host_goes_back_with_the_copies_of_its_upgrade).on_release(Last),
    three_hosts!(a_cluster_of_both_versions_works_at_each_step_of_an_upgrade).on_release(Last),
    three_hosts!(nodes_of_both_versions_elect_each_other_and_exchange_snapshots).on_release(Last),
    three_hosts!(hosts_behind_nat_stay_connected_at_each_step_of_an_upgrade).on_release(Last).apart(),
];

const RELEASED_LEVEL: u64 = 18;
/// The released programs with the lab's VMM, from `unpack.sh`.
const RELEASED_HOST: &str = "/root/release";

/// Commands that read what `fill.sh` has created, each with a text of its output.
const READS: &[(&str, &str)] = &[
    ("ps -a", "sleeper"),
    ("ps -a -p team", "once"),
    ("inspect web base sleeper app-1", "10.99.0.9"),
    ("port web", "8080"),
    ("stats --no-stream", "web"),
    ("events -A", "twin"),
    ("image ls", "stable"),
    ("image inspect tiny:1 127.0.0.1:5000/tiny:2", "SIGQUIT"),
    ("kernel ls", "cloud"),
    ("kernel inspect default", "cloud"),
    ("cluster status", "rig0"),
    ("cluster ca", "BEGIN CERTIFICATE"),
    ("node ls", "rig0"),
    ("node show rig0", "zone"),
    ("quota ls", "team"),
    ("quota show", "30"),
    ("network ls", "front"),
    ("network inspect front", "10.99.0."),
    ("job ls", "nightly"),
    ("job inspect nightly cloud", "Europe/Berlin"),
    ("job logs nightly", "output of the job"),
    ("secret ls", "password"),
    ("volume ls", "data@monday"),
    ("volume ls --kept", "base"),
    ("volume inspect data", "rows"),
    ("snapshot ls", "before"),
    ("token ls", "viewer"),
    ("policy ls", "private"),
    ("policy show private", "hasTag"),
    ("audit", "vm:exec"),
];

const REMOVALS: &[&str] = &[
    "delete -f shop.yaml",
    "job rm nightly cloud",
    "snapshot rm store-saved base@before",
    "rm -f web store base sleeper",
    "rm -p team once",
    "volume rm --snapshots data copy unused imported",
    "network deny default front",
    "network rm front",
    "secret rm password key",
    "policy rm private",
    "token rm admin viewer expired",
    "cluster token rm $(blixard cluster token ls -q)",
    "quota rm",
    "volume rm $(blixard volume ls --kept -q)",
    "image prune -f",
    "kernel rm default",
];

fn the_released_command_line_manages_all_kinds_of_resources(host: Host) {
    host.enter(&format!("install {RELEASE}/blixard /usr/bin"));
    host.enter("blixard cluster init --address 10.77.0.1:7440");
    host.enter(&format!("bash {SOURCE}/tests/release/fill.sh"));

    for (command, text) in READS {
        for form in ["table", "json"] {
            host.shows(&format!("blixard {command} -o {form}"), text);
        }
    }
    host.shows("blixard logs web", "serving");
    host.shows("blixard audit --verify", "intact");
    assert_eq!(host.enter("blixard exec web cat /run/secrets/password"), "first\nvalue");
    assert_eq!(host.enter("blixard cp web:/data/file copied && cat copied"), "rows-of-data");
    host.enter("blixard volume export copy -o disk && blixard volume import imported disk");
    host.shows("blixard image save tiny:1 | tar -t", "manifest.json");
    host.enter("blixard config reload && blixard version");

    // Scripts tell errors apart by their exit codes.
    let viewer = "blixard -H https://10.77.0.1:7440 --token $(cat viewer.token)";
    host.shows(&format!("{viewer} ps"), "web");
    host.sh(&format!("{viewer} stop web")).refused(7, &["vm:stop"]);
    host.sh("blixard inspect nothing").refused(3, &["nothing"]);
    host.sh("blixard volume rm data").refused(4, &["web"]);
    host.sh("blixard wait --timeout 1s web").refused(6, &["web"]);
    host.sh("blixard exec web sh -c 'exit 42'").refused(42, &[]);

    both_command_lines_change_the_same_resources(host);

    for command in REMOVALS {
        host.enter(&format!("blixard {command}"));
    }
    // The changelog names this step.
    host.shows("blixard image ls", "stable");
    host.enter(&format!("{PROGRAMS}/blixard image prune -f --all"));
    for list in ["ps -a", "job ls", "snapshot ls", "secret ls", "token ls", "image ls", "kernel ls"] {
        assert_eq!(host.enter(&format!("blixard {list} -q")), "", "{list}");
    }
}

fn both_command_lines_change_the_same_resources(host: Host) {
    // An update leaves all other fields as they are.
    let configuration = || ["spec", "attachments", "secrets"].map(|key| host.vm("web")[key].take());
    host.enter(&format!("{PROGRAMS}/blixard update web -l by=today"));
    let mut expected = configuration();
    expected[0]["labels"]["by"] = "release".into();
    host.enter("blixard update web -l by=release");
    assert_eq!(configuration(), expected);

    // `diff` fails if it finds a difference.
    let both_agree = format!("blixard diff -f shop.yaml && {PROGRAMS}/blixard diff -f shop.yaml");
    let edition = || host.vm("app-1")["spec"]["labels"]["edition"].take();
    host.enter(&both_agree);
    host.enter(&format!("sed -i s/second/third/ shop.yaml && {PROGRAMS}/blixard apply -f shop.yaml"));
    assert_eq!(edition(), "third");
    host.enter(&both_agree);
    host.enter("blixard apply --rollback=shop");
    assert_eq!(edition(), "second");

    host.enter(&format!("{PROGRAMS}/blixard scale app=0"));
    host.enter(&format!("{PROGRAMS}/blixard network update front --ipv6-names"));
    host.soon_shows("blixard volume ls --kept", "app-1");
    host.enter("blixard network inspect front && blixard events && blixard audit --verify");
}

/// Creates resources in a new project, with the command line in the folder `programs`.
fn write_through(host: Host, programs: &str, project: &str) {
    let socket = host.socket();
    let script = format!(
        "set -e; export PATH={programs}:$PATH BLIXARD_HOST=unix://{socket} BLIXARD_PROJECT={project}
        blixard quota set --vms 2
        blixard network create back
        blixard volume create data --size 16M
        echo value | blixard secret set key
        blixard run --name job --schedule '0 0 29 2 *' --secret key --network back busybox true
        blixard token create {project} --role viewer -p {project}
        blixard update -p default early -l writer={project}"
    );
    Answer::of(Command::new("bash").args(["-c", &script])).good();
}

/// The resources of a project on a node. The released command line drops the fields that it does not know.
fn read_through(host: Host, project: &str) -> Vec<Value> {
    host.catch_up();
    assert_eq!(host.vm("early")["spec"]["labels"]["writer"], project);
    let read = |command: &&str| {
        let mut blixard = Command::new(format!("{RELEASE}/blixard"));
        blixard.args(command.split(' ')).args(["-o", "json", "-p", project]);
        Answer::of(blixard.env("BLIXARD_HOST", format!("unix://{}", host.socket()))).json()
    };
    ["quota show", "network inspect back", "volume inspect data", "secret ls", "job inspect job"]
        .iter()
        .map(read)
        .collect()
}

/// The first commands below this heading of the manual's page about upgrades.
fn documented(heading: &str) -> String {
    let page = std::fs::read_to_string(format!("{SOURCE}/docs/how-to/upgrade.md")).unwrap();
    let (_, section) = page.split_once(&format!("### {heading}\n")).unwrap();
    let commands = section.split_once("```sh").unwrap().1.split_once("```").unwrap().0;
    format!("set -e; {}", commands.trim().replace("sudo ", ""))
}

/// Replaces the programs of a host, and waits until its node runs them and is up.
fn install(cluster: &Cluster, host: Host, programs: &str) {
    if programs == RELEASED_HOST && levels(host)[1] > RELEASED_LEVEL {
        host.enter(&documented("Before the level is raised").replace("NODE", &host.name()));
    }
    host.install(programs).good();
    host.until(&format!("cmp {programs}/blixard-node /proc/$(systemctl show -P MainPID blixard-node)/exe"));
    cluster.until_up(host);
    let known = levels(host)[1];
    eventually("the cluster knows its level", || host.node(host), |it| it["feature_level"] == known);
}

/// Three hosts with two VMs that must keep running, and keep a TCP connection.
struct Upgrade<'a> {
    cluster: &'a Cluster,
    boots: [String; 2],
    round: Cell<u32>,
}

fn boots(host: Host) -> [String; 2] {
    ["early", "late"].map(|vm| host.retry(&["exec", vm, "cat", "/proc/sys/kernel/random/boot_id"]))
}

/// Opens a connection over which `early` sends a line each second. `late` accepts no second one.
fn connect(host: Host) {
    // This kernel may lack WireGuard.
    host.until("blixard cluster mesh --trusted-network");
    host.until("blixard exec early ping -4 -c 1 -W 2 late");
    host.enter("blixard exec -d late sh -c 'sleep 9999 | nc -l -p 7000 >/run/lines'");
    host.until("blixard exec late netstat -ltn | grep :7000");
    host.enter("blixard exec -d early sh -c 'while echo line; do sleep 1; done | nc late 7000'");
    assert_connected(host);
}

fn assert_connected(host: Host) {
    let lines = || host.retry(&["exec", "late", "cat", "/run/lines"]).lines().count();
    let before = lines();
    eventually("the connection carries another line", lines, |count| *count > before);
}

impl<'a> Upgrade<'a> {
    /// Upgrades all hosts one by one. One of them goes back in between.
    fn host_by_host(cluster: &'a Cluster) -> Self {
        let [first, second, last] = cluster.hosts();
        first.enter("printf begin | blixard secret set round");
        let run = |through: Host, on: Host, vm: &str| {
            let place = format!("--constraint=node={}", on.name());
            workers::run(through, vm, &[&place, "--on-node-loss=wait", "--secret=round"]);
        };
        run(first, second, "early");
        run(first, last, "late");
        connect(first);
        let upgrade = Self { cluster, boots: boots(first), round: Cell::new(0) };
        install(cluster, second, PROGRAMS);
        upgrade.works_under(second);
        upgrade.works_under(first);

        // The release opens what today's programs have stored.
        install(cluster, last, PROGRAMS);
        install(cluster, second, RELEASED_HOST);
        upgrade.works_under(second);
        install(cluster, second, PROGRAMS);
        upgrade.works_under(last);
        install(cluster, first, PROGRAMS);
        upgrade
    }

    fn works_under(&self, leader: Host) {
        let hosts @ [first, second, _] = self.cluster.hosts();
        self.cluster.make_leader(leader);
        let round = self.round.replace(self.round.get() + 1);
        // For most of the story, these two have different versions.
        for (host, programs) in [(first, PROGRAMS), (second, [RELEASE, PROGRAMS][round as usize % 2])] {
            let project = format!("{}-{round}", host.name());
            write_through(host, programs, &project);
            let [one, two, three] = hosts.map(|host| read_through(host, &project));
            assert_eq!([&one, &one], [&two, &three]);
            assert_eq!(boots(host), self.boots);
            host.blixard_with_input(&["secret", "set", "round"], project.as_bytes()).good();
            for vm in ["early", "late"] {
                first.soon_shows(&format!("blixard exec {vm} cat /run/secrets/round"), &project);
            }
        }
        leader.retry(&["audit", "--verify"]);
        assert_connected(first);
    }

    /// The VMs, their disks, the image and the kernel with its init are those of the release.
    fn released_vms_work(&self) {
        let [first] = self.cluster.hosts();
        for version in ["-4", "-6"] {
            first.until(&format!("blixard exec early ping {version} -c 1 -W 2 late"));
        }
        self.works_under(first);
        first.exec("early", &["sh", "-c", "echo kept >/file"]);
        first.enter("blixard restart early");
        assert_eq!(
            first.retry(&["exec", "early", "cat", "/file"]),
            "kept
"
        );
        assert_ne!(boots(first)[0], self.boots[0]);
    }
}

fn a_cluster_of_both_versions_works_at_each_step_of_an_upgrade(cluster: &Cluster) {
    let upgrade = Upgrade::host_by_host(cluster);
    let hosts @ [first, ..] = cluster.hosts::<3>();
    first.enter("blixard network update default --ipv6-names");
    first.until(&format!("{RELEASE}/blixard cluster raise-level"));
    let is_raised = |all: &[[u64; 2]; 3]| all.iter().flatten().all(|level| *level > RELEASED_LEVEL);
    eventually("the level is raised", || hosts.map(levels), is_raised);
    upgrade.released_vms_work();
}

fn a_host_goes_back_with_the_copies_of_its_upgrade(host: Host) {
    workers::run(host, "old", &[]);
    let boot = || host.retry(&["exec", "old", "cat", "/proc/sys/kernel/random/boot_id"]);
    let before = boot();
    host.install(PROGRAMS).good();
    host.until("blixard cluster raise-level");
    // The kernel is of the release, and the init of today.
    workers::run(host, "new", &[]);
    host.retry(&["exec", "old", "sh", "-c", "echo later >/file"]);

    host.enter(&documented("After it is raised"));
    host.install(RELEASED_HOST).good();
    eventually("the release runs", || levels(host), |levels| *levels == [RELEASED_LEVEL; 2]);
    assert_eq!((boot(), host.retry(&["exec", "old", "cat", "/file"])), (before, "later\n".into()));
    host.soon_shows("blixard volume ls --kept", "does not know its VM");
}

fn nodes_of_both_versions_elect_each_other_and_exchange_snapshots(cluster: &Cluster) {
    let hosts @ [first, second, last] = cluster.hosts();
    cluster.on_all(|host| host.configure("BLIXARD_NODE_SNAPSHOT_AFTER=10"));
    for (host, programs) in [(first, RELEASED_HOST), (second, PROGRAMS), (last, RELEASED_HOST)] {
        install(cluster, host, programs);
        host.sh("systemctl restart blixard-node").good();
        cluster.until_up(host);
    }
    let agree_on = |count: usize| {
        for host in hosts {
            let secrets = || host.blixard(&["secret", "ls", "-q"]).out.lines().count();
            eventually("the node has all secrets", secrets, |found| *found == count);
        }
    };
    // The leader's log then lacks what the absent node needs.
    for (round, (leader, absent)) in [(second, last), (first, second)].into_iter().enumerate() {
        cluster.make_leader(leader);
        absent.sh("systemctl stop blixard-node").good();
        leader
            .sh(&format!("for n in $(seq 50); do echo $n | blixard secret set s{round}-$n || exit; done"))
            .good();
        absent.sh("systemctl start blixard-node").good();
        agree_on(50 * (round + 1));
        cluster.until_up(absent);
    }
    // The two others need each other's vote.
    cluster.make_leader(last);
    last.sh("systemctl kill -s STOP blixard-node").good();
    second.until("echo elected | blixard secret set elected");
    last.sh("systemctl kill -s CONT blixard-node").good();
    agree_on(101);

    // Today's leader changes the voters in one entry where the release needs two.
    cluster.make_leader(second);
    second.blixard(&["node", "rm", &last.name()]).good();
    let voters = || first.get("/v1/cluster")["voters"].as_array().map_or(0, Vec::len);
    eventually("the released node knows the voters", voters, |count| *count == 1);
    first.enter("echo two | blixard secret set two");
}

fn hosts_behind_nat_stay_connected_at_each_step_of_an_upgrade(cluster: &Cluster) {
    let [first, second, third] = cluster.hosts();
    nat::join_and_run(cluster, nat::ORDINARY, ":");
    let upgrade = |host: Host| {
        install(cluster, host, PROGRAMS);
        host.until(&format!(
            "cmp {PROGRAMS}/blixard-link /proc/$(systemctl show -P MainPID blixard-link)/exe"
        ));
    };
    // Today's link uses the released relay, and later the released link uses today's.
    for host in [second, first] {
        upgrade(host);
        nat::all_reach_each_other(cluster, "direct", "direct");
    }
    for host in [second, third] {
        host.sh(nat::BLOCK_UDP).good();
    }
    nat::all_reach_each_other(cluster, "relayed", "relayed");
    upgrade(third);
    nat::all_reach_each_other(cluster, "relayed", "relayed");
}
