//! What the gate lets pass while a cluster has the level of the last release.

use serde_json::json;

use super::{SHAPES, SHARED_LEVEL, Unfinished, check, fits, is_finished};
use crate::backup::BackupCommand;
use crate::testing::{Cluster, create, create_with_volume, id, mobile, network, service, tell};
use crate::{Command, Expected, NetworkCommand, NodeId, Resource, VmChange};

fn change(change: VmChange) -> Command {
    Command::Vm { id: id(1), epoch: 1, change }
}

#[test]
fn everyday_commands_pass() {
    let state = Cluster::at_level(16, SHARED_LEVEL).state;
    let commands = [
        create(1, "a"),
        create_with_volume(2, "b"),
        network("p"),
        service("p", "web", &["80:80"]),
        tell(NodeId(1)),
        mobile(NodeId(1)),
        change(VmChange::Released),
    ];
    for command in commands {
        assert_eq!(check(&state, &command), Ok(()), "{command:?}");
    }
}

#[test]
fn new_commands_wait_for_the_end_of_the_upgrade() {
    let (shared, finished) = (Cluster::at_level(16, SHARED_LEVEL).state, Cluster::new(16).state);
    assert_eq!((is_finished(&shared), is_finished(&finished)), (false, true));
    let inner = Box::new(change(VmChange::ShareName));
    let (mut with_socket, mut with_labels) = (create(1, "a"), network("p"));
    if let (Command::CreateVm { attachments, .. }, Command::Network(NetworkCommand::Create { labels, .. })) =
        (&mut with_socket, &mut with_labels)
    {
        attachments.docker_sockets.push(Default::default());
        labels.insert("a".into(), "b".into());
    }
    let commands = [
        with_socket,
        with_labels,
        change(VmChange::ShareName),
        change(VmChange::Preempt { grace_ms: 1 }),
        BackupCommand::KeyFetched { name: "key".into() }.into(),
        Command::If { resource: Resource::Cluster, expected: Expected::Exists, command: inner },
    ];
    for command in commands {
        assert_eq!(check(&shared, &command), Err(Unfinished), "{command:?}");
        assert_eq!(check(&finished, &command), Ok(()));
    }
}

#[test]
fn what_nobody_has_listed_is_refused() {
    let with_spec = |spec| fits(&json!({ "create_vm": { "spec": spec } }), "Command");
    assert!(with_spec(json!({ "image": "img", "labels": { "any": "key" } })));
    assert!(!with_spec(json!({ "image": "img", "colour": "red" })));
    assert!(!with_spec(json!({ "placement": { "tolerations": [{ "key": "a" }, { "for_ms": 1 }] } })));
    assert!(!with_spec(json!({ "restart": { "when": "on_sundays" } })));
    assert!(!fits(&json!({ "paint_vm": {} }), "Command"));
    let import = |target| json!({ "state_backup": { "import": [1, { "add": [{ "target": target }] }] } });
    assert!(fits(&import(json!({ "name": "nas" })), "Command"));
    assert!(!fits(&import(json!({ "name": "nas", "read_only": true })), "Command"));
}

#[test]
fn each_shape_that_the_list_names_is_in_it() {
    let named = SHAPES.values().flat_map(|members| members.values());
    for name in named.flat_map(|shape| shape.split(['*', '(', ')', ','])).filter(|name| !name.is_empty()) {
        assert!(SHAPES.contains_key(name), "{name}");
    }
}
