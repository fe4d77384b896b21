//! Requests with slow steps. The import of a kernel reads init, which is a pipe here, so the tests decide
//! when the import advances.

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::sync::Mutex;

use blixard_api::PROGRESS_HEADER;
use blixard_api::client::{Client, Host};
use nix::sys::stat::Mode;
use serde_json::{Value, json};

use crate::common::{Answer, Node, VMS, create, image};
use crate::images::image_with_kernel;

const IMPORTING: &str = "importing the kernel for guests";

/// Replaces init with a pipe, which ends when the result is dropped.
fn slow_init(node: &Node) -> File {
    let path = node.folder.path().join("init");
    fs::remove_file(&path).unwrap();
    nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
    let mut pipe = File::options().read(true).write(true).open(path).unwrap();
    pipe.write_all(b"init").unwrap();
    pipe
}

fn until_init_is_open(node: &Node) {
    node.until("init is open", || {
        let files = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap().flatten();
        files.flat_map(|file| fs::read_link(file.path())).any(|path| path.ends_with("init"))
    });
}

fn progress(node: &Node, id: &str) -> Value {
    node.get(&format!("/v1/progress/{id}")).json()
}

#[test]
fn a_slow_step_shows_whether_it_advances() {
    let node = Node::alone();
    assert_eq!(node.ask("POST", "/v1/images?name=debian", &[], &image_with_kernel()).status, 201);
    let pipe = slow_init(&node);
    let request = node.open("POST", "/v1/images/debian:kernel", &[(PROGRESS_HEADER, "a")], 0);
    until_init_is_open(&node);
    let idle_ms = || progress(&node, "a")["idle_ms"].as_u64().unwrap();
    node.until("it stands still", || idle_ms() > 1200);
    assert_eq!(progress(&node, "b"), json!({"idle_ms": 0}));
    node.until("it advances", || (&pipe).write_all(b".").is_ok() && idle_ms() < 1200);
    assert_eq!(progress(&node, "a")["step"], IMPORTING);
    drop(pipe);
    assert_eq!(Answer::read(request).status, 201);
    assert_eq!(progress(&node, "a"), json!({"idle_ms": 0}));
}

#[test]
fn the_first_vm_shows_the_import_of_the_default_kernel_and_continues_that_of_a_client_that_left() {
    static STEPS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let lib = tempfile::tempdir().unwrap();
    let (package, archive) = (lib.path().join("blixard-guest-kernel"), lib.path().join("kernel.tar"));
    fs::create_dir(&package).unwrap();
    fs::write(package.join("release"), "6.1.0-test").unwrap();
    fs::write(&archive, image_with_kernel()).unwrap();
    assert!(Command::new("tar").arg("-xf").arg(archive).current_dir(package).status().unwrap().success());
    let script = r#"mount -t overlay overlay -o "lowerdir=$0:/usr/lib" /usr/lib && exec "$@""#;
    let wrapper = ["unshare", "--mount", "sh", "-c", script, lib.path().to_str().unwrap()];
    if !Command::new(wrapper[0]).args(&wrapper[1..]).arg("true").status().is_ok_and(|end| end.success()) {
        blixard_needs::missing("root with namespaces");
        return;
    }
    let node = Node::named("one", &wrapper, &[]);
    node.tell();
    assert_eq!(node.ask("POST", "/v1/images?name=img", &[], &image()).status, 201);
    let pipe = slow_init(&node);
    let body = create(1, "first").to_string();
    let mut first = node.open("POST", VMS, &[(PROGRESS_HEADER, "a")], body.len());
    first.write_all(body.as_bytes()).unwrap();
    until_init_is_open(&node);
    drop(first);
    node.until("the client has left", || progress(&node, "a")["step"].is_null());
    // A second import would fail now.
    fs::remove_file(node.folder.path().join("init")).unwrap();

    let client = Client::new(Host::Unix(node.socket()))
        .reporting_steps(|step| STEPS.lock().unwrap().push(step.into()));
    let vm = serde_json::from_value(create(2, "second")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let second = runtime.spawn(async move { client.create_vm("default", &vm).await });
    node.until("the client knows the step", || *STEPS.lock().unwrap() == [IMPORTING]);
    drop(pipe);
    runtime.block_on(second).unwrap().unwrap();
    assert_eq!(node.get(&format!("{VMS}/first")).status, 404);
}
