//! Requests with slow steps. The import of the host's kernel reads its release from a file, which is a pipe
//! here, so the tests decide when the import advances.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Mutex;

use blixard_api::PROGRESS_HEADER;
use blixard_api::client::{Client, Host};
use nix::sys::stat::Mode;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{Answer, Node, VMS, create, image};
use crate::images::image_with_kernel;

const IMPORTING: &str = "importing the kernel for guests";

/// A node whose host has the package of the guest kernel, and the folder that is laid over its `/usr/lib`.
fn node_with_package() -> Option<(Node, TempDir)> {
    let lib = tempfile::tempdir().unwrap();
    let (package, archive) = (lib.path().join("blixard-guest-kernel"), lib.path().join("kernel.tar"));
    fs::create_dir(&package).unwrap();
    // A pipe inside an overlay would be another one than outside.
    symlink(lib.path().join("release"), package.join("release")).unwrap();
    fs::write(&archive, image_with_kernel()).unwrap();
    assert!(Command::new("tar").arg("-xf").arg(archive).current_dir(package).status().unwrap().success());
    let script = r#"mount -t overlay overlay -o "lowerdir=$0:/usr/lib" /usr/lib && exec "$@""#;
    let wrapper = ["unshare", "--mount", "sh", "-c", script, lib.path().to_str().unwrap()];
    if !Command::new(wrapper[0]).args(&wrapper[1..]).arg("true").status().is_ok_and(|end| end.success()) {
        blixard_needs::missing("root with namespaces");
        return None;
    }
    let node = Node::named("one", &wrapper, &[]);
    node.tell();
    assert_eq!(node.ask("POST", "/v1/images?name=img", &[], &image()).status, 201);
    Some((node, lib))
}

/// Requests the first VM, with the id `a`. Its import of the kernel waits until the returned pipe is dropped.
fn begin_import(node: &Node, lib: &TempDir) -> (UnixStream, File) {
    let path = lib.path().join("release");
    nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
    let mut pipe = File::options().read(true).write(true).open(&path).unwrap();
    pipe.write_all(b"6.1.0-test").unwrap();
    let body = create(1, "first").to_string();
    let mut request = node.open("POST", VMS, &[(PROGRESS_HEADER, "a")], body.len());
    request.write_all(body.as_bytes()).unwrap();
    node.until("the pipe is open", || {
        let files = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap().flatten();
        files.flat_map(|file| fs::read_link(file.path())).any(|open| open == path)
    });
    (request, pipe)
}

fn progress(node: &Node, id: &str) -> Value {
    node.get(&format!("/v1/progress/{id}")).json()
}

#[test]
fn a_slow_step_shows_whether_it_advances() {
    let Some((node, lib)) = node_with_package() else { return };
    let (request, pipe) = begin_import(&node, &lib);
    let idle_ms = || progress(&node, "a")["idle_ms"].as_u64().unwrap();
    node.until("it stands still", || idle_ms() > 1200);
    assert_eq!(progress(&node, "b"), json!({"idle_ms": 0}));
    node.until("it advances", || (&pipe).write_all(b" ").is_ok() && idle_ms() < 1200);
    assert_eq!(progress(&node, "a")["step"], IMPORTING);
    drop(pipe);
    assert_eq!(Answer::read(request).status, 201);
    assert_eq!(progress(&node, "a"), json!({"idle_ms": 0}));
}

#[test]
fn the_first_vm_shows_the_import_of_the_default_kernel_and_continues_that_of_a_client_that_left() {
    static STEPS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let Some((node, lib)) = node_with_package() else { return };
    let (first, pipe) = begin_import(&node, &lib);
    drop(first);
    node.until("the client has left", || progress(&node, "a")["step"].is_null());
    // A second import would fail now.
    fs::remove_file(lib.path().join("release")).unwrap();
    fs::write(lib.path().join("release"), "missing").unwrap();

    let client = Client::new(Host::Unix(node.socket()))
        .reporting_steps(|step| STEPS.lock().unwrap().push(step.into()));
    let vm = serde_json::from_value(create(2, "second")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let second = runtime.spawn(async move { client.create_vm("default".into(), &vm).await });
    node.until("the client knows the step", || *STEPS.lock().unwrap() == [IMPORTING]);
    drop(pipe);
    runtime.block_on(second).unwrap().unwrap();
    assert_eq!(node.get(&format!("{VMS}/first")).status, 404);
}
