//! Secrets in a real guest, and nowhere on its host.

use std::path::Path;

use blixard_lab::{Cluster, Host, STATE, assert_no_traces, eventually, until};
use blixard_tests::search::{CONTROL, KNOWN, assert_no_secret};

use crate::scenario::{Scenario, one_host, three_hosts};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(secrets_reach_the_guest_and_are_nowhere_on_the_host).also_in_rig().warm(),
    one_host!(a_compose_secret_is_in_memory_and_in_no_export).long(),
    three_hosts!(a_secret_that_crosses_hosts_is_on_no_disk_and_in_no_log),
];

fn secrets_reach_the_guest_and_are_nowhere_on_the_host(host: Host) {
    let mark = tempfile::NamedTempFile::new().unwrap();
    let set = |name: &str, end: &str| {
        host.blixard_with_input(&["secret", "set", name], format!("{KNOWN}-{end}").as_bytes()).good();
    };
    let up_to_date = || {
        let list = host.blixard(&["secret", "ls", "-o", "json"]).json();
        list.as_array().unwrap().iter().map(|secret| secret["current"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    set("key", "one");
    set("password", "two");
    // The workload notes only the ends of the values on its disk. It prints them, the first in two writes.
    let script = "note() { value=$(cat /run/secrets/key); echo ${value##*-} ${PASSWORD##*-} >>/seen
            printf 'key %.8s' $value; sleep 0.2; echo ${value#????????}; echo password $PASSWORD >&2; }
        trap note HUP; note; while :; do sleep 1 & wait $!; done";
    let options =
        ["--secret", "key", "--secret", "password=PASSWORD", "--secret-signal", "HUP", "--disk", "64M"];
    // The search at the end covers what the cluster stores of this output.
    let check = ["--health-cmd", "cat /run/secrets/key; echo \" $PASSWORD\"", "--health-interval", "1s"];
    host.run("secrets", &[options.as_slice(), check.as_slice()].concat(), "busybox", &["sh", "-c", script]);
    let both = ["sh", "-c", "cat /run/secrets/key; echo \" $PASSWORD\""];
    assert_eq!(host.exec("secrets", &both), format!("{KNOWN}-one {KNOWN}-two\n"));
    let seen = || host.blixard(&["exec", "secrets", "cat", "/seen"]).out;
    until("the workload has both", || seen() == "one two\n");

    host.wait_for("healthy", "secrets").good();
    assert_eq!(host.inspect("secrets")["health"]["output"], "*** ***");

    let prints = r#"note() { echo "key $(cat /run/secrets/key)."; }
        trap note HUP; note; while :; do sleep 1 & wait $!; done"#;
    host.run("on-console", &[options.as_slice(), &["-t"]].concat(), "busybox", &["sh", "-c", prints]);
    let on_console = || host.blixard(&["logs", "on-console"]).out.matches("key ***.").count();
    until("the log of the console has the value masked", || on_console() == 1);

    set("key", "three");
    until("the log of the console has the changed value masked", || on_console() == 2);
    assert_no_secret(&[STATE.into(), "/run".into()], mark.path());
    host.remove("on-console");
    until("the workload gets the signal", || seen() == "one two\nthree two\n");
    let is_masked = || {
        let logs = host.blixard(&["logs", "secrets"]);
        let text = logs.out + &logs.err;
        text.matches("key ***\n").count() == 2 && text.matches("password ***\n").count() == 2
    };
    until("the log has the first and the changed value masked", is_masked);
    set("password", "four");
    until("only the file is up to date", || up_to_date() == [1, 0]);
    assert_eq!(host.blixard(&["secret", "rm", "key"]).code, 4);
    assert_eq!(host.blixard(&["fork", "secrets"]).code, 4);

    host.exec("secrets", &["sh", "-c", &format!("echo {CONTROL} >/control; sync")]);
    host.blixard(&["restart", "secrets"]).good();
    until("the next start has the new values", || seen().ends_with("\nthree four\n"));
    until("both are up to date", || up_to_date() == [1, 1]);

    host.exec("secrets", &["sync"]);
    let controls = assert_no_secret(&[STATE.into(), "/run".into()], mark.path());
    assert!(!controls.is_empty(), "the search must read the disk of the VM");
    let logs = host.blixard(&["logs", "secrets"]);
    for text in [host.log(), host.inspect("secrets").to_string(), logs.out, logs.err] {
        assert!(!text.contains(KNOWN), "{text}");
    }
    host.remove("secrets");
    host.blixard(&["secret", "rm", "key", "password"]).good();
    assert_no_traces();
}

/// With this argument the test program only searches the files of its host.
pub const SEARCH: &str = "--search-this-host";
/// A file on each host that is older than the secret.
const MARK: &str = "/root/before-the-secret";
/// Files on each host that the search must find. They are on four file systems.
const PLANTED: &str = "/var/lib/blixard/planted /usr/lib/planted /run/planted /dev/planted /dev/shm/planted";

/// Fails if a file of this host contains the secret. Prints the files that contain the control text.
pub fn search_this_host() {
    let all = std::fs::read_dir("/").unwrap().map(|entry| entry.unwrap().path());
    // The read-only folders of the machine that runs the test are in /opt.
    let is_own =
        |path: &Path| !["/opt", "/proc", "/sys"].map(Path::new).contains(&path) && !path.is_symlink();
    for file in assert_no_secret(&all.filter(|path| is_own(path)).collect::<Vec<_>>(), Path::new(MARK)) {
        println!("{}", file.display());
    }
}

fn a_compose_secret_is_in_memory_and_in_no_export(host: Host) {
    let file = "name: vault
services:
  db: {image: busybox, command: sleep 999, mem_limit: 256M, stop_grace_period: 1s,
       secrets: [password, empty, {source: password, target: /etc/other, mode: 0400}]}
secrets: {password: {file: ./password}, empty: {file: ./empty}}";
    std::fs::write("compose.yaml", file).unwrap();
    host.enter(&format!(
        "set -e; touch empty; printf {KNOWN} >password; chown 7:8 password; chmod 640 password"
    ));
    host.enter("blixard compose up -d");
    let script = format!(
        "echo {CONTROL} >/control; cd /run/secrets; cat password empty /etc/other
        stat -c ' %a:%u:%g' password /etc/other"
    );
    let seen = host.exec("vault-db-1", &["sh", "-ec", &script]);
    assert_eq!(Vec::from_iter(seen.split_whitespace()), [&KNOWN.repeat(2), "640:7:8", "400:7:8"]);
    host.enter(
        "set -e; blixard stop vault-db-1; blixard snapshot vault-db-1 copy
        blixard volume export vault-db-1@copy -o disk.img; tar -Scf disk.tar disk.img",
    );
    assert_eq!(host.enter(&format!("grep -aoF -e {CONTROL} -e {KNOWN} disk.tar | sort -u")), CONTROL);
}

fn a_secret_that_crosses_hosts_is_on_no_disk_and_in_no_log(cluster: &Cluster) {
    let [first, leader, last] = cluster.hosts();
    cluster.make_leader(leader);
    cluster.on_all(|host| drop(host.sh(&format!("touch {MARK}")).good()));
    first.blixard_with_input(&["secret", "set", "known"], KNOWN.as_bytes()).good();
    let options = ["--secret", "known", "--constraint", "node=rig2", "--on-node-loss", "wait"];
    let script = r#"echo "secret $(cat /run/secrets/known)"; sleep 100000"#;
    first.run("reader", &options, "busybox", &["sh", "-c", script]);
    // The value is sent once more after each of these faults, and failed requests are logged.
    last.disconnect();
    eventually("the host is missed", || first.node(last), |node| node["status"] != "up");
    last.reconnect();
    leader.sh("systemctl kill -s KILL blixard-node").good();
    last.sh("systemctl restart blixard-agent blixard-node").good();
    cluster.on_all(|host| cluster.until_up(host));
    let script = format!("echo {CONTROL} >/control; sync; cat /run/secrets/known");
    assert_eq!(first.retry(&["exec", "reader", "sh", "-c", &script]), KNOWN);
    eventually("the log has the line", || first.retry(&["logs", "reader"]), |log| log == "secret ***\n");
    assert!(!first.inspect("reader").to_string().contains(KNOWN));

    let program = std::env::current_exe().unwrap();
    cluster.on_all(|host| {
        host.sh(&format!("echo {CONTROL} | tee {PLANTED} | systemd-cat")).good();
        let found = host.sh(&format!("{} {SEARCH}", program.display())).good();
        assert!(PLANTED.split(' ').all(|file| found.lines().any(|line| line == file)), "{host:?}: {found}");
        assert!(
            host != last || found.contains("/agent/volumes/"),
            "the search must read the VM's disk: {found}"
        );
        // The files of the journal may be compressed, so journalctl reads them.
        host.until(&format!("journalctl -q -a -o cat | grep -qaF {CONTROL}"));
        assert_eq!(host.sh(&format!("journalctl -q -a -o cat | grep -aF {KNOWN}")).out, "");
    });
}
