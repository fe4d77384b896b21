//! `stats`, `top`, `events`, `logs` of several VMs, and filters of `ps`.

use std::os::unix::net::UnixListener;

use super::*;

fn stats(at_us: u64, cpu_us: u64) -> String {
    let body = format!(
        r#"{{"nodes":[],"vms":[{{"id":"{ID}","name":"web","project":"default","node":"one","start":1,"at_us":{at_us},
        "vcpus":1,"cpu_us":{cpu_us},"memory_limit_bytes":268435456,"memory_used_bytes":67108864,"disk_bytes":1}}]}}"#
    );
    answer("200 OK", &body)
}

#[test]
fn stats_shows_rates_between_two_readings() {
    // The second reply has the same reading as the first.
    let replies = || vec![stats(1000, 0), stats(1000, 0), stats(101_000, 50_000)];
    let ((code, out, err), asked) = with(replies(), &["stats", "--no-stream"]);
    assert_eq!((code, err.as_str()), (0, ""));
    assert!(out.contains("50.0%") && out.contains("64 MiB / 256 MiB") && out.contains("25.0%"), "{out}");
    assert_eq!(asked[..2], ["GET /v1/stats?cpu_only=true&project=default", "GET /v1/stats?project=default"]);
    let ((_, out, _), asked) = with(replies(), &["stats", "--no-stream", "-A", "-o", "json", "web"]);
    assert_eq!(asked[0], "GET /v1/stats", "JSON has the rates of all counters");
    let list: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((&list[0]["name"], &list[0]["cpu_percent"]), (&"web".into(), &50.0.into()));
    let ((code, ..), _) = with(vec![stats(1, 0), refusal("404 Not Found", "not_found")], &["stats", "db"]);
    assert_eq!(code, 3, "there is no such VM");
}

#[test]
fn stats_looks_again_if_two_readings_are_too_close_for_rates() {
    let replies = vec![stats(1000, 0), stats(3000, 4000), stats(101_000, 50_000)];
    let ((code, out, _), _) = with(replies, &["stats", "--no-stream"]);
    assert!(code == 0 && out.contains("50.0%"), "{out}");
}

#[test]
fn top_needs_a_terminal_and_suggests_an_alternative() {
    let ((code, _, err), _) = with(vec![], &["top"]);
    assert!(code == 2 && err.contains("blixard stats --no-stream"), "{err}");
}

/// The last thing that `top` writes: the terminal shows again what was there before.
const LEAVE: &str = "\u{1b}[?1049l";

#[test]
fn top_uses_the_whole_screen_and_restores_it() {
    let folder = tempfile::tempdir().unwrap();
    let _asked = node(folder.path(), (1..1000).map(|count| stats(count * 1000, count * 500)).collect());
    let pty = nix::pty::openpty(None, None).unwrap();
    let before = nix::sys::termios::tcgetattr(&pty.slave).unwrap();
    let start = |keys: Option<&[u8]>| {
        let mut child = Command::new(env!("CARGO_BIN_EXE_blixard"))
            .env("BLIXARD_HOST", folder.path().join("node.sock"))
            .args(["top", "-d", "100ms"])
            .stdin(pty.slave.try_clone().unwrap())
            .stdout(pty.slave.try_clone().unwrap())
            .spawn()
            .unwrap();
        let mut master = std::fs::File::from(pty.master.try_clone().unwrap());
        let (mut reader, (send, written)) = (master.try_clone().unwrap(), channel());
        std::thread::spawn(move || {
            let (mut buffer, mut all) = ([0; 4096], vec![]);
            while !all.ends_with(LEAVE.as_bytes()) {
                let length = reader.read(&mut buffer).unwrap();
                all.extend_from_slice(&buffer[..length]);
                send.send(String::from_utf8_lossy(&buffer[..length]).into_owned()).unwrap();
            }
        });
        let (mut seen, mut has_left) = (String::new(), false);
        while !seen.ends_with(LEAVE) {
            seen.push_str(&written.recv_timeout(std::time::Duration::from_secs(60)).unwrap());
            if !has_left && seen.contains("50.0%") {
                has_left = true;
                match keys {
                    Some(keys) => master.write_all(keys).unwrap(),
                    None => {
                        let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
                        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).unwrap();
                    }
                }
            }
        }
        assert!(child.wait().unwrap().success());
        assert!(seen.contains("\u{1b}[?1049h") && seen.contains("\u{1b}[?25h"), "{seen:?}");
        assert_eq!(nix::sys::termios::tcgetattr(&pty.slave).unwrap().local_flags, before.local_flags);
    };
    start(Some(b"q"));
    start(None);
}

#[test]
fn events_are_lines_with_reasons_and_can_be_filtered() {
    let event = |revision, action: &str, reason: &str| {
        format!(
            r#"{{"revision":{revision},"at_ms":1795000000007,"subject":"vm","action":"{action}","name":"web","node":"one","reason":"{reason}"}}"#
        )
    };
    let lines = format!("{}\n\n{}\n", event(1, "created", ""), event(2, "ended", "exit code 3"));
    let ((code, out, _), asked) = with(vec![answer("200 OK", &lines)], &["events", "--since", "1795000000"]);
    assert_eq!(code, 0);
    assert!(out.ends_with("2026-11-18T11:06:40.007Z  vm       web ended on one: exit code 3\n"), "{out}");
    assert_eq!((out.lines().count(), asked[0].contains("since_ms=1795000000000")), (2, true));
    let args = ["events", "--filter", "event=die", "-o", "json"];
    let ((_, out, _), _) = with(vec![answer("200 OK", &lines)], &args);
    let list: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((list.as_array().unwrap().len(), &list[0]["action"]), (1, &"ended".into()));
}

/// Replies to requests for logs with the text for their VM.
fn logging(folder: &Path, logs: &'static [(&'static str, &'static str)]) {
    let listener = UnixListener::bind(folder.join("node.sock")).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let request = read_request(&mut stream);
            let log = logs.iter().find(|(name, _)| request.contains(&format!("/vms/{name}:logs")));
            let reply = match log {
                Some((_, text)) => answer("200 OK", text),
                None if request.contains("/vms?label=") => {
                    let vms = logs
                        .iter()
                        .map(|(name, _)| vm("running", "").replace("\"web\"", &format!("\"{name}\"")));
                    let items = vms.collect::<Vec<_>>().join(",");
                    answer("200 OK", &format!(r#"{{"items":[{items}],"revision":1}}"#))
                }
                None => refusal("404 Not Found", "not_found"),
            };
            stream.write_all(reply.as_bytes()).unwrap();
        }
    });
}

#[test]
fn logs_of_several_vms_are_in_the_order_of_time_with_their_names() {
    let folder = tempfile::tempdir().unwrap();
    logging(
        folder.path(),
        &[
            ("web", "2026-01-01T00:00:01.000Z one\n2026-01-01T00:00:03.000Z three"),
            ("db", " from a console\n2026-01-01T00:00:02.000Z two\n"),
        ],
    );
    let merged = "db  | from a console\nweb | one\ndb  | two\nweb | three\n";
    for args in [&["logs", "web", "db"][..], &["logs", "-l", "app=x"]] {
        assert_eq!(
            code_out_err(&blixard(folder.path(), args)),
            (0, merged.into(), String::new()),
            "{args:?}"
        );
    }
    let (code, out, err) =
        code_out_err(&blixard(folder.path(), &["logs", "-t", "--no-prefix", "db", "nobody"]));
    assert_eq!((code, out.as_str()), (3, "from a console\n2026-01-01T00:00:02.000Z two\n"));
    assert!(err.contains("it is so"), "{err}");
    let (_, out, _) = code_out_err(&blixard(folder.path(), &["logs", "-f", "db"]));
    assert_eq!(out, " from a console\n2026-01-01T00:00:02.000Z two\n", "one log is copied as it is");
    let (_, out, _) = code_out_err(&blixard(folder.path(), &["logs", "-f", "-t", "web"]));
    assert!(out.ends_with("2026-01-01T00:00:03.000Z three\n") && !out.contains('|'), "{out}");
}

#[test]
fn ps_filters_and_sorts_vms() {
    let vms = || {
        let one = vm("running", "").replace("\"web\"", "\"a\"");
        let two = vm("stopped", "")
            .replace("\"web\"", "\"b\"")
            .replace("\"created_at_ms\":1", "\"created_at_ms\":2");
        answer("200 OK", &format!(r#"{{"items":[{one},{two}],"revision":1}}"#))
    };
    let names = |args: &[&str]| with(vec![vms()], &[&["ps", "-o", "name"], args].concat()).0.1;
    assert_eq!(names(&[]), "a\n");
    assert_eq!(names(&["--filter", "status=exited"]), "b\n");
    assert_eq!(names(&["-a", "--sort", "created"]), "b\na\n");
    assert_eq!(names(&["-a", "-f", "name=a"]), "a\n");
    let ((code, _, err), _) = with(vec![], &["ps", "--format", "{{.Names}}"]);
    assert!(code == 2 && err.contains("-o json") && err.contains("jq"), "{err}");
}
