//! Programs in VMs: their streams, health, exit codes and environment.

use std::io::Read;
use std::path::Path;
use std::process::Stdio;

use blixard_lab::{Host, assert_no_traces, eventually};

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(one_mebibyte_through_exec_arrives_intact),
    one_host!(run_without_a_terminal_works_as_a_pipe_and_records_the_output).long(),
    one_host!(run_with_a_terminal_passes_its_size_and_keys_and_can_be_attached_again).long(),
    one_host!(health_is_shown_and_an_unhealthy_vm_restarts),
    one_host!(init_checks_a_server_over_http_and_tcp).long(),
    one_host!(exit_codes_and_signals_of_a_workload_are_reported).warm(),
    one_host!(a_detached_run_fails_if_its_program_cannot_start).warm(),
    one_host!(a_waiting_run_fails_if_its_vm_is_stopped_during_the_boot),
    one_host!(programs_have_the_same_environment_as_in_docker).long(),
];

fn one_mebibyte_through_exec_arrives_intact(host: Host) {
    host.run_idle("pipe", &[]);
    let input: Vec<u8> = (0..1u32 << 18).flat_map(|i| i.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    assert_eq!(input.len(), 1 << 20);
    let expected = {
        let file = Path::new("/run/blixard-test-input");
        std::fs::write(file, &input).unwrap();
        let out = std::process::Command::new("sha256sum").arg(file).output().unwrap();
        std::fs::remove_file(file).unwrap();
        String::from_utf8(out.stdout).unwrap().split(' ').next().unwrap().to_owned()
    };
    let answer = host.blixard_with_input(&["exec", "-i", "pipe", "sha256sum"], &input).good();
    assert_eq!(answer.split(' ').next().unwrap(), expected);
    let back = host.blixard_with_input(&["exec", "-i", "pipe", "wc", "-c"], &input).good();
    assert_eq!(back.trim(), "1048576");
    assert_eq!(host.blixard(&["exec", "pipe", "sh", "-c", "exit 7"]).code, 7);
    assert_eq!(host.blixard(&["exec", "pipe", "no-such-program"]).code, 127);
    let both = host.blixard(&["exec", "pipe", "sh", "-c", "echo out; echo err >&2"]);
    assert_eq!((both.out.trim(), both.err.trim()), ("out", "err"));
    host.remove("pipe");
}

fn run_with_a_terminal_passes_its_size_and_keys_and_can_be_attached_again(host: Host) {
    let workload =
        "tty; stty size; echo \"<0>kernel\" >/dev/kmsg; echo ready; read a; read b; echo $a-$b; exit 3";
    // Types the keys when the command has printed a text, and returns all that it has printed.
    let typed = |command: &str, awaited: &str, keys: &str| {
        host.enter(&format!(
            "cd $(mktemp -d); cat >line <<'END'\nstty rows 31 cols 101; {command}; echo code $?\nEND\n: >screen
            (until grep -q {awaited} screen; do sleep 0.1; done; printf '{keys}'
             until grep -q code screen; do sleep 0.1; done) | script -qfc 'sh line' /dev/null >screen; cat screen"
        ))
    };
    let first =
        typed(&format!("blixard run -t --name shell busybox sh -c '{workload}'"), "ready", r"one\r\020\021");
    assert!(first.contains("/dev/pts/0\r\n31 101\r\nready\r\n") && first.contains("code 130"), "{first}");
    let second = typed("blixard attach shell", "Connected", r"two\r");
    assert!(second.contains("one-two") && !second.contains("ready"), "{second}");
    host.soon_shows("blixard inspect shell", "\"stopped\"");
    host.shows("blixard logs shell", "one-two");
}

fn run_without_a_terminal_works_as_a_pipe_and_records_the_output(host: Host) {
    let answer =
        host.blixard(&["run", "--rm", "busybox", "sh", "-c", r"printf 'one\0\r\ntwo'; echo wrong >&2"]);
    assert_eq!((answer.out.as_str(), answer.err.as_str()), ("one\0\r\ntwo", "wrong\n"));
    let input: Vec<u8> = (0..1u32 << 18).flat_map(|i| i.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let script = "sha256sum; echo end >&2";
    let answer = host.blixard_with_input(&["run", "-i", "--rm", "busybox", "sh", "-c", script], &input);
    let expected = {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &input).unwrap();
        let out = std::process::Command::new("sha256sum").stdin(file.reopen().unwrap()).output().unwrap();
        String::from_utf8(out.stdout).unwrap()
    };
    assert_eq!((answer.out.trim(), answer.err.as_str()), (expected.trim(), "end\n"));
    // More than init keeps, in many short lines.
    let lines: String = (1..=1_000_000).map(|n| format!("{n}\n")).collect();
    let answer = host.blixard(&["run", "--name", "lines", "busybox", "seq", "1000000"]);
    assert!(answer.out == lines, "{} bytes of {}: {}", answer.out.len(), lines.len(), answer.err);
    assert!(host.blixard(&["logs", "lines"]).good() == lines, "what was recorded");
    assert_eq!(host.blixard(&["logs", "--tail", "2", "lines"]).good(), "999999\n1000000\n");
    host.remove("lines");
    assert_no_traces();
}

fn health_is_shown_and_an_unhealthy_vm_restarts(host: Host) {
    let options = [
        "--health-cmd",
        "test -e /well",
        "--health-interval",
        "500ms",
        "--health-retries",
        "2",
        "--restart",
        "on-failure",
    ];
    host.run("well", &options, "busybox", &["sh", "-c", "touch /well; exec sleep 100000"]);
    host.wait_for("healthy", "well").good();
    let list = host.blixard(&["ps"]).good();
    assert!(list.contains("running (healthy)"), "{list}");
    host.exec("well", &["rm", "/well"]);
    eventually("it is started again", || host.inspect("well"), |vm| vm["start"] == 2);
    host.wait_for("healthy", "well").good();
    host.remove("well");
    assert_no_traces();
}

fn init_checks_a_server_over_http_and_tcp(host: Host) {
    let often = "--health-interval 200ms --health-timeout 500ms --health-retries 2";
    host.enter(&format!("blixard run -d --name web --health-http 8080/up {often} busybox sleep 100000"));
    let becomes = |vm: &str, state: &str, output: &str| {
        eventually(
            state,
            || host.inspect(vm),
            |vm| {
                vm["health"]["state"] == state
                    && vm["health"]["output"].as_str().unwrap_or("").contains(output)
            },
        );
    };
    becomes("web", "unhealthy", "connection refused");
    let only_ipv6 = "touch /up; at=[$(ip -6 -o address show scope global | awk -F'[ /]+' '{print $4}')]:8080
        setsid httpd -p $at -h / && wget -qO- http://$at/up && sleep 1";
    host.exec("web", &["sh", "-c", only_ipv6]);
    assert_eq!(host.inspect("web")["health"]["state"], "unhealthy");
    host.exec(
        "web",
        &["sh", "-c", "touch /up; setsid httpd -p $(hostname -i | grep -o '[0-9]*\\.[0-9.]*'):8080 -h /"],
    );
    becomes("web", "healthy", "");
    host.exec("web", &["rm", "/up"]);
    becomes("web", "unhealthy", "HTTP status 404");
    host.enter("blixard update --now -t 0 --health-tcp 81 web -- httpd -f -p '[::]:81'");
    becomes("web", "healthy", "");
    host.enter("blixard fork web twin");
    // With the address of its parent, the checks of the fork would fail now.
    host.remove("web");
    host.exec("twin", &["sleep", "2"]);
    assert_eq!(host.inspect("twin")["health"]["state"], "healthy");
    host.remove("twin");
}

fn exit_codes_and_signals_of_a_workload_are_reported(host: Host) {
    let answer = host.blixard(&["run", "--name", "three", "busybox", "sh", "-c", "echo said; exit 3"]);
    assert_eq!(answer.code, 3, "{answer:?}");
    assert!(answer.out.contains("said"), "{answer:?}");
    assert_eq!(host.inspect("three")["phase"], "stopped");
    assert_eq!(host.inspect("three")["workload"]["code"], 3);
    host.remove("three");
    // Cron jobs write to process 1, also when the workload has closed its own output.
    let cron = "echo own; exec >/dev/null 2>&1; echo out >/proc/1/fd/1; echo err >/proc/1/fd/2
        cat /proc/1/environ || cat /proc/1/task/1/fd/0 || kill -0 1 || echo closed >>/proc/1/fd/1";
    let answer = host.blixard(&["run", "--name", "cron", "-u", "nobody", "busybox", "sh", "-c", cron]);
    assert_eq!((answer.out.as_str(), answer.err.as_str()), ("own\nout\nclosed\n", "err\n"));
    host.shows("blixard logs cron 2>&1 | sort | xargs", "closed err out own");
    host.remove("cron");
    let nested = "unshare -Urmpf --mount-proc echo nested >/proc/1/fd/1";
    assert_eq!(host.blixard(&["run", "--rm", "busybox", "sh", "-c", nested]).good(), "nested\n");
    let answer = host.blixard(&["run", "--rm", "busybox", "no-such-program"]);
    assert_eq!(answer.code, 127, "{answer:?}");
    let answer = host.blixard(&["run", "--rm", "busybox", "sh", "-c", "kill -TERM $$"]);
    assert_eq!(answer.code, 143, "{answer:?}");
    assert_no_traces();
}

fn a_detached_run_fails_if_its_program_cannot_start(host: Host) {
    host.blixard_with_input(&["secret", "set", "word"], b"open-sesame").good();
    // With secrets or a folder, the guest is ready before its program starts.
    host.sh("mkdir -p /run/blixard-test-folder && touch /run/blixard-test-folder/file").good();
    let folder = "-v /run/blixard-test-folder:/folder:ro,copy";
    for (options, program, code) in
        [("", "/no/such/program", 127), ("--secret word", "/etc", 126), (folder, "/folder/file", 126)]
    {
        let answer = host.sh(&format!("blixard run -d --name typo {options} busybox {program}"));
        assert!(answer.code == code && answer.err.contains(program), "{answer:?}");
        host.remove("typo");
    }
    host.sh(&format!("blixard run -d --name brief --secret word {folder} busybox false")).good();
    host.remove("brief");
    host.sh("blixard secret rm word && rm -r /run/blixard-test-folder").good();
}

fn a_waiting_run_fails_if_its_vm_is_stopped_during_the_boot(host: Host) {
    let mut run =
        host.command(&["run", "-d", "--wait=ready", "--cold", "--name=cut", "busybox", "sleep", "999"]);
    let mut run = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The id is printed as soon as the VM exists.
    run.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    host.blixard(&["stop", "-t", "0", "cut"]).good();
    let output = run.wait_with_output().unwrap();
    host.remove("cut");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("another command has stopped it"), "{output:?}");
    assert_no_traces();
}

/// Imports the busybox image with a configuration of its own, in the format of `docker save`.
fn import_configured(host: Host, name: &str, config: &str) {
    let folder = tempfile::tempdir().unwrap();
    let script = r#"set -e; cp /opt/images/busybox.tar layer.tar; sum=$(sha256sum <layer.tar | cut -d' ' -f1)
        printf '{"architecture":"amd64","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
            "$1" "$sum" >config.json
        echo '[{"Config":"config.json","RepoTags":["t:1"],"Layers":["layer.tar"]}]' >manifest.json
        tar -cf image.tar manifest.json config.json layer.tar"#;
    let mut command = std::process::Command::new("sh");
    assert!(command.args(["-c", script, "sh", config]).current_dir(&folder).status().unwrap().success());
    let archive = folder.path().join("image.tar").to_string_lossy().into_owned();
    host.blixard(&["image", "import", &archive, "--name", name]).good();
}

fn programs_have_the_same_environment_as_in_docker(host: Host) {
    let config = r#"{"Env":["PATH=/bin","FROM_IMAGE=image"],"WorkingDir":"/srv/app","User":"nobody","StopSignal":"SIGINT",
        "Volumes":{"/etc/data":{}},"Cmd":["sh","-c","trap 'echo got INT >/dev/stdout; exit 0' INT; while :; do sleep 1; done"]}"#;
    import_configured(host, "configured", config);
    let options = ["-e", "FROM_RUN=run", "--cmdline", "ipv6.disable=1"];
    host.run("like-docker", &options, "configured", &[]);
    let look = "echo $FROM_IMAGE $FROM_RUN $(pwd) $(id -un) $(ulimit -Sn) $(ulimit -Hn) >/dev/stdout
        cat /proc/sys/net/ipv4/ip_unprivileged_port_start; awk '$2 == \"/etc/data\" { print $3 }' /proc/mounts
        cat /proc/sys/vm/compaction_proactiveness /proc/sys/kernel/watchdog_thresh
        nc -l -p 80 & sleep 1; kill $! && echo listened";
    let seen = host.exec("like-docker", &["sh", "-c", look]);
    assert_eq!(seen, "image run /srv/app nobody 1024 524288\n0\next4\n0\n60\nlistened\n");
    let own = ["exec", "-u", "root", "-w", "/", "-e", "FROM_RUN=exec", "like-docker", "sh", "-c"];
    let own = host.blixard(
        &[&own[..], &["echo $FROM_IMAGE $FROM_RUN $(pwd) $(id -un); ip -o -4 addr show eth0"]].concat(),
    );
    assert!(own.out.starts_with("image exec / root\n") && own.out.contains("inet "), "{own:?}");
    host.blixard(&["stop", "-t", "30", "like-docker"]).good();
    assert_eq!(host.inspect("like-docker")["workload"]["code"], 0);
    assert!(host.blixard(&["logs", "like-docker"]).good().contains("got INT"));
    host.remove("like-docker");

    host.run("has-init", &[], "busybox", &["/sbin/init"]);
    assert_eq!(host.exec("has-init", &["cat", "/proc/1/comm"]).trim(), "init");
    host.exec("has-init", &["poweroff"]);
    host.wait_for("stopped", "has-init").good();
    assert_eq!(host.inspect("has-init")["workload"]["code"], 0);
    host.remove("has-init");
    host.blixard(&["image", "rm", "configured"]).good();
    assert_no_traces();
}
