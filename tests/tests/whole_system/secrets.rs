//! Secrets in a real guest, and nowhere on its host.

use std::time::Duration;

use blixard_tests::patience::Patience;
use blixard_tests::search::{CONTROL, KNOWN, assert_no_secret};

use super::{assert_no_traces, host, remove};

fn until(what: &str, so: impl Fn() -> bool) {
    let mut patience = Patience::new(Duration::from_secs(60));
    while !so() {
        assert!(!patience.is_over(), "not in time: {what}\n{}", host().blixard(&["secret", "ls"]).err);
        std::thread::sleep(Duration::from_millis(200));
    }
}

pub fn secrets() {
    let host = host();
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
    assert_no_secret(&[host.state_folder(), host.run_folder()], mark.path());
    remove("on-console");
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
    let controls = assert_no_secret(&[host.state_folder(), host.run_folder()], mark.path());
    assert!(!controls.is_empty(), "the search must read the disk of the VM");
    let logs = host.blixard(&["logs", "secrets"]);
    for text in [host.log(), host.inspect("secrets").to_string(), logs.out, logs.err] {
        assert!(!text.contains(KNOWN), "{text}");
    }
    remove("secrets");
    host.blixard(&["secret", "rm", "key", "password"]).good();
    assert_no_traces();
}
