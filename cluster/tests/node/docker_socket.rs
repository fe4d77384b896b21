//! The rights of a VM that has Docker's socket. The test takes the place of the gateway.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};

use blixard_api::docker_socket::{GATEWAY_SOCKET, Greeting};
use serde_json::{Value, json};

use crate::common::port::token;
use crate::common::{Answer, Node, create};
use crate::rights::{put, with_vms};

const VMS: &str = "/v1/projects/a/vms";

fn with_socket(number: u128, name: &str, read_only: bool) -> Value {
    let mut body = create(number, name);
    body["attachments"] = json!({"docker_sockets": [{"path": "/run/docker.sock", "read_only": read_only}]});
    body
}

/// Creates the VM `proxy` in the project `a`. The simulated guest always has a client.
fn greeting(node: &Node, read_only: bool) -> Greeting {
    let path = node.agent_socket().with_file_name(GATEWAY_SOCKET);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    let gateway = UnixListener::bind(path).unwrap();
    assert_eq!(node.post(VMS, &with_socket(3, "proxy", read_only)).status, 201);
    let mut line = String::new();
    BufReader::new(gateway.accept().unwrap().0).read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap()
}

fn ask(vm: &Greeting, request: &str, body: &Value) -> Answer {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (token, length) = (&vm.token, body.len());
    let head = format!(
        "Host: node\r\nConnection: close\r\nAuthorization: Bearer {token}\r\nContent-Length: {length}"
    );
    let mut stream = UnixStream::connect(&vm.node).unwrap();
    stream.write_all(format!("{request} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes()).unwrap();
    Answer::read(stream)
}

fn status(vm: &Greeting, request: &str) -> u16 {
    ask(vm, request, &Value::Null).status
}

#[test]
fn a_vm_acts_in_its_project_under_its_own_name_until_its_start_ends() {
    let (node, agent, port) = with_vms();
    assert_eq!(node.post("/v1/projects/b/vms", &create(9, "foreign")).status, 201);
    assert_eq!(put(&node, "/v1/policies/generous", "permit (principal, action, resource);").status, 200);
    let vm = greeting(&node, false);
    assert_eq!((vm.project.as_str(), vm.read_only), ("a", false));
    assert!(!format!("{:?}{}", agent.plan(), node.get(&format!("{VMS}/proxy")).text()).contains(&vm.token));

    assert_eq!(status(&vm, "POST /v1/projects/a/vms/web:stop"), 200);
    node.until("the audit log names the VM", || {
        node.get("/v1/audit").text().contains(r#""by":"vm:a/proxy""#)
    });
    for request in [
        "GET /v1/projects/b/vms",
        "POST /v1/projects/b/vms/foreign:stop",
        "GET /v1/projects/a/secrets",
        "GET /v1/projects/a/shares",
        "GET /v1/nodes",
        "GET /v1/tokens",
    ] {
        assert_eq!(status(&vm, request), 403, "{request}");
    }
    assert!(!ask(&vm, "GET /v1/stats", &Value::Null).text().contains("foreign"));
    let mut shared = create(4, "shared");
    shared["attachments"] = json!({"shares": [{"share": "site", "path": "/site"}]});
    assert!(ask(&vm, &format!("POST {VMS}"), &shared).text().contains("does not permit share:mount"));

    // The secrets of the two listeners are not valid at the other one.
    assert_eq!(port.ask(&vm.token, "GET", VMS, "").status, 401);
    let admin = Greeting { token: token(&node, "admin", &json!({"role": "admin"})), ..vm.clone() };
    assert_eq!(status(&admin, &format!("GET {VMS}")), 401);

    let forbid =
        r#"forbid (principal, action == Action::"vm:delete", resource) when { principal.name like "vm:*" };"#;
    assert_eq!(put(&node, "/v1/policies/vms", forbid).status, 200);
    assert_eq!(status(&vm, "DELETE /v1/projects/a/vms/web"), 403);
    assert_eq!(node.post(&format!("{VMS}/proxy:restart"), &json!({})).status, 200);
    assert_eq!(status(&vm, &format!("GET {VMS}")), 401);
}

#[test]
fn a_read_only_socket_changes_nothing_and_a_fork_has_none() {
    let (node, _agent, _) = with_vms();
    let vm = greeting(&node, true);
    assert_eq!(status(&vm, "GET /v1/projects/a/vms/db"), 200);
    for request in
        ["POST /v1/projects/a/vms/web:stop", "POST /v1/projects/a/vms/web:exec", "POST /v1/projects/a/vms"]
    {
        let refusal = ask(&vm, request, &json!({}));
        assert!(refusal.status == 403 && refusal.text().contains("without :ro"), "{}", refusal.text());
    }
    let fork = node.post(&format!("{VMS}/proxy:fork"), &json!({"id": crate::common::id(4)}));
    assert!(fork.status == 201 && !fork.text().contains("docker_sockets"), "{}", fork.text());
}

#[test]
fn a_creator_cannot_give_a_vm_more_than_they_have() {
    let (node, _agent, port) = with_vms();
    let secret = token(&node, "ci", &json!({"role": "user", "projects": ["a"]}));
    let forbid = r#"forbid (principal == Token::"ci", action == Action::"vm:exec", resource == Vm::"a/db");"#;
    assert_eq!(put(&node, "/v1/policies/db", forbid).status, 200);
    let refusal = port.ask(&secret, "POST", VMS, &with_socket(3, "proxy", false).to_string());
    assert!(refusal.status == 403 && refusal.text().contains("vm:exec"), "{}", refusal.text());
    assert_eq!(port.ask(&secret, "POST", VMS, &with_socket(3, "proxy", true).to_string()).status, 201);
    let writable = json!({"attachments": with_socket(3, "proxy", false)["attachments"]});
    assert_eq!(port.ask(&secret, "PATCH", &format!("{VMS}/proxy"), &writable.to_string()).status, 403);
}
