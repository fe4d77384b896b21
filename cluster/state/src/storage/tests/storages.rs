//! Storages themselves, what nodes report about them, and the storage of new volumes.

use blixard_agent_api::HostReport;
use blixard_agent_api::storage::StorageState;

use super::*;
use crate::storage::Space;
use crate::testing::pool;

fn set_default(project: Option<&str>, storage: Option<&str>) -> Command {
    StorageCommand::SetDefault { project: project.map(Into::into), storage: storage.map(Into::into) }.into()
}

fn remove_storage(name: &str, force: bool) -> Command {
    StorageCommand::Remove { name: name.into(), force }.into()
}

/// Applies what a report about `ceph` causes, and returns the number of log entries.
fn tell(world: &mut World, node: NodeId, state: StorageState) -> usize {
    let (generation, storages) = (world.plan(node).generation, [("ceph".to_owned(), state)].into());
    let report = HostReport { generation, storages, ..HostReport::default() };
    let news = world.state().storage_news(node, &report);
    news.into_iter().map(|command| world.run(command).unwrap()).count()
}

#[test]
fn a_storage_is_added_once_and_removed_only_when_nothing_needs_it() {
    let add = |name: &str, of: &str| Command::from(StorageCommand::Add { name: name.into(), pool: pool(of) });
    let mut world = World::with([
        add("ceph", "ceph"),
        vm(1, NodeId(1), &["data"]),
        set_default(Some("shop"), Some("ceph")),
    ]);
    assert_eq!(refusal(world.run(add("ceph", "other"))), StorageRefusal::NameTaken("ceph".into()));
    assert_eq!(refusal(world.run(add("local", "other"))), StorageRefusal::Reserved);
    let why = |world: &mut World, force| refusal(world.run(remove_storage("ceph", force))).to_string();
    assert!(why(&mut world, true).contains("the volume \"data\" of project \"default\""));
    world.settled([remove(1)]);
    world.run(delete(world.volume("data").id)).unwrap();
    assert!(why(&mut world, true).contains("the default of project \"shop\""));
    world.run(set_default(Some("shop"), None)).unwrap();
    assert!(why(&mut world, false).contains("1 removed volumes"));
    world.run(remove_storage("ceph", true)).unwrap();
    assert_eq!(world.plan(NodeId(1)).storage.pools.into_keys().collect::<Vec<_>>(), ["fast"]);
    assert_eq!((world.state().usage("default".into()).disk_mib, world.plan(NodeId(1)).removed), (0, vec![]));
    world.run(add("ceph", "other")).unwrap();
    assert!(!world.state().has_storage(NodeId(1), "ceph"), "the checks were about another pool");
}

#[test]
fn reports_cause_a_log_entry_only_for_real_changes() {
    let ready = |used_bytes| StorageState::Ready(Space { used_bytes, free_bytes: 10_000 - used_bytes });
    let away = |text: &str| StorageState::Away(text.into());
    let mut world = World::new();
    for (node, state, entries, has_it) in [
        (1, ready(1000), 1, true),
        (1, ready(1090), 0, true),
        (2, ready(5000), 0, true),
        (1, ready(1200), 1, true),
        (1, away("07:01:02 7f3a timed out"), 1, true),
        (1, away("07:01:32 7f9b timed out"), 0, true),
        (2, ready(5000), 1, true),
        (1, StorageState::Unusable("no key".into()), 1, false),
        (1, StorageState::Unusable("no pool".into()), 1, false),
        (1, away("timed out"), 1, false),
    ] {
        let told = tell(&mut world, NodeId(node), state.clone());
        assert_eq!((told, world.state().has_storage(NodeId(node), "ceph")), (entries, has_it), "{state:?}");
    }
    let refused = refusal(world.run(vm(1, NodeId(1), &["data"]))).to_string();
    assert_eq!(refused, "node one cannot use the storage \"ceph\": timed out");
    let stale = HostReport { storages: [("ceph".into(), ready(1))].into(), ..HostReport::default() };
    assert_eq!(world.state().storage_news(NodeId(1), &stale), [], "its plan is older than the storage");
}

#[test]
fn a_new_volume_is_on_the_named_storage_or_that_of_its_original_or_the_default() {
    let mut world = World::with([set_default(None, Some("ceph")), set_default(Some("shop"), Some("local"))]);
    assert_eq!(
        [world.state().default_storage("default".into()), world.state().default_storage("shop".into())],
        [Some("ceph"), None]
    );
    let on = |storage: &str| {
        let storage = Some(storage.to_owned());
        |new: &mut NewVolume| (new.storage, new.node) = (storage, Some(NodeId(1)))
    };
    world.settled([
        new_volume(11, "usual", |new| new.node = Some(NodeId(1))),
        new_volume(12, "here", on("local")),
        new_volume(13, "quick", on("fast")),
        copy(14, "here@a", id(12)),
        copy(15, "quick@a", id(13)),
    ]);
    let storages =
        ["usual", "here", "here@a", "quick@a"].map(|name| world.volume(name).storage_name().to_owned());
    assert_eq!(storages, ["ceph", "local", "local", "fast"]);
    let room = world.state().view().node(NodeId(1)).unwrap().used.disk_mib;
    assert_eq!((room * 5, world.state().usage("default".into()).disk_mib * 2), (10_240, 10_240));
    let shared = new_volume(16, "files", |new| (new.shared, new.storage) = (true, Some("ceph".into())));
    assert_eq!(refusal(world.run(shared)), StorageRefusal::Shared("files".into()));
    assert_eq!(refusal(world.run(new_volume(16, "x", on("tape")))), StorageRefusal::Unknown("tape".into()));
    let wrong = refusal(world.run(vm(1, NodeId(1), &["here:ceph"])));
    assert_eq!(wrong.next_step().unwrap(), "blixard volume move here --storage ceph");
}

#[test]
fn a_replaced_volume_becomes_a_snapshot_which_counts_for_the_quota() {
    let mut world = World::with([vm(1, NodeId(1), &["data"]), stop(1)]);
    let old = world.volume("data");
    world.settled([copy(11, "data@a", old.id.untyped()), quota(3 * 1024)]);
    let back = |number| new_volume(number, "data", |new| (new.copy_of, new.replace) = (Some(id(11)), true));
    assert!(matches!(world.run(back(12)), Err(Refusal::OverQuota { .. })));
    world.settled([quota(5 * 1024), back(12), back(12), back(13), start(1)]);
    let snapshots: Vec<_> = world.state().volumes_of("default".into(), Some("data@a")).cloned().collect();
    assert_eq!(snapshots.iter().map(|it| it.id).collect::<Vec<_>>(), [old.id, volume_id(12)]);
    assert_eq!(snapshots[1].name, format!("{}-2", snapshots[0].name));
    assert!(snapshots.iter().all(|it| it.name.starts_with("data@replaced-20") && it.snapshot && it.exists));
    assert!(snapshots.iter().all(|it| it.copy_of.as_ref().unwrap().id == id(13)));
    assert_eq!(
        (world.plan(NodeId(1)).vms[0].mounts[0].volume, world.volume("data").storage_name()),
        (volume_id(13), "ceph")
    );
    assert_eq!((world.state().kept_disks().count(), world.plan(NodeId(1)).removed), (0, vec![]));
}
