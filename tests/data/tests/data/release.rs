//! Hosts start with the files that commit dfaad5a1 has stored. `tests/release/README.md` describes them.

#[path = "../../../release/answers.rs"]
mod answers;

use std::cell::RefCell;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::Value;

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(0, nodes_whose_states_end_at_different_entries_agree_at_level_18),
    case!(0, nodes_whose_states_end_at_different_entries_agree_at_level_17),
    case!(0, a_node_with_an_old_state_says_what_it_waits_for_and_keeps_a_copy_for_a_week),
    case!(0, a_node_with_an_old_state_gets_that_of_a_leader_which_has_raised_its_level),
    case!(0, an_encryption_of_old_values_that_fails_halfway_is_repeated),
    case!(0, nodes_apply_the_raise_of_the_level_from_their_logs),
    case!(0, a_restored_cluster_knows_what_it_waits_for),
    case!(0, an_imported_cluster_knows_what_has_returned),
    case!(0, a_node_knows_its_storages_and_their_volumes),
    case!(0, guests_have_their_disks_and_suspended_ones_their_memory),
    case!(0, unfinished_moves_end_with_one_copy_of_each_vm),
    case!(0, a_new_cluster_lists_verifies_and_restores_the_backups),
    case!(0, backups_that_were_listed_from_another_cluster_get_their_mark),
    case!(0, backups_that_the_cluster_has_made_stay_its_own),
    case!(0, the_state_returns_from_the_backups_of_a_node),
    case!(0, the_state_returns_from_the_backups_in_the_target),
];

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../release/dfaad5a1");

pub fn unpack(c: &Cluster, recording: &str, files: &str) {
    c.good(format!("tar --numeric-owner -xf '{RECORDINGS}/{recording}.tar.xz' {files}"));
}

fn text(file: &str) -> String {
    fs::read_to_string(file).unwrap()
}

/// The `ETag` and the body of a response.
fn get(host: u32, path: &str) -> (Option<String>, String) {
    let (mut stream, mut answer) = (UnixStream::connect(format!("{host}/api.sock")).unwrap(), String::new());
    write!(stream, "GET {path} HTTP/1.0\r\nHost: node\r\n\r\n").unwrap();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.lines().find_map(|line| Some(line.strip_prefix("etag: ")?.to_owned())), body.into())
}

fn start_node(c: &Cluster, host: u32) {
    // By default, a node would remove the audit log after a year.
    c.write(&format!("node-{host}.toml"), "retention.audit-days = 36500");
    c.good(format!("mkdir -p {host}/run; cat /proc/sys/kernel/random/uuid >{host}/run/boot-id"));
    c.start_with("node", host, &format!("--config node-{host}.toml"));
}

/// Starts nodes without their agents, whose reports would change the state.
fn start_nodes(c: &Cluster, hosts: &[u32]) {
    hosts.iter().for_each(|host| start_node(c, *host));
    hosts.iter().for_each(|host| c.on(*host).catch_up());
}

/// Waits until these nodes answer as the release did, except for paths with these beginnings.
#[track_caller]
fn assert_answers(c: &Cluster, hosts: &[u32], except: &[&str]) {
    let (recorded, shown) = (text("answers.json").parse().unwrap(), RefCell::new(vec![]));
    let recorded = answers::at_level(recorded, &c.on(hosts[0]).get("/v1/cluster")["feature_level"]);
    for &host in hosts {
        let ask = |path: &str| {
            let (etag, body) = get(host, path);
            (etag, body.parse().unwrap())
        };
        c.on(host).catch_up();
        // A node that starts later than the others is suspected for a moment.
        until(&format!("n{host} answers as the release did"), || {
            let found = answers::changed(&recorded, except, ask);
            if shown.replace(found.clone()) != found {
                found.iter().take(30).for_each(|line| println!("{line}"));
            }
            found.is_empty()
        });
    }
}

/// The same, also for audit log and events. A node that lacked entries must have replayed them: one that
/// takes its files for damaged would get the right state from the others.
#[track_caller]
fn assert_whole(c: &Cluster, hosts: &[u32]) {
    assert_answers(c, hosts, &[]);
    for &host in hosts {
        assert!(get(host, "/v1/audit").1.starts_with(&text("audit.jsonl")), "the audit log of n{host}");
        // A node that has joined with a snapshot lacks the earlier events.
        let (old, new) = (text("events.jsonl"), get(host, "/v1/events").1);
        let revision = |line: &str| line.parse::<Value>().unwrap()["revision"].as_u64().unwrap();
        let (joined, new) = match new.split_once('\n') {
            Some((gap, rest)) if host > 1 && gap.contains(r#""gap""#) => (revision(gap), rest),
            _ => (0, new.as_str()),
        };
        let old: Vec<_> = old.lines().filter(|line| revision(line) > joined).collect();
        assert!(!old.is_empty(), "n{host} has lost its events");
        assert_eq!(answers::changed_events(&old.join("\n"), new), [""; 0]);
        assert!(!fs::exists(format!("{host}/node/raft.damaged")).unwrap(), "n{host} was rebuilt");
    }
}

/// After this, today's nodes have written the records.
fn restart_nodes(c: &Cluster) {
    (1..=3).for_each(|host| c.kill("node", host));
    start_nodes(c, &[1, 2, 3]);
}

fn nodes_whose_states_end_at_different_entries_agree_at_level_18(c: &Cluster) {
    unpack(c, "level-18", "--exclude=agent");
    let link_keys = c.good("cat ?/node/link.key");
    // Only n1 has the last entry, on which the cluster has not agreed.
    start_nodes(c, &[2, 3]);
    start_nodes(c, &[1]);
    assert_whole(c, &[1, 2, 3]);
    restart_nodes(c);
    assert_whole(c, &[1, 2, 3]);
    assert_eq!(c.good("cat ?/node/link.key"), link_keys);

    let mut operator = c.in_project("team");
    operator.token = Some(text("operator.token").trim().into());
    operator.says("blixard ps -a", "own");
    operator.fails("blixard ps -p default", "vm:list");
    operator.fails("blixard backup rm $(blixard -q backup ls)", "keep");
}

fn assert_no_plain_text(c: &Cluster) {
    c.until("! grep -rqa text-of- --exclude-dir=raft.before-upgrade ?/node");
    assert_eq!(c.vm("early")["spec"]["env"]["PLAIN"], "text-of-early");
}

fn nodes_whose_states_end_at_different_entries_agree_at_level_17(c: &Cluster) {
    unpack(c, "level-17", "");
    c.good("grep -rqa text-of-late 2/node/raft");
    start_nodes(c, &[1, 2, 3]);
    assert_whole(c, &[1, 2, 3]);
    c.until("blixard audit --verify | grep intact");
    assert_no_plain_text(c);
    restart_nodes(c);
    assert_whole(c, &[1, 2, 3]);
}

fn a_node_with_an_old_state_says_what_it_waits_for_and_keeps_a_copy_for_a_week(c: &Cluster) {
    unpack(c, "level-17", "");
    c.good("cp -a 1/node/raft old");
    start_node(c, 1);
    c.until("blixard ps 2>&1 | grep 'has converted the state.*no leader'");
    c.kill("node", 1);
    start_nodes(c, &[1, 2, 3]);
    c.good("diff -r --exclude=audit old 1/node/raft.before-upgrade");

    c.good(
        "touch -d '8 days ago' 1/node/raft.before-upgrade; touch -d '6 days ago' 2/node/raft.before-upgrade",
    );
    restart_nodes(c);
    c.until("[ ! -e 1/node/raft.before-upgrade ]");
    assert_whole(c, &[1, 2, 3]);
    c.good("[ -d 2/node/raft.before-upgrade ]");
}

fn a_node_with_an_old_state_gets_that_of_a_leader_which_has_raised_its_level(c: &Cluster) {
    unpack(c, "raised", "");
    // Only n3 has stored a state of level 18.
    start_node(c, 3);
    start_node(c, 1);
    c.catch_up();
    c.until("grep -q 'has converted its state' 3/node.log");
    start_nodes(c, &[2]);
    assert_whole(c, &[1, 2, 3]);
}

fn an_encryption_of_old_values_that_fails_halfway_is_repeated(c: &Cluster) {
    unpack(c, "level-17", "");
    // The state's database is rewritten first.
    c.good("mkdir 2/node/raft/log.redb.new");
    start_nodes(c, &[1, 2, 3]);
    c.until("grep -q 'cannot update the encryption' 2/node.log");
    assert!(c.on(2).get("/v1/doctor").to_string().contains("in plain text"));
    c.kill("node", 2);
    c.good("cd 2/node/raft; rmdir log.redb.new; head -c 9999 log.redb >log.redb.new");
    start_nodes(c, &[2]);
    assert_no_plain_text(c);
    assert_whole(c, &[1, 2, 3]);
}

fn nodes_apply_the_raise_of_the_level_from_their_logs(c: &Cluster) {
    unpack(c, "raised", "");
    // Only n3 has stored a state of level 18.
    start_nodes(c, &[1, 2]);
    start_nodes(c, &[3]);
    assert_whole(c, &[1, 2, 3]);
    assert_no_plain_text(c);
    restart_nodes(c);
    assert_whole(c, &[1, 2, 3]);
}

fn a_restored_cluster_knows_what_it_waits_for(c: &Cluster) {
    unpack(c, "restored", "");
    start_nodes(c, &[1]);
    assert_whole(c, &[1]);
    c.fails("blixard cluster restore finish", "n2");
    c.good("blixard cluster restore finish --without n2 --forget-missing --accept-vms --old-secrets");
}

fn an_imported_cluster_knows_what_has_returned(c: &Cluster) {
    unpack(c, "imported", "");
    unpack(c, "level-18", "./nas");
    start_nodes(c, &[1]);
    assert_whole(c, &[1]);
    c.good("blixard cluster restore finish --forget-missing");
}

fn a_node_knows_its_storages_and_their_volumes(c: &Cluster) {
    unpack(c, "storages", "");
    start_nodes(c, &[1]);
    assert_whole(c, &[1]);
    c.fails("blixard storage rm fast", "needs the storage");
}

fn guests_have_their_disks_and_suspended_ones_their_memory(c: &Cluster) {
    unpack(c, "level-18", "");
    c.boot(&[1, 2, 3]);
    for vm in ["suspended", "sealed"] {
        c.until(format!("blixard resume {vm}"));
        c.has(vm, "/file /cached", &format!("on-disk\nof-{vm}"));
    }
    for (vm, path, word) in [
        ("db", "/file /rows/file", "changed\nrows-of-db"),
        ("moved", "/data/file", "luggage"),
        ("twin", "/file /cached", "disk-of-parent\nof-parent"),
        ("blog-db-1", "/posts/file", "post"),
    ] {
        c.until(format!("blixard start {vm}; blixard exec {vm} sync"));
        c.has(vm, path, word);
    }

    c.good("blixard restore --stop --disk-only db before; blixard start db");
    c.has("db", "/file", "disk-of-db");
    let report: Value = text("1/report.json").parse().unwrap();
    let kept = report["kept"][0]["id"].as_str().unwrap();
    c.until(format!("blixard volume ls --kept -q | grep {kept}"));
    c.good(format!("blixard volume attach {kept} picky; blixard start picky"));
    c.has("picky", "/file", "replaced");
}

fn unfinished_moves_end_with_one_copy_of_each_vm(c: &Cluster) {
    unpack(c, "moves", "");
    let before: Value = text("moves.json").parse().unwrap();
    c.boot(&[1, 2, 3]);
    let ends = before["items"].as_array().unwrap().iter().map(|unfinished| {
        let phase = || c.get(format!("moves/{}", unfinished["id"].as_str().unwrap()))["phase"].take();
        until("the move has ended", || phase() == "done" || phase() == "failed");
        (unfinished["phase"].clone(), phase())
    });
    let mut ends: Vec<_> = ends.map(|(before, after)| format!("{before} is {after}")).collect();
    ends.sort();
    assert_eq!(ends, [r#""cleaning" is "done""#, r#""copying" is "failed""#]);

    assert_eq!([c.host_of("staying"), c.host_of("leaving")], [1, 2]);
    c.good("blixard resume leaving; blixard start staying");
    c.has("leaving", "/file /cached", "luggage\nmemory");
    c.has("staying", "/rows/file", "rows");
    let mut disks = ["vms/staying", "volumes/rows", "vms/leaving"].map(|path| c.file_of(path));
    disks.sort();
    until("no other copy is left", || c.quietly("ls ?/agent/volumes/*.img").out == disks.join("\n"));
}

fn a_new_cluster_lists_verifies_and_restores_the_backups(c: &Cluster) {
    unpack(c, "level-18", "./nas ./recovery.key ./answers.json");
    let host = c.add_cluster(1);
    host.good("blixard backup target add nas $PWD/nas --key-file recovery.key");
    let recorded: Value = text("answers.json").parse().unwrap();
    let backups = ["default", "team"].into_iter().flat_map(|project| {
        let prefix = format!("/v1/projects/{project}/backups/");
        let answers = recorded.as_object().unwrap().iter().filter(move |(path, _)| path.starts_with(&prefix));
        answers.map(move |(_, answer)| (c.in_project(project), &answer["body"]))
    });
    let mut of_db = vec![];
    for (user, old) in backups {
        let id = old["id"].as_str().unwrap();
        let new = user.get(format!("backups/{id}"));
        for field in ["subject", "phase", "created_at_ms", "parts"] {
            assert_eq!(answers::differences(field, &old[field], &new[field]), [""; 0]);
        }
        user.good(format!("blixard backup verify {id}"));
        of_db.extend(old["parts"].to_string().contains(r#""db""#).then_some(id));
    }
    // The later backup has read only what had changed.
    of_db.sort_unstable();
    let [whole, incremental] = of_db[..] else { panic!("{of_db:?}") };
    for (id, name, word) in [(whole, "first", "disk-of-db"), (incremental, "second", "changed")] {
        host.good(format!("blixard backup restore {id} --only vm:db --as {name}"));
        host.has(name, "/file /rows/file", &format!("{word}\nrows-of-db"));
    }
    host.says("blixard secret ls", "password");
}

/// Lists the target again, which must find no backup that it cannot mark. Returns the mark of each backup.
fn clusters_after_sync(c: &Cluster) -> Vec<Value> {
    assert!(!c.good("blixard backup target sync nas 2>&1").contains("other clusters"));
    let all = ["default", "team"].into_iter().flat_map(|project| c.in_project(project).list("backup ls"));
    all.map(|backup| backup["cluster"].clone()).collect()
}

fn backups_that_were_listed_from_another_cluster_get_their_mark(c: &Cluster) {
    unpack(c, "imported", "");
    unpack(c, "level-18", "./nas");
    start_nodes(c, &[1]);
    c.says("blixard backup target sync nas", "need the new version");
    c.until("blixard cluster raise-level");
    let clusters = clusters_after_sync(c);
    assert!(clusters.len() > 1 && clusters.iter().all(|id| id == "unknown"), "{clusters:?}");
}

fn backups_that_the_cluster_has_made_stay_its_own(c: &Cluster) {
    unpack(c, "level-18", "--exclude=agent");
    start_nodes(c, &[1, 2, 3]);
    let clusters = clusters_after_sync(c);
    assert!(clusters.len() > 1 && clusters.iter().all(Value::is_null), "{clusters:?}");
}

/// Starts n1 with a restored state, and compares the resources that a restore leaves as they were.
fn assert_restored(c: &Cluster) {
    start_nodes(c, &[1]);
    let of_hosts = ["default/addresses", "default/services", "default/kept-disks", "team/kept-disks"];
    let of_hosts = of_hosts.map(|path| format!("/v1/projects/{path}"));
    let except: Vec<_> = of_hosts.iter().map(String::as_str).chain(["/v1/cluster", "/v1/nodes"]).collect();
    assert_answers(c, &[1], &except);
    c.says("blixard service ls", "site");
    c.says("blixard address ls", "192.0.2.65");
    // A rotation decrypts each secret.
    c.good("blixard secret rotate-key");
}

fn the_state_returns_from_the_backups_of_a_node(c: &Cluster) {
    unpack(c, "level-18", "--exclude=agent --exclude=raft");
    c.good("blixard-node --state $PWD/1/node --restore --force-new-cluster");
    assert_restored(c);
}

fn the_state_returns_from_the_backups_in_the_target(c: &Cluster) {
    unpack(c, "level-18", "./nas ./recovery.key ./answers.json ./1/node/identity");
    let from = "--from $PWD/nas --key-file recovery.key";
    c.good(format!("blixard-node --state $PWD/1/node --restore --force-new-cluster {from}"));
    assert_restored(c);
}
