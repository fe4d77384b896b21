//! Commands that outlive their connection.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use blixard_lab::{Cluster, Host, eventually};

use crate::moves::SMALL;
use crate::scenario::{Scenario, one_host, three_hosts};
use crate::terminal::Terminal;
use crate::workers::only_on;

pub const ALL: &[Scenario] = &[
    one_host!(a_detached_command_is_listed_attached_and_killed),
    three_hosts!(a_command_and_its_reader_outlive_restarts_and_a_move).long().also_in_rig(),
];

fn a_detached_command_is_listed_attached_and_killed(host: Host) {
    host.run_idle("web", &SMALL);
    let pid = host.enter("blixard exec -di --tag echo web sh -c 'echo $$; cat; echo end >&2; exit 3'");
    assert_eq!(host.enter("blixard process ls -q web"), pid);
    host.blixard(&["exec", "-d", "--tag", "echo", "web", "true"]).refused(4, &["running already"]);
    host.blixard(&["exec", "-d", "web", "no-program"]).refused(127, &["no-program", "not found"]);
    let ended = host.blixard_with_input(&["process", "attach", "-i", "web", "echo"], b"input\n");
    assert_eq!((ended.code, ended.out, ended.err), (3, format!("{pid}\ninput\n"), "end\n".to_owned()));
    assert_eq!(host.enter("blixard process ls -q web"), "");
    host.shows("blixard process ls -a web", "exited (3)");
    host.blixard(&["process", "kill", "web", &pid]).refused(3, &["has ended"]);

    let pid = host.enter("blixard exec -d web sleep 600");
    host.enter(&format!("blixard process kill -s TERM web {pid}"));
    assert_eq!(host.blixard(&["process", "attach", "web", &pid]).code, 143);
}

fn a_command_and_its_reader_outlive_restarts_and_a_move(cluster: &Cluster) {
    const LAST: u32 = 2_000_000;
    let [first, second, third] = cluster.hosts();
    only_on(cluster, second, || first.run_idle("web", &SMALL));
    first.enter(&format!("blixard exec -di --tag count web sh -c 'read _; exec seq {LAST}'"));
    first.enter("blixard exec -di --tag later web sh -c 'echo before; cat'");

    // Nothing reads the output of this client, so all buffers on the way are full when they are lost.
    let attach = "echo | blixard process attach -i web count";
    let mut reader = first.script(attach).stdout(Stdio::piped()).spawn().unwrap();
    let list = || first.blixard(&["-o", "json", "process", "ls", "web"]).json();
    eventually("the reader blocks", list, |list| list[0]["output_bytes"].as_u64() > Some(200_000));
    let mut lines = BufReader::new(reader.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut numbers = 1..=LAST;
    let mut read = |count| {
        for number in numbers.by_ref().take(count) {
            assert_eq!(lines.next(), Some(number.to_string()));
        }
    };
    for host in [second, first] {
        host.sh("systemctl restart blixard-agent blixard-node").good();
        read(200_000);
    }
    first.retry(&["migrate", "web", "--to", &third.name()]);
    read(usize::MAX);
    assert!(reader.wait().unwrap().success());

    first.enter("blixard suspend web && blixard resume web && blixard fork web twin");
    for vm in ["web", "twin"] {
        let output = first.enter(&format!("echo {vm} | blixard process attach -i {vm} later"));
        assert_eq!(output, format!("before\n{vm}"));
    }
}
