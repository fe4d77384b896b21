//! Runs the program as a user does, against a fake node with prepared replies.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

#[path = "program/access.rs"]
mod access;
#[path = "program/apply.rs"]
mod apply;
#[path = "program/auto_remove.rs"]
mod auto_remove;
#[path = "program/backups.rs"]
mod backups;
#[path = "program/compose_reading/mod.rs"]
mod compose_reading;
#[path = "program/config.rs"]
mod config;
#[path = "program/create.rs"]
mod create;
#[path = "program/doctor.rs"]
mod doctor;
#[path = "program/examples.rs"]
mod examples;
#[path = "program/files.rs"]
mod files;
#[path = "program/images.rs"]
mod images;
#[path = "program/jobs.rs"]
mod jobs;
#[path = "program/memory_node.rs"]
mod memory_node;
#[path = "program/memory_rollouts.rs"]
mod memory_rollouts;
#[path = "program/moves.rs"]
mod moves;
#[path = "program/reference.rs"]
mod reference;
#[path = "program/removed_disks.rs"]
mod removed_disks;
#[path = "program/runs.rs"]
mod runs;
#[path = "program/signals.rs"]
mod signals;
#[path = "program/snapshots.rs"]
mod snapshots;
#[path = "program/storages.rs"]
mod storages;
#[path = "program/traces.rs"]
mod traces;
#[path = "program/updates.rs"]
mod updates;
#[path = "program/versions.rs"]
mod versions;
#[path = "program/watching.rs"]
mod watching;

use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

const ID: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
/// Instead of a reply, the node waits until the client closes the connection.
const SILENCE: &str = "silence";

/// Replies to one request per connection with the next of `answers`. The receiver gets each request.
fn node(folder: &Path, answers: Vec<String>) -> Receiver<String> {
    let listener = UnixListener::bind(folder.join("node.sock")).unwrap();
    let (send, receive) = channel();
    std::thread::spawn(move || {
        for answer in answers {
            let (mut stream, _) = listener.accept().unwrap();
            let request = read_request(&mut stream);
            let _ = send.send(request);
            let _ = match answer.as_str() {
                SILENCE => stream.read_to_end(&mut vec![]).map(drop),
                answer => stream.write_all(answer.as_bytes()),
            };
        }
    });
    receive
}

fn read_request(stream: &mut impl Read) -> String {
    let mut bytes = vec![];
    loop {
        let text = String::from_utf8_lossy(&bytes).into_owned();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let head = head.to_lowercase();
            let length =
                head.lines().find_map(|l| l.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
            let chunked = head.contains("transfer-encoding: chunked");
            if (chunked && body.ends_with("0\r\n\r\n")) || (!chunked && body.len() >= length) {
                return text;
            }
        }
        let mut buffer = [0; 65536];
        match stream.read(&mut buffer) {
            Ok(n) if n > 0 => bytes.extend_from_slice(&buffer[..n]),
            _ => return text,
        }
    }
}

fn answer(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn refusal(status: &str, kind: &str) -> String {
    let body = format!(
        r#"{{"error":"{kind}","message":"it is so","details":[],"request_id":"r1","suggestion":"try that","retryable":false}}"#
    );
    answer(status, &body)
}

fn vm(phase: &str, more: &str) -> String {
    format!(
        r#"{{"id":"{ID}","name":"web","project":"default","spec":{{"image":"i"}},"generation":1,"created_at_ms":1,
        "desired":"running","phase":"{phase}","epoch":1,"start":1,"image_digest":"sha256:0"{more}}}"#
    )
}

fn blixard(folder: &Path, args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.join("node.sock"))
        .env_remove("BLIXARD_PROJECT")
        // There are no credentials for registries.
        .env("HOME", folder)
        .env("DOCKER_CONFIG", folder)
        .env("REGISTRY_AUTH_FILE", folder.join("auth.json"))
        .args(args)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

fn code_out_err(output: &Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

/// Runs the program against a node with these replies. Returns exit code and output, and the first line of
/// each request.
fn with(answers: Vec<String>, args: &[&str]) -> ((i32, String, String), Vec<String>) {
    let folder = tempfile::tempdir().unwrap();
    let asked = node(folder.path(), answers);
    let answered = code_out_err(&blixard(folder.path(), args));
    let first =
        |request: String| request.lines().next().unwrap_or_default().trim_end_matches(" HTTP/1.1").to_owned();
    (answered, asked.try_iter().map(first).collect())
}

#[test]
fn each_kind_of_refusal_has_its_exit_code_and_says_what_to_try() {
    for (status, kind, code) in [
        ("404 Not Found", "not_found", 3),
        ("409 Conflict", "conflict", 4),
        ("507 Full", "no_capacity", 5),
        ("408 Timeout", "timeout", 6),
        ("403 Forbidden", "denied", 7),
        ("422 Wrong", "validation_error", 1),
        ("500 Broken", "internal", 1),
    ] {
        let ((found, out, err), _) = with(vec![refusal(status, kind)], &["run", "-d", "img"]);
        assert_eq!((found, out.as_str()), (code, ""), "{status}: {err}");
        assert_eq!(err, format!("Error: it is so ({kind}, request r1)\nTry: try that\n"));
    }
}

#[test]
fn each_request_of_a_command_continues_the_trace_of_its_environment() {
    let folder = tempfile::tempdir().unwrap();
    let missing = || refusal("404 Not Found", "not_found");
    let asked = node(folder.path(), vec![missing(), missing()]);
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    command.env("BLIXARD_HOST", folder.path().join("node.sock")).env("TRACEPARENT", parent);
    command.args(["start", "web", "db"]).output().unwrap();
    let header = format!("traceparent: {parent}\r\n");
    assert_eq!(asked.try_iter().filter(|request| request.contains(&header)).count(), 2);
}

#[test]
fn errors_are_json_when_the_output_is() {
    let ((code, _, err), _) =
        with(vec![refusal("404 Not Found", "not_found")], &["-o", "json", "inspect", "web"]);
    let error: serde_json::Value = serde_json::from_str(&err).unwrap();
    assert_eq!((code, error["error"].as_str(), error["exit_code"].as_u64()), (3, Some("not_found"), Some(3)));
    let ((code, _, err), _) = with(vec![], &["-o", "json", "ps", "--nonsense"]);
    let error: serde_json::Value = serde_json::from_str(&err).unwrap();
    assert_eq!((code, error["error"].as_str()), (2, Some("usage")));
}

#[test]
fn without_a_node_every_command_says_how_to_get_one() {
    let folder = tempfile::tempdir().unwrap();
    for args in [vec!["ps"], vec!["run", "-d", "img"], vec!["exec", "web", "true"], vec!["image", "ls"]] {
        let (code, _, err) = code_out_err(&blixard(folder.path(), &args));
        assert_eq!(code, 1, "{args:?}: {err}");
        assert!(err.contains("cannot connect to the node") && err.contains("blixard dev"), "{args:?}: {err}");
    }
    let (code, out, _) = code_out_err(&blixard(folder.path(), &["version"]));
    assert_eq!((code, out.starts_with("blixard ")), (0, true), "the program's own version needs no node");
}

#[test]
fn a_fork_prints_the_id_of_each_new_vm_and_waits_for_them() {
    let made = || answer("201 Created", &vm("pending", ""));
    let ready = || answer("200 OK", &vm("running", ""));
    let ((code, out, err), asked) = with(vec![made(), ready()], &["fork", "web", "copy"]);
    assert_eq!((code, out, err), (0, format!("{ID}\n"), String::new()));
    let path = "/v1/projects/default/vms";
    assert_eq!(asked, [format!("POST {path}/web:fork"), format!("GET {path}/{ID}")]);
    let answers = vec![made(), made(), made()];
    let ((code, out, _), _) = with(answers, &["fork", "web", "-n", "3", "--no-wait", "-o", "json"]);
    let views: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, views.as_array().unwrap().len()), (0, 3));
}

#[test]
fn a_vm_that_cannot_be_forked_is_requested_and_reported_once() {
    let answers = vec![refusal("409 Conflict", "conflict"), refusal("500 Asked", "twice")];
    let ((code, out, err), asked) = with(answers, &["fork", "web", "-n", "5"]);
    assert_eq!((code, out.as_str(), asked.len()), (4, "", 1));
    assert_eq!(err, "Error: it is so (conflict, request r1)\nTry: try that\n");
}

#[test]
fn results_for_several_vms_are_in_order_and_an_error_does_not_stop_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(folder.path().join("node.sock")).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let request = read_request(&mut stream);
            let text = if request.contains("/vms/nobody") {
                refusal("404 Not Found", "not_found")
            } else {
                let name = request.split("/vms/").nth(1).unwrap().split(':').next().unwrap();
                answer("200 OK", &vm("stopped", "").replace("\"web\"", &format!("\"{name}\"")))
            };
            stream.write_all(text.as_bytes()).unwrap();
        }
    });
    let (code, out, err) = code_out_err(&blixard(folder.path(), &["stop", "a", "nobody", "b"]));
    assert_eq!((code, out.as_str()), (3, "a\nb\n"));
    assert!(err.contains("it is so"), "{err}");
}

#[test]
fn lists_are_tables_names_or_json() {
    let page = || answer("200 OK", &format!(r#"{{"items":[{}],"revision":1}}"#, vm("running", "")));
    let ((_, out, _), _) = with(vec![page()], &["ps"]);
    assert!(out.starts_with("NAME") && out.contains("web") && out.contains("running"), "{out}");
    let ((_, out, _), _) = with(vec![page()], &["ps", "-q"]);
    assert_eq!(out, format!("{ID}\n"));
    let ((_, out, _), _) = with(vec![page()], &["ps", "-o", "name"]);
    assert_eq!(out, "web\n");
    let ((_, out, _), _) = with(vec![page()], &["ps", "-o", "json"]);
    let list: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(list[0]["name"], "web");
    let ((_, out, _), _) = with(vec![page()], &["ps", "-o", "yaml"]);
    assert!(out.starts_with("- ") && out.contains("name: web"), "{out}");
    let stopped = answer("200 OK", &format!(r#"{{"items":[{}],"revision":1}}"#, vm("stopped", "")));
    let ((_, out, _), _) = with(vec![stopped], &["ps", "-q"]);
    assert_eq!(out, "", "stopped VMs are shown only with -a");
    let project = |name: &str| {
        format!(
            r#"{{"project":"{name}","quota":{{}},"used":{{"vms":1,"vcpus":1,"memory_mib":1,"disk_mib":1}}}}"#
        )
    };
    let projects = answer(
        "200 OK",
        &format!(r#"{{"items":[{},{}],"revision":1}}"#, project("default"), project("shop")),
    );
    let ((_, out, _), asked) = with(vec![projects, page(), page()], &["ps", "-A"]);
    assert!(out.starts_with("PROJECT   NAME") && out.lines().count() == 3, "{out}");
    assert!(asked[2].starts_with("GET /v1/projects/shop/vms"), "{asked:?}");
}

#[test]
fn exec_passes_streams_and_exit_code_through_an_upgraded_connection() {
    use blixard_vmm_api::guest::WorkloadExit;
    use blixard_vmm_api::guest::frame::{self, Frame};
    let folder = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(folder.path().join("node.sock")).unwrap();
    let guest = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let head = read_request(&mut stream);
        assert!(head.starts_with("POST /v1/projects/default/vms/web:exec HTTP/1.1"), "{head}");
        let switch =
            "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\n";
        stream.write_all(switch.as_bytes()).unwrap();
        let mut input = vec![];
        let command = loop {
            let mut header = [0; frame::HEADER];
            stream.read_exact(&mut header).unwrap();
            let (kind, length) = frame::decode_header(header).unwrap();
            let mut payload = vec![0; length];
            stream.read_exact(&mut payload).unwrap();
            match Frame::decode(kind, payload, |t| serde_json::from_slice(t).ok()).unwrap() {
                Frame::Start(request) => input.push(request.command.args.join(" ").into_bytes()),
                Frame::Stdin(bytes) if bytes.is_empty() => break input.concat(),
                Frame::Stdin(bytes) => input.push(bytes),
                other => panic!("{other:?}"),
            }
        };
        for frame in
            [Frame::Stdout(command), Frame::Stderr(b"bad".to_vec()), Frame::Exit(WorkloadExit::Signal(9))]
        {
            stream.write_all(&frame.encode(|_| None).unwrap()).unwrap();
        }
    });
    let mut child = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.path().join("node.sock"))
        .args(["exec", "-i", "web", "cat", "-n"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(b" typed").unwrap();
    let (code, out, err) = code_out_err(&child.wait_with_output().unwrap());
    guest.join().unwrap();
    assert_eq!((code, out.as_str(), err.as_str()), (137, "cat -n typed", "bad"));
}

#[test]
fn an_exec_with_a_broken_connection_has_its_own_exit_code() {
    let switch = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\n";
    let ((code, _, err), _) =
        with(vec![switch.into(), answer("200 OK", &vm("stopped", ""))], &["exec", "web", "true"]);
    assert_eq!(code, 125, "{err}");
    assert!(err.contains("the VM is stopped"), "{err}");
}

#[test]
fn an_image_is_imported_from_a_file_a_pipe_or_a_folder() {
    let view =
        r#"{"name":"busybox","digest":"sha256:0","size_bytes":1,"fs":"erofs","created_at_ms":1,"config":{}}"#;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("busybox.tar");
    std::fs::write(&file, "content of a tar").unwrap();
    let asked = node(
        folder.path(),
        vec![images::of_user(), answer("201 Created", view), images::of_user(), answer("201 Created", view)],
    );
    let (code, out, err) =
        code_out_err(&blixard(folder.path(), &["image", "import", file.to_str().unwrap()]));
    assert_eq!((code, out.as_str(), err.as_str()), (0, "busybox\n", ""));
    let request = asked.iter().nth(1).unwrap();
    assert!(request.starts_with("POST /v1/projects/default/images?name=busybox HTTP/1.1"), "{request}");
    assert!(request.ends_with("\r\n\r\ncontent of a tar"), "{request}");
    let layout = folder.path().join("layout");
    std::fs::create_dir_all(layout.join("blobs/sha256")).unwrap();
    std::fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
    let (code, ..) = code_out_err(&blixard(folder.path(), &["image", "import", layout.to_str().unwrap()]));
    assert_eq!(code, 0);
    let request = asked.iter().nth(1).unwrap();
    assert!(request.contains("imageLayoutVersion") && request.contains("oci-layout"), "a tar of the folder");
}

/// Returns everything that the program writes to a terminal.
fn on_a_terminal(folder: &Path, args: &[&str]) -> String {
    let pty = nix::pty::openpty(None, None).unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", folder.join("node.sock"))
        .args(args)
        .stdin(Stdio::null())
        .stdout(pty.slave)
        .spawn()
        .unwrap();
    assert!(child.wait().unwrap().success());
    // Reading fails once the other end of the terminal is closed.
    let (mut seen, mut buffer) = (vec![], [0; 4096]);
    let mut master = std::fs::File::from(pty.master);
    while let Ok(length @ 1..) = master.read(&mut buffer) {
        seen.extend_from_slice(&buffer[..length]);
    }
    String::from_utf8(seen).unwrap()
}

#[test]
fn a_log_cannot_control_the_terminal_and_is_unchanged_in_a_pipe() {
    let log = "\u{1b}]0;x\u{7}\u{1b}[2Ja \u{1b}[31mred\u{1b}[0m\n";
    let seen = |args: &[&str]| {
        let folder = tempfile::tempdir().unwrap();
        let _asked = node(folder.path(), vec![answer("200 OK", log)]);
        on_a_terminal(folder.path(), args)
    };
    assert_eq!(seen(&["logs", "web"]), "a \u{1b}[31mred\u{1b}[0m\r\n");
    assert_eq!(seen(&["logs", "--raw", "web"]), log.replace('\n', "\r\n"));
    let ((_, out, _), _) = with(vec![answer("200 OK", log)], &["logs", "web"]);
    assert_eq!(out, log);
}

#[test]
fn a_join_token_comes_from_standard_input_or_the_environment() {
    let token = format!("blixard-join.c.{0}.{0}.1.192.0.2.1:7440", "00".repeat(32));
    for (word, variable, typed) in [(Some("-"), None, token.as_str()), (None, Some(token.as_str()), "")] {
        let folder = tempfile::tempdir().unwrap();
        let asked = node(folder.path(), vec![refusal("409 Conflict", "conflict")]);
        let mut child = Command::new(env!("CARGO_BIN_EXE_blixard"))
            .env("BLIXARD_HOST", folder.path().join("node.sock"))
            .envs(variable.map(|token| ("BLIXARD_JOIN_TOKEN", token)))
            .args(["join", "--address", "192.0.2.2:7440"])
            .args(word)
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(format!("{typed}\n").as_bytes()).unwrap();
        let (code, _, err) = code_out_err(&child.wait_with_output().unwrap());
        assert_eq!(code, 4, "{err}");
        assert!(asked.recv().unwrap().contains(&token));
    }
}

#[test]
fn completion_scripts_know_the_commands() {
    let folder = tempfile::tempdir().unwrap();
    for shell in ["bash", "zsh", "fish"] {
        let (code, out, _) = code_out_err(&blixard(folder.path(), &["completion", shell]));
        assert!(code == 0 && out.contains("inspect") && out.contains("doctor"), "{shell}");
    }
}
