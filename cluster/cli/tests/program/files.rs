//! `cp` and copied folders against a node whose VMs are folders of this computer: the program that
//! copies files in a guest runs in this process.

use std::fs;
use std::io::{self, PipeReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};

use blixard_copy::program::Request;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::{Frame, HEADER, decode_header};

use super::{ID, answer, read_request, refusal, vm};

const UPGRADED: &str =
    "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\n";

/// How the guest of a node behaves.
#[derive(Clone, Copy, PartialEq)]
enum Guest {
    Usual,
    /// Its init does not know the program.
    Old,
    /// Its connections break after this many bytes of output.
    Breaks(usize),
}

/// The first line and the body of each request.
type Seen = Arc<Mutex<Vec<String>>>;

/// Serves requests until the test ends. The VM is in this phase until it is started or stopped.
fn node(folder: &Path, phase: &str, guest: Guest) -> Seen {
    let listener = UnixListener::bind(folder.join("node.sock")).unwrap();
    let seen = Seen::default();
    let (all, phase) = (Arc::clone(&seen), Arc::new(Mutex::new(phase.to_owned())));
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (seen, phase) = (Arc::clone(&all), Arc::clone(&phase));
            std::thread::spawn(move || serve(stream.unwrap(), &seen, &phase, guest));
        }
    });
    seen
}

fn serve(mut stream: UnixStream, seen: &Seen, phase: &Mutex<String>, guest: Guest) {
    let request = read_request(&mut stream);
    let line = request.lines().next().unwrap_or_default().trim_end_matches(" HTTP/1.1").to_owned();
    let body = request.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    seen.lock().unwrap().push(format!("{line} {body}"));
    if line.ends_with(":exec") {
        stream.write_all(UPGRADED.as_bytes()).unwrap();
        return exec(stream, guest);
    }
    let become_ = |new: &str| new.clone_into(&mut phase.lock().unwrap());
    if line.ends_with(":start") {
        become_("running");
    } else if line.ends_with(":stop") {
        become_("stopped");
    }
    let reply = match line.split(' ').next() {
        Some("DELETE") => answer("202 Accepted", &vm("stopping", "")),
        _ if line.contains("/vms/absent") => refusal("404 Not Found", "not_found"),
        _ if line.contains("/shares") => refusal("403 Forbidden", "forbidden"),
        Some("POST") if line.ends_with("/vms") => {
            let request: serde_json::Value = serde_json::from_str(body).unwrap();
            answer("201 Created", &vm("starting", &format!(r#","attachments":{}"#, request["attachments"])))
        }
        _ => answer("200 OK", &vm(&phase.lock().unwrap(), "")),
    };
    let _gone = stream.write_all(reply.as_bytes());
}

fn next(stream: &mut UnixStream) -> Option<Frame> {
    let mut header = [0; HEADER];
    stream.read_exact(&mut header).ok()?;
    let (kind, length) = decode_header(header).unwrap();
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).ok()?;
    Some(Frame::decode(kind, payload, |text| serde_json::from_slice(text).ok()).unwrap())
}

/// Standard output of the program, as frames.
struct Stdout(UnixStream, Option<usize>);

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(self.1.unwrap_or(64 << 10)).min(64 << 10);
        send(&mut self.0, &Frame::Stdout(bytes[..length].to_vec()))?;
        if let Some(left) = &mut self.1 {
            *left -= length;
            if *left == 0 {
                self.0.shutdown(std::net::Shutdown::Both)?;
            }
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn send(stream: &mut UnixStream, frame: &Frame) -> io::Result<()> {
    stream.write_all(&frame.encode(|request| serde_json::to_vec(request).ok()).unwrap())
}

fn exec(mut stream: UnixStream, guest: Guest) {
    let request = match next(&mut stream).unwrap() {
        Frame::Start(request) => request,
        other => panic!("{other:?}"),
    };
    if guest == Guest::Old {
        return send(&mut stream, &Frame::Exit(WorkloadExit::NotStarted(127))).unwrap();
    }
    assert_eq!(request.command.user, "0", "files are copied as root");
    let request = Request::from_args(request.command.args.iter().map(Into::into)).unwrap();
    let (input, mut feed): (PipeReader, _) = io::pipe().unwrap();
    let mut output = stream.try_clone().unwrap();
    let breaks = if let Guest::Breaks(after) = guest { Some(after) } else { None };
    let stdout = Stdout(stream.try_clone().unwrap(), breaks);
    std::thread::spawn(move || {
        let exit = match request.run(input, stdout) {
            Ok(()) => 0,
            Err(error) => {
                let text = format!("{error}: {}\n", error.source);
                let _broken = send(&mut output, &Frame::Stderr(text.into_bytes()));
                error.code()
            }
        };
        let _broken = send(&mut output, &Frame::Exit(WorkloadExit::Code(exit)));
    });
    while let Some(Frame::Stdin(bytes)) = next(&mut stream) {
        if bytes.is_empty() || feed.write_all(&bytes).is_err() {
            break;
        }
    }
}

fn blixard(folder: &Path, args: &[&str], input: &[u8]) -> (i32, Vec<u8>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    command.env("BLIXARD_HOST", folder.join("node.sock")).env_remove("BLIXARD_PROJECT").args(args);
    command.current_dir(folder).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let (mut stdin, input) = (child.stdin.take().unwrap(), input.to_vec());
    let feeding = std::thread::spawn(move || stdin.write_all(&input));
    let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
    let _closed_early = feeding.join().unwrap();
    (status.code().unwrap(), stdout, String::from_utf8(stderr).unwrap())
}

/// A folder with a node, the folder `guest` of its VM, and the folder `here` with some files.
fn scene(phase: &str, guest: Guest) -> (tempfile::TempDir, Seen, String) {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir_all(root.path().join("here/deep")).unwrap();
    fs::create_dir(root.path().join("guest")).unwrap();
    fs::write(root.path().join("here/deep/file"), vec![b'x'; 1 << 20]).unwrap();
    fs::write(root.path().join("here/small"), "small").unwrap();
    let seen = node(root.path(), phase, guest);
    let there = root.path().join("guest").to_str().unwrap().to_owned();
    (root, seen, there)
}

#[test]
fn files_go_into_a_vm_and_out_again() {
    let (root, _, there) = scene("running", Guest::Usual);
    let copy = |args: &[&str]| blixard(root.path(), &[&["cp"][..], args].concat(), b"");
    assert_eq!(copy(&["here", &format!("web:{there}/new")]), (0, vec![], String::new()));
    assert_eq!(copy(&[&format!("web:{there}/new/deep"), "back"]), (0, vec![], String::new()));
    assert_eq!(fs::read(root.path().join("back/file")).unwrap(), vec![b'x'; 1 << 20]);
    assert_eq!(copy(&[&format!("web:{there}/new/small"), &format!("db:{there}/other")]).0, 0);
    assert_eq!(fs::read_to_string(root.path().join("guest/other")).unwrap(), "small");
}

#[test]
fn a_tar_is_taken_from_standard_input_and_written_to_standard_output() {
    let (root, _, there) = scene("running", Guest::Usual);
    let compressed =
        Command::new("tar").args(["-czf", "-", "here"]).current_dir(root.path()).output().unwrap();
    assert_eq!(blixard(root.path(), &["cp", "-", &format!("web:{there}")], &compressed.stdout).0, 0);
    assert_eq!(fs::read_to_string(root.path().join("guest/here/small")).unwrap(), "small");
    let (code, tar, _) = blixard(root.path(), &["cp", &format!("web:{there}/here/small"), "-"], b"");
    assert_eq!((code, tar.len() % 512, tar.windows(6).any(|bytes| bytes == b"small\0")), (0, 0, true));
    let cut = &compressed.stdout[..compressed.stdout.len() / 2];
    let (code, _, err) = blixard(root.path(), &["cp", "-", &format!("web:{there}")], cut);
    assert!(code == 1 && err.contains("cannot read the tar on standard input"), "{code} {err}");
}

#[test]
fn failures_name_the_file_and_have_the_usual_exit_codes() {
    let (root, _, there) = scene("running", Guest::Usual);
    let missing = format!("web:{there}/missing");
    let into_missing = format!("web:{there}/missing/new");
    for (args, code, part) in [
        ([missing.as_str(), "new"], 3, "in VM \"web\": cannot read"),
        (["missing", missing.as_str()], 3, "cannot read missing"),
        (["here/small", into_missing.as_str()], 3, "cannot open the folder"),
        (["here", "new"], 2, "neither side is in a VM"),
        (["here", "absent:/srv"], 3, "it is so"),
    ] {
        let (found, out, err) = blixard(root.path(), &["cp", args[0], args[1]], b"");
        assert!(found == code && out.is_empty() && err.contains(part), "{args:?}: {found} {err}");
    }
}

#[test]
fn a_broken_connection_is_never_a_success() {
    for after in [1, 512, 1024, 700_000] {
        let (root, _, there) = scene("running", Guest::Breaks(after));
        fs::write(root.path().join("guest/big"), vec![b'y'; 1 << 20]).unwrap();
        for to in ["copy", "-"] {
            let (code, _, err) = blixard(root.path(), &["cp", &format!("web:{there}/big"), to], b"");
            assert!(code == 1 && err.contains("connection"), "{after}: {code} {err}");
        }
        assert!(!root.path().join("copy").exists(), "no half file stays");
    }
}

#[test]
fn a_guest_with_an_older_init_needs_a_restart() {
    let (root, _, there) = scene("running", Guest::Old);
    let (code, _, err) = blixard(root.path(), &["cp", "here", &format!("web:{there}")], b"");
    assert!(code == 1 && err.contains("blixard restart"), "{code} {err}");
}

#[test]
fn a_stopped_vm_boots_for_the_copy_and_stops_again() {
    let (root, seen, there) = scene("stopped", Guest::Usual);
    let (code, _, err) = blixard(root.path(), &["cp", "here/small", &format!("web:{there}")], b"");
    assert!(code == 0 && err.contains("without its workload"), "{code} {err}");
    assert_eq!(fs::read_to_string(root.path().join("guest/small")).unwrap(), "small");
    let seen = seen.lock().unwrap();
    let position = |part: &str| seen.iter().position(|request| request.contains(part)).unwrap();
    assert!(seen[position(":start")].contains(r#""rescue":true"#), "{seen:?}");
    assert!(position(":start") < position(":exec") && position(":exec") < position(":stop"), "{seen:?}");
}

#[test]
fn a_vm_whose_folders_cannot_be_copied_is_removed() {
    let (root, seen, _) = scene("starting", Guest::Old);
    let (code, out, err) = blixard(root.path(), &["run", "-d", "-v", "./here:/srv:copy", "img"], b"");
    assert!(code == 1 && out.is_empty() && err.contains("blixard restart"), "{code} {err}");
    let seen = seen.lock().unwrap();
    assert!(seen.last().unwrap().starts_with(&format!("DELETE /v1/projects/default/vms/{ID}")), "{seen:?}");
}
