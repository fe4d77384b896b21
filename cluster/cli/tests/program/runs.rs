//! `run`: what it prints, its exit codes, and how it ends.

use super::*;

#[test]
fn a_detached_run_prints_the_id_it_chose_and_nothing_else() {
    let folder = tempfile::tempdir().unwrap();
    let asked = node(folder.path(), vec![answer("201 Created", &vm("pending", ""))]);
    let (code, out, err) = code_out_err(&blixard(
        folder.path(),
        &["run", "-d", "--wait=none", "-m", "1G", "img", "sleep", "-x"],
    ));
    assert_eq!((code, out, err), (0, format!("{ID}\n"), String::new()));
    let request = asked.recv().unwrap();
    let body: serde_json::Value = serde_json::from_str(request.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(body["spec"]["memory_mib"], 1024);
    assert_eq!(body["spec"]["command"], serde_json::json!(["sleep", "-x"]));
    assert_eq!(body["id"].as_str().map(str::len), Some(26), "the id is chosen here: {body}");
}

#[test]
fn a_variable_that_is_not_set_here_is_removed() {
    let folder = tempfile::tempdir().unwrap();
    let asked = node(folder.path(), vec![answer("201 Created", &vm("pending", ""))]);
    let run = ["run", "-d", "--wait=none", "-e", "BLIXARD_THIS_IS_NOT_SET", "-e", "HOME", "-e", "A=b", "img"];
    let (code, _, err) = code_out_err(&blixard(folder.path(), &run));
    assert_eq!(code, 0, "{err}");
    let request = asked.recv().unwrap();
    let body: serde_json::Value = serde_json::from_str(request.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(body["spec"]["env"], serde_json::json!({ "A": "b", "HOME": folder.path().to_str().unwrap() }));
    assert_eq!(body["spec"]["process"]["unset_env"][0], "BLIXARD_THIS_IS_NOT_SET");
}

#[test]
fn a_waiting_run_prints_the_id_and_then_the_reason_of_a_failure() {
    let failed = vm("failed", r#","reason":"no such volume""#);
    let answers = vec![
        answer("201 Created", &vm("pending", "")),
        answer("200 OK", &vm("pending", "")),
        answer("200 OK", &failed),
    ];
    let ((code, out, err), asked) = with(answers, &["run", "-d", "--wait", "ready", "img"]);
    assert_eq!((code, out), (1, format!("{ID}\n")));
    assert!(err.contains("failed: no such volume") && err.contains("blixard logs web"), "{err}");
    assert!(asked[2].contains("wait=running,"), "{asked:?}");
}

#[test]
fn a_waiting_run_in_a_script_sends_only_the_creation_and_one_wait() {
    let answers = vec![answer("201 Created", &vm("pending", "")), answer("200 OK", &vm("running", ""))];
    let ((code, _, err), asked) = with(answers, &["run", "-d", "img"]);
    assert_eq!((code, asked.len()), (0, 2), "{err}");
    assert!(asked[1].split('&').any(|parameter| parameter == "timeout_ms=5000"), "{asked:?}");
}

#[test]
fn a_wait_for_a_start_fails_if_the_vm_is_stopped_or_removed_meanwhile() {
    for command in [&["run", "-d", "--wait", "ready", "img"][..], &["start", "web"], &["restart", "web"]] {
        let run = |desired: &str, phase: &str, more: &str| {
            let last =
                vm(phase, more).replace(r#""desired":"running""#, &format!(r#""desired":"{desired}""#));
            let pending = || answer("200 OK", &vm("pending", ""));
            with(vec![pending(), pending(), answer("200 OK", &last)], command).0
        };
        for (desired, phase, more, words) in [
            ("stopped", "stopping", "", "has stopped it"),
            ("stopped", "stopped", r#","exit":{"kind":"killed"}"#, "blixard start web"),
            ("gone", "stopping", "", "has removed it"),
        ] {
            let (code, _, err) = run(desired, phase, more);
            assert!(code == 1 && err.contains(words), "{command:?}: {code} {err}");
        }
        assert_eq!(run("stopped", "stopped", r#","workload":{"code":0}"#).0, 0, "the workload has run");
        assert_eq!(run("running", "stopped", r#","exit":{"kind":"power_off"}"#).0, 0, "it ended by itself");
    }
}

#[test]
fn a_waiting_run_goes_on_if_a_busy_node_misses_a_reply() {
    let answers =
        vec![answer("201 Created", &vm("pending", "")), SILENCE.into(), answer("200 OK", &vm("running", ""))];
    // Waits are shorter on a terminal, which makes the test faster.
    let (code, shown) = waiting_run_on_a_terminal(answers);
    assert!(code == 0 && shown.contains("web is ready"), "{shown}");
}

#[test]
fn a_waiting_run_ends_at_its_timeout_if_the_node_stays_silent() {
    let answers = vec![answer("201 Created", &vm("pending", "")), SILENCE.into(), SILENCE.into()];
    let begin = std::time::Instant::now();
    let ((code, _, err), _) = with(answers, &["run", "-d", "--wait", "ready", "--timeout", "19s", "img"]);
    assert!(code != 0 && err.contains("did not reply"), "{err}");
    assert!((19..34).contains(&begin.elapsed().as_secs()), "{:?}", begin.elapsed());
}

#[test]
fn a_run_ends_with_the_code_of_its_workload_if_a_busy_node_misses_a_reply() {
    // The stream has one frame: the exit code 3.
    let exit = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\n\
        \u{12}\0\0\0\u{2}\0\0\0\0\u{3}";
    let mut answers = vec![answer("201 Created", &vm("pending", "")), answer("200 OK", &vm("running", ""))];
    // After the silence come a read, the repeated wait, and the wait for the exit code.
    answers.extend([exit.into(), SILENCE.into(), ended_with(3, ""), ended_with(3, ""), ended_with(3, "")]);
    assert_eq!(with(answers, &["run", "img"]).0, (3, String::new(), String::new()));
}

#[test]
fn a_waiting_run_shows_on_a_terminal_what_the_vm_is_doing() {
    let starting = |boot: &str| {
        answer("200 OK", &vm("starting", &format!(r#","timing":{{"steps":[],"boot":{{{boot}}}}}"#)))
    };
    let answers = vec![
        answer("201 Created", &vm("pending", "")),
        starting(r#""vcpu_start_us":1"#),
        refusal("408 Timeout", "timeout"),
        starting(r#""vcpu_start_us":1,"init_start_us":2"#),
        answer("200 OK", &vm("running", "")),
    ];
    let (code, shown) = waiting_run_on_a_terminal(answers);
    for words in ["the kernel is booting", "init is running", "web is ready"] {
        assert!(code == 0 && shown.contains(words), "{shown}");
    }
}

/// Returns the exit code and what the terminal shows.
fn waiting_run_on_a_terminal(answers: Vec<String>) -> (i32, String) {
    let folder = tempfile::tempdir().unwrap();
    let _asked = node(folder.path(), answers);
    let pty = nix::pty::openpty(None, None).unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.path().join("node.sock"))
        .args(["run", "-d", "--wait", "ready", "img"])
        .stdout(Stdio::null())
        .stderr(pty.slave)
        .spawn()
        .unwrap();
    let mut shown = vec![];
    // Reading a terminal ends with EIO.
    let _ = std::fs::File::from(pty.master).read_to_end(&mut shown);
    (child.wait().unwrap().code().unwrap(), String::from_utf8_lossy(&shown).into_owned())
}

#[test]
fn a_waiting_run_fails_if_the_guest_fails_before_it_is_ready() {
    let run = |end: &str| {
        let answers = vec![
            answer("201 Created", &vm("pending", "")),
            answer("200 OK", &vm("starting", "")),
            answer("200 OK", &vm("stopped", end)),
        ];
        with(answers, &["run", "-d", "--wait", "ready", "img"]).0
    };
    let (code, out, err) = run(r#","exit":{"kind":"guest_fault","detail":"vCPU 0: triple fault"}"#);
    assert_eq!((code, out), (1, format!("{ID}\n")));
    assert!(err.contains("triple fault") && err.contains("blixard logs web"), "{err}");
    assert_eq!(run(r#","exit":{"kind":"reset"}"#).0, 1, "a kernel panic");
    assert_eq!(run(r#","workload":{"code":3},"exit":{"kind":"power_off"}"#).0, 0, "short work is no failure");
}

#[test]
fn a_run_shows_both_outputs_byte_for_byte_and_ends_with_the_exit_code_of_the_workload() {
    let ended = vm("stopped", r#","workload":{"code":3},"exit":{"kind":"power_off"}"#);
    let frame = |kind: u8, payload: &str| {
        let head = [kind, 0, 0, 0, u8::try_from(payload.len()).unwrap(), 0, 0, 0];
        String::from_utf8(head.to_vec()).unwrap() + payload
    };
    let upgraded =
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\n";
    let stream =
        [frame(16, "said\0\r"), frame(17, "wrong\n"), frame(16, "\n"), frame(18, "\0\u{3}")].concat();
    let answers = vec![
        answer("201 Created", &vm("pending", "")),
        answer("200 OK", &vm("running", "")),
        format!("{upgraded}{stream}"),
        answer("200 OK", &ended),
        answer("202 Accepted", &ended),
        refusal("404 Not Found", "not_found"),
    ];
    let ((code, out, err), asked) = with(answers, &["run", "--rm", "img"]);
    assert_eq!((code, out.as_str(), err.as_str()), (3, "said\0\r\n", "wrong\n"));
    let all = format!("/v1/projects/default/vms/{ID}");
    assert_eq!(asked[2], format!("POST {all}:exec"));
    assert_eq!(asked[4], format!("DELETE {all}?force=true&volumes=true"));
}

#[test]
fn a_run_that_ended_before_it_could_be_followed_shows_what_was_recorded() {
    let ended = || answer("200 OK", &vm("stopped", r#","workload":{"code":3},"exit":{"kind":"power_off"}"#));
    let created = || answer("201 Created", &vm("pending", ""));
    let (out, err) = (answer("200 OK", "said\n"), answer("200 OK", "wrong\n"));
    let ((code, out, err), asked) = with(vec![created(), ended(), out, err], &["run", "img"]);
    assert_eq!((code, out.as_str(), err.as_str()), (3, "said\n", "wrong\n"));
    assert!(asked[2].ends_with(":logs?follow=false&stream=stdout"), "{asked:?}");

    // Without a record, the console has the output.
    let refused = refusal("409 Conflict", "conflict");
    let console = answer("200 OK", "said\r\n");
    let answers = vec![created(), ended(), refused, console, ended(), ended()];
    let ((code, out, _), asked) = with(answers, &["run", "img"]);
    assert_eq!((code, out.as_str()), (3, "said\r\n"));
    assert!(asked[3].ends_with(":logs?follow=true"), "{asked:?}");
}

const SECRETS: &str = r#","secrets":[{"name":"key"}]"#;
const NOTE: &str = "where secrets are masked";

fn ended_with(code: u8, more: &str) -> String {
    answer("200 OK", &vm("stopped", &format!(r#","workload":{{"code":{code}}}{more}"#)))
}

#[test]
fn a_run_that_shows_masked_output_says_so_and_does_not_succeed() {
    let run = |code: u8, more: &str, out: String| {
        let (created, ended) = (answer("201 Created", &vm("pending", "")), ended_with(code, more));
        with(vec![created, ended.clone(), out, answer("200 OK", ""), ended], &["run", "img"]).0
    };
    let masked = || answer("200 OK", "is ***\n");
    let split = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\nis *\r\n3\r\n**\n\r\n0\r\n\r\n";
    for (workload, log, wanted) in [(0, masked(), 125), (0, split.to_owned(), 125), (3, masked(), 3)] {
        let (code, out, err) = run(workload, SECRETS, log);
        assert_eq!((code, out.as_str(), err.contains(NOTE)), (wanted, "is ***\n", true), "{err}");
    }
    assert_eq!(run(0, "", masked()), (0, "is ***\n".to_owned(), String::new()));
    assert_eq!(run(0, SECRETS, answer("200 OK", "* * *\n")), (0, "* * *\n".to_owned(), String::new()));
}

#[test]
fn a_run_that_comes_too_late_for_the_guest_and_follows_a_masked_log_does_not_succeed() {
    let refused = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\n\
        \u{13}\0\0\0\u{4}\0\0\0late";
    let answers = vec![
        answer("201 Created", &vm("pending", "")),
        answer("200 OK", &vm("running", SECRETS)),
        refused.to_owned(),
        answer("200 OK", "is ***\n"),
        ended_with(0, SECRETS),
        answer("200 OK", "is ***\n"),
        answer("200 OK", ""),
        ended_with(0, SECRETS),
    ];
    let ((code, out, err), asked) = with(answers, &["run", "img"]);
    assert_eq!((code, out.as_str(), err.contains(NOTE)), (125, "is ***\n", true), "{err}");
    assert!(asked[3].ends_with(":logs?follow=true"), "{asked:?}");
}

#[test]
fn the_first_interrupt_stops_the_vm_and_its_end_is_still_waited_for() {
    let folder = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(folder.path().join("node.sock")).unwrap();
    let (send, asked) = channel();
    let (stop, stopped) = channel::<()>();
    std::thread::spawn(move || {
        let mut stopped = Some(stopped);
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let request = read_request(&mut stream);
            send.send(request.lines().next().unwrap().to_owned()).unwrap();
            let ended = vm("stopped", r#","workload":{"signal":15}"#);
            if request.contains(":logs") {
                // Like a VM that writes nothing and ends when it is stopped.
                let stopped = stopped.take();
                std::thread::spawn(move || {
                    if let Some(stopped) = stopped {
                        stopped.recv().unwrap();
                    }
                    stream.write_all(answer("200 OK", "").as_bytes()).unwrap();
                });
                continue;
            }
            if request.contains(":stop") {
                stop.send(()).unwrap();
            }
            let text = if request.starts_with("GET") { ended } else { vm("running", "") };
            stream.write_all(answer("200 OK", &text).as_bytes()).unwrap();
        }
    });
    let child = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.path().join("node.sock"))
        .args(["run", "img"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    while !asked.recv().unwrap().contains(":logs") {}
    // Two signals at once, as from `timeout`: one to the process and one to its group.
    for _ in 0..2 {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
    }
    let (code, _, err) = code_out_err(&child.wait_with_output().unwrap());
    assert_eq!(code, 143, "the exit code of the workload: {err}");
    assert!(asked.try_iter().any(|request| request.contains(":stop")));
}
