//! Tests of where VMs with shares and shared volumes run, and of what is refused for them.

use blixard_vmm_api::share::{Share, Sharing};
use serde_json::json;

use super::*;
use crate::plan::plan_for;
use crate::testing::{Cluster, create, create_with_volume, kernel, tell, volume_id};
use crate::vm::disk::{Cause, Tie};
use crate::{KernelRecord, NewVolume, VolumeCommand};

fn cluster() -> Cluster {
    let mut cluster = Cluster::with_nodes(24, 3);
    cluster
        .run(Command::PutKernel(Box::new(KernelRecord { stacks_mounts: true, ..kernel("default") })))
        .unwrap();
    cluster.run(tell(NodeId(2))).unwrap();
    cluster
}

fn offer(cluster: &mut Cluster, node: NodeId, project: &str, read_only: bool) {
    let projects = vec![project.to_owned()];
    let share = Share { name: "site".into(), path: "/srv".into(), uid: 1, gid: 1, projects, read_only };
    let report =
        HostReport { sharing: Sharing { has_virtiofsd: true, shares: vec![share] }, ..HostReport::default() };
    cluster.run(cluster.state.sharing_news(node, &report).unwrap()).unwrap();
    assert!(cluster.state.sharing_news(node, &report).is_none());
}

fn shared(number: u128, name: &str, edit: impl FnOnce(&mut NewVolume)) -> Command {
    let new = json!({ "id": volume_id(number), "project": "default", "name": name, "shared": true });
    let mut new = serde_json::from_value(new).unwrap();
    edit(&mut new);
    Command::Volume(VolumeCommand::Create(Box::new(new)))
}

#[test]
fn several_vms_write_to_a_shared_volume_on_a_node_with_virtiofsd() {
    let mut cluster = cluster();
    assert_eq!(cluster.run(shared(11, "data", |_| {})), Err(ShareRefusal::NoVirtiofsd(None).into()));
    offer(&mut cluster, NodeId(2), "*", false);
    let imported = cluster.run(shared(11, "data", |new| new.import = true));
    assert_eq!(imported, Err(ShareRefusal::Foreign("data".into()).into()));
    cluster.run(shared(11, "data", |_| {})).unwrap();
    assert!(cluster.run(create_with_volume(1, "a")).unwrap_err().to_string().contains("blixard-fs"));
    offer(&mut cluster, NodeId(1), "*", false);
    cluster.vm(create_with_volume(1, "a"));
    cluster.vm(create_with_volume(2, "b"));
    cluster
        .run(Command::Volume(VolumeCommand::Report {
            id: volume_id(11),
            node: NodeId(1),
            exists: true,
            problem: None,
        }))
        .unwrap();
    cluster
        .run(shared(12, "copy", |new| (new.shared, new.copy_of) = (false, Some(volume_id(11).untyped()))))
        .unwrap();

    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert!(plan.volumes.iter().all(|volume| volume.shared) && plan.vms.iter().all(|vm| vm.mounts[0].shared));
}

#[test]
fn a_vm_goes_to_a_node_that_offers_its_share_and_stays_there() {
    let mut cluster = cluster();
    offer(&mut cluster, NodeId(1), "default", false);
    offer(&mut cluster, NodeId(2), "*", true);
    offer(&mut cluster, NodeId(3), "other", false);
    let with = |read_only, node: Option<&str>| {
        let mount = ShareMount {
            share: "site".into(),
            path: "/site".into(),
            read_only,
            node: node.map(Into::into),
            subpath: "a".into(),
            offer: None,
        };
        Attachments { shares: vec![mount], ..Attachments::default() }
    };
    let nodes =
        |read_only, node| cluster.state.nodes_to_serve("default".into(), &with(read_only, node), None);
    assert_eq!(
        (nodes(true, None), nodes(false, None)),
        (Ok(vec![NodeId(1), NodeId(2)]), Ok(vec![NodeId(1)]))
    );
    assert_eq!(nodes(false, Some("n2")), Err(ShareRefusal::ReadOnly("site".into())));
    assert_eq!(nodes(true, Some("n3")), Err(ShareRefusal::Unknown("site".into())));

    let mut command = create(1, "web");
    if let Command::CreateVm { attachments, .. } = &mut command {
        **attachments = with(true, None);
    }
    let vm = cluster.vm(command);
    for cause in [Cause::NodeLost, Cause::Drain, Cause::Trouble] {
        assert_eq!(cluster.state.may_give_up_disk(&vm, cause), Err(Tie::Shares));
    }
    let mut restored = Attachments::default();
    adopt(&mut restored, &plan_for(&cluster.state, NodeId(1)).unwrap().vms[0].shares, Some("n1"));
    assert_eq!(restored, *vm.attachments);
}

#[test]
fn the_folder_of_a_user_needs_no_declaration_and_keeps_its_owner_in_a_recovery() {
    let mut cluster = cluster();
    offer(&mut cluster, NodeId(1), "other", false);
    let name = cluster.state.node(NodeId(1)).unwrap().name.clone();
    let mount = ShareMount {
        share: "folder-1".into(),
        path: "/a".into(),
        node: Some(name.clone()),
        offer: Some(Offered { uid: 1000, from: "/home/ann/a".into() }),
        ..ShareMount::default()
    };
    let wanted = Attachments { shares: vec![mount.clone()], ..Attachments::default() };
    let nodes = |only| cluster.state.nodes_to_serve("default".into(), &wanted, only);
    assert_eq!(nodes(None), Ok(vec![NodeId(1)]));
    let elsewhere = ShareRefusal::Elsewhere { path: "/home/ann/a".into(), node: name.clone() };
    assert_eq!(nodes(Some(NodeId(2))), Err(elsewhere));

    let mut command = create(1, "web");
    if let Command::CreateVm { attachments, .. } = &mut command {
        **attachments = wanted;
    }
    cluster.vm(command);
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert!(!serde_json::to_string(&plan.vms[0].shares).unwrap().contains("/home"));
    let mut restored = Attachments::default();
    adopt(&mut restored, &plan.vms[0].shares, Some(&name));
    let offer = Some(Offered { uid: 1000, from: String::new() });
    assert_eq!(restored.shares, [ShareMount { offer, ..mount }]);
}
