//! Images: pulled on demand, with the user's credentials, and removed.

use std::io::Write;
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use super::{ID, answer, blixard, code_out_err, node, read_request, refusal, vm, with};

const PULL: &str = "POST /v1/projects/default/images:pull HTTP/1.1";

/// The version for a user who may not change common images.
pub fn of_user() -> String {
    let denied = ["image:import", "image:pull", "image:prune"];
    answer(
        "200 OK",
        &json!({ "version": "1", "node": "a", "feature_level": 19, "denied": denied }).to_string(),
    )
}

fn found() -> String {
    answer("200 OK", &view("a").to_string())
}

fn no_image() -> String {
    let detail =
        json!({ "field": "spec.image", "code": "not_found", "message": "there is no image \"ngnix\"" });
    let error =
        json!({ "error": "validation_error", "message": "there is no image \"ngnix\"", "details": [detail] });
    answer("422 Wrong", &error.to_string())
}

fn view(name: &str) -> Value {
    json!({ "name": name, "digest": "sha256:0", "size_bytes": 1, "fs": "erofs", "created_at_ms": 1, "config": {} })
}

/// The lines with which a node answers a pull.
fn pulled(last: &Value) -> String {
    let begin = json!({ "progress": { "received_bytes": 1, "total_bytes": 2 } });
    answer("200 OK", &format!("{begin}\n{last}\n"))
}

fn body(request: &str) -> Value {
    serde_json::from_str(request.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[test]
fn a_run_pulls_a_missing_image_and_prints_only_the_id() {
    let folder = tempfile::tempdir().unwrap();
    let created = answer("201 Created", &vm("pending", ""));
    let answers = vec![no_image(), of_user(), pulled(&json!({ "done": view("nginx") })), created];
    let asked = node(folder.path(), answers);
    // The shell writes the helper: a file that this process has open for writing could be inherited by a
    // program that another test starts, and could not be executed then.
    let script = r#"#!/bin/sh
[ "$#" = 1 ] && printf '{"ServerURL":"x","Username":"%s","Secret":"geheim"}' "$(cat)""#;
    let write = Command::new("/bin/sh")
        .args([
            "-c",
            r#"printf '%s\n' "$1" > docker-credential-ring && chmod +x docker-credential-ring"#,
            "sh",
        ])
        .arg(script)
        .current_dir(folder.path())
        .status();
    assert!(write.unwrap().success());
    std::fs::write(folder.path().join("config.json"), r#"{"credsStore":"ring"}"#).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env_clear()
        .env("BLIXARD_HOST", folder.path().join("node.sock"))
        .env("DOCKER_CONFIG", folder.path())
        .env("PATH", format!("{}:/usr/bin:/bin", folder.path().display()))
        .args(["run", "-d", "--wait=none", "--platform", "linux/amd64/v3", "docker.io/library/nginx"])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(code_out_err(&output), (0, format!("{ID}\n"), String::new()));
    let requests: Vec<String> = asked.try_iter().collect();
    assert!(requests[2].starts_with(PULL), "{requests:?}");
    let credentials = json!({ "username": "https://index.docker.io/v1/", "password": "geheim" });
    assert_eq!(
        body(&requests[2]),
        json!({
            "reference": "docker.io/library/nginx", "always": false, "platform": "linux/amd64/v3",
            "credentials": { "password": credentials }
        })
    );
    assert_eq!(body(&requests[3])["spec"]["image"], "nginx", "the name that the cluster has for it");
    assert_eq!(body(&requests[0])["id"], body(&requests[3])["id"]);
}

#[test]
fn an_image_that_neither_the_cluster_nor_the_registry_has_is_reported() {
    let error = json!({
        "error": "not_found", "message": "docker.io has no image library/ngnix", "request_id": "r1",
        "suggestion": "check the name"
    });
    let failed = json!({ "failed": { "status": 404, "error": error } });
    let ((code, out, err), _) = with(vec![no_image(), of_user(), pulled(&failed)], &["run", "ngnix"]);
    assert_eq!((code, out.as_str()), (3, ""));
    assert_eq!(
        err,
        "Error: the cluster has no image \"ngnix\", and it cannot be pulled: docker.io has no image library/ngnix \
         (not_found, request r1)\nTry: check the name\n"
    );
    let ((code, _, err), asked) = with(vec![no_image()], &["run", "--pull", "never", "ngnix"]);
    assert_eq!((code, asked.len()), (3, 1));
    assert!(err.contains("Try: blixard pull ngnix"), "{err}");
    let ((code, _, err), asked) = with(vec![no_image()], &["run", "My_App"]);
    assert_eq!((code, asked.len()), (3, 1));
    assert!(err.contains("the cluster has no image \"My_App\"") && err.contains("lower case"), "{err}");
}

#[test]
fn without_a_connection_to_the_registry_an_import_is_suggested() {
    let ((code, _, err), asked) =
        with(vec![of_user(), refusal("503 Away", "unavailable")], &["pull", "nginx:1.27"]);
    assert_eq!((code, asked.len()), (1, 2));
    let import = "import the image from a file: blixard image import FILE --name nginx:1.27";
    assert!(err.ends_with(&format!("Try: try that; or {import}\n")), "{err}");
}

#[test]
fn a_pull_asks_the_registry_even_if_the_cluster_has_the_image() {
    let ((code, out, err), asked) =
        with(vec![of_user(), pulled(&json!({ "done": view("nginx") }))], &["pull", "nginx"]);
    assert_eq!((code, out.as_str(), err.as_str()), (0, "nginx\n", ""));
    assert_eq!(asked[1..], ["POST /v1/projects/default/images:pull"]);
    let answers =
        vec![of_user(), pulled(&json!({ "done": view("nginx") })), refusal("507 Full", "no_capacity")];
    let ((code, ..), asked) = with(answers, &["run", "--pull", "always", "nginx"]);
    assert_eq!((code, asked[1].as_str(), asked.len()), (5, "POST /v1/projects/default/images:pull", 3));
}

#[test]
fn an_import_with_the_kernel_prints_the_image_even_if_that_has_none() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("debian.qcow2");
    std::fs::write(&file, "disk").unwrap();
    let import = ["image", "import", "--common", "--with-kernel", file.to_str().unwrap()];
    let imported = || answer("201 Created", &view("debian").to_string());
    let kernel = json!({
        "name": "debian", "release": "6.1.0", "digest": "sha256:0", "initramfs_digest": "sha256:0", "size_bytes": 1,
        "modules": [], "created_at_ms": 1
    });
    let ((code, out, err), asked) =
        with(vec![of_user(), imported(), answer("201 Created", &kernel.to_string())], &import);
    assert_eq!((code, out.as_str(), err.as_str()), (0, "debian\n", ""));
    assert_eq!(asked[1..], ["POST /v1/images?name=debian", "POST /v1/images/debian:kernel"]);
    let ((code, out, err), _) =
        with(vec![of_user(), imported(), refusal("422 None", "unprocessable")], &import);
    assert_eq!((code, out.as_str()), (1, "debian\n"));
    assert!(err.ends_with("Try: try that\n"), "{err}");
}

#[test]
fn an_import_from_a_pipe_asks_the_node_only_when_the_first_bytes_are_there() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("node.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let mut import = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .env("BLIXARD_HOST", &socket)
        .args(["image", "import", "-", "--name", "late"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    std::thread::sleep(Duration::from_millis(500));
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "the node would end an upload that sends nothing");
    listener.set_nonblocking(false).unwrap();
    import.stdin.take().unwrap().write_all(b"an archive").unwrap();
    let (mut stream, _) = listener.accept().unwrap();
    read_request(&mut stream);
    stream.write_all(of_user().as_bytes()).unwrap();
    let (mut stream, _) = listener.accept().unwrap();
    let request = read_request(&mut stream);
    assert!(request.contains("\r\nan archive\r\n"), "{request}");
    stream.write_all(answer("201 Created", &view("late").to_string()).as_bytes()).unwrap();
    let (code, out, _) = code_out_err(&import.wait_with_output().unwrap());
    assert_eq!((code, out.as_str()), (0, "late\n"));
}

#[test]
fn images_are_pruned_only_after_a_confirmation() {
    let page = || answer("200 OK", &json!({ "items": [view("a"), view("b")], "revision": 1 }).to_string());
    let ((code, out, err), asked) = with(vec![of_user(), page()], &["image", "prune"]);
    assert_eq!((code, out.as_str(), asked.len()), (2, "", 2));
    assert!(err.contains("blixard image prune --force"), "{err}");
    let ((code, out, _), _) = with(vec![of_user(), page()], &["image", "prune", "-f"]);
    assert_eq!((code, out.as_str()), (0, "a\nb\n"));
}

#[test]
fn a_prune_without_unused_images_still_empties_the_cache() {
    let admin = answer("200 OK", r#"{"version":"1","node":"a","feature_level":19}"#);
    let none = || answer("200 OK", &json!({ "items": [], "revision": 1 }).to_string());
    let ((code, out, err), asked) = with(vec![admin, none(), none(), none()], &["image", "prune"]);
    assert_eq!((code, out.as_str()), (0, ""), "{err}");
    let (common, own) = ("POST /v1/images:prune", "POST /v1/projects/default/images:prune");
    assert_eq!(asked[1..], [common, own, common]);
}

#[test]
fn an_archive_is_written_to_a_file_or_to_standard_output() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a.tar");
    std::fs::write(&file, "old").unwrap();
    let asked = node(
        folder.path(),
        vec![found(), found(), answer("200 OK", "archive"), found(), answer("200 OK", "archive")],
    );
    let saved = blixard(folder.path(), &["image", "save", "a/b", "c", "-o", file.to_str().unwrap()]);
    assert_eq!(code_out_err(&saved), (0, String::new(), String::new()));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "archive");
    let saved = blixard(folder.path(), &["-o", "json", "save", "c"]);
    assert_eq!(code_out_err(&saved), (0, "archive".into(), String::new()));
    let requests: Vec<String> = asked.try_iter().collect();
    assert!(requests[2].starts_with("GET /v1/images:save?name=a%2Fb&name=c HTTP/1.1"), "{requests:?}");
}

#[test]
fn an_interrupted_save_keeps_the_old_file_and_leaves_no_other() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a.tar");
    std::fs::write(&file, "old").unwrap();
    let _asked =
        node(folder.path(), vec![found(), "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\narch".into()]);
    let saved = blixard(folder.path(), &["image", "save", "c", "-o", file.to_str().unwrap()]);
    assert_eq!(saved.status.code(), Some(1), "{saved:?}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "old");
    let left = std::fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name());
    let mut left: Vec<_> = left.collect();
    left.sort();
    assert_eq!(left, ["a.tar", "node.sock"]);
}
