//! The cgroups of VMs: preparing the tree, limits, freezing and removal.

use std::fs;
use std::path::{Component, Path};

use blixard_agent::cgroup::{self, CgroupError, CgroupTree, Limits};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::stage::{A, B, Stage, cannot, text, until};

#[test]
fn a_root_that_cannot_limit_vms_is_refused_with_what_it_lacks() {
    let stage = Stage::plain();
    let refused = |root: &Path| CgroupTree::open(root).unwrap_err().to_string();
    let nowhere = stage.at("no/parent");
    assert_eq!(refused(&nowhere), cannot("create", &nowhere));
    let root = stage.at("root");
    assert_eq!(refused(&root), format!("{} is not in a cgroup v2 hierarchy", root.display()));
    fs::write(root.join("cgroup.controllers"), "cpuset cpu io pids\n").unwrap();
    assert_eq!(refused(&root), format!("{} has no controller memory: it was not delegated", root.display()));
    fs::write(root.join("cgroup.controllers"), "cpu memory pids\n").unwrap();
    let control = root.join("cgroup.subtree_control");
    fs::create_dir(&control).unwrap();
    assert_eq!(refused(&root), cannot("write", &control));
}

#[test]
fn a_tree_without_limits_needs_cgroup_v2_but_no_controller() {
    let Some(stage) = Stage::real() else { return };
    let refused = CgroupTree::open_without_limits(&stage.at("root"));
    assert!(matches!(refused, Err(CgroupError::NotV2 { .. })));
    let root = stage.tree.root().join("root");
    let tree = CgroupTree::open_without_limits(&root).unwrap();
    assert!(matches!(CgroupTree::open(&root), Err(CgroupError::NoController { .. })));
    tree.open_for_spares().unwrap();
    for tree in [tree.for_templates(), tree] {
        tree.create(A, &Limits::of(1, 128)).unwrap();
        tree.freeze(A, true).unwrap();
        tree.remove(A).unwrap();
    }
}

#[test]
fn the_controller_for_disks_is_enabled_only_where_it_is_offered() {
    let stage = Stage::plain();
    let root = stage.tree.root();
    // An ordinary file keeps only the last request.
    for (offered, last) in [("cpu memory pids\n", "+pids"), ("cpu io memory pids\n", "+io")] {
        fs::write(root.join("cgroup.controllers"), offered).unwrap();
        assert_eq!(CgroupTree::open(root).unwrap().root(), root);
        assert_eq!(text(&root.join("cgroup.subtree_control")), last);
    }
    assert!(!root.join("agent").exists(), "a process in another cgroup stays there");
}

#[test]
fn an_agent_that_is_in_its_root_moves_to_a_leaf() {
    // Only this thread sees the mounts.
    let in_namespace = std::thread::spawn(|| {
        let is_below = |own: &Path| own.components().all(|part| part != Component::ParentDir);
        let own = cgroup::own().ok().filter(|own| is_below(own) && Path::new("/sys/fs/cgroup").exists());
        let (Some(own), Ok(())) = (own, unshare(CloneFlags::CLONE_NEWNS)) else {
            blixard_needs::missing("root and cgroup v2");
            return;
        };
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("tmpfs"), "/sys/fs/cgroup", Some("tmpfs"), MsFlags::empty(), none).unwrap();
        fs::create_dir_all(&own).unwrap();
        fs::write(own.join("cgroup.controllers"), "cpu memory pids\n").unwrap();
        // The second agent finds the leaf of the first one.
        for _ in 0..2 {
            CgroupTree::open(&own).unwrap();
            assert_eq!(text(&own.join("agent/cgroup.procs")), "0");
            fs::remove_file(own.join("agent/cgroup.procs")).unwrap();
        }
    });
    in_namespace.join().unwrap();
}

#[test]
fn a_leaf_gets_all_limits_or_the_error_names_the_one_that_is_missing() {
    let stage = Stage::plain();
    let (leaf, limits) = (stage.tree.leaf(A), Limits::of(2, 128));
    let refused = stage.tree.create(A, &limits).unwrap_err();
    assert_eq!(refused.to_string(), cannot("set cpu.max of", &leaf));
    fs::write(leaf.join("cpu.max"), "max 100000").unwrap();
    stage.tree.create(A, &limits).unwrap();
    let mib = |count: u64| (count << 20).to_string();
    for (file, value) in [
        ("cpu.max", "250000 100000"),
        ("cpu.weight", "200"),
        ("memory.max", mib(180).as_str()),
        ("memory.high", mib(172).as_str()),
        ("memory.oom.group", "1"),
        ("pids.max", "66"),
    ] {
        assert_eq!(text(&leaf.join(file)), value, "{file}");
    }
    let gone = CgroupTree::of_others(&stage.at("gone"));
    assert_eq!(gone.create(A, &limits).unwrap_err().to_string(), cannot("create", &gone.leaf(A)));
}

#[test]
fn the_guest_of_a_template_is_not_listed_as_a_vm() {
    let stage = Stage::plain();
    let templates = stage.tree.for_templates();
    stage.leaf(A);
    fs::create_dir(templates.leaf(B)).unwrap();
    assert_eq!((stage.tree.list().unwrap(), templates.list().unwrap()), (vec![A], vec![B]));
}

#[test]
fn the_memory_of_a_vm_is_absent_if_the_kernel_does_not_count_it() {
    let stage = Stage::plain();
    let leaf = stage.leaf(A);
    assert_eq!(stage.tree.memory_bytes(A), None);
    fs::write(leaf.join("memory.current"), "8192\n").unwrap();
    assert_eq!(stage.tree.memory_bytes(A), Some(8192));
}

#[test]
fn the_kernel_freezes_and_thaws_the_processes_of_a_leaf() {
    let Some(stage) = Stage::real() else { return };
    let (_sleeper, tree) = (stage.populate(A), &stage.tree);
    let reports = |event: &str| text(&tree.leaf(A).join("cgroup.events")).contains(event);
    for (freeze, event) in [(true, "frozen 1"), (false, "frozen 0")] {
        tree.freeze(A, freeze).unwrap();
        assert_eq!(tree.freeze_requested(A).unwrap(), freeze);
        until(event, || reports(event));
        tree.wait_until_frozen(A, freeze).unwrap();
    }
}

#[test]
fn a_leaf_with_a_thread_that_runs_is_frozen_only_when_the_kernel_says_so() {
    let stage = Stage::plain();
    let leaf = stage.leaf(A);
    // This thread runs whenever it reads its own state.
    fs::write(leaf.join("cgroup.threads"), nix::unistd::gettid().to_string()).unwrap();
    fs::write(leaf.join("cgroup.events"), "populated 1\nfrozen 0\n").unwrap();
    let late = stage.tree.wait_until_frozen(A, true).unwrap_err();
    assert_eq!(late.to_string(), format!("{} did not report \"frozen 1\" in time", leaf.display()));
    fs::write(leaf.join("cgroup.events"), "populated 1\nfrozen 1\n").unwrap();
    stage.tree.wait_until_frozen(A, true).unwrap();
}

#[test]
fn removing_a_leaf_kills_its_processes_even_if_they_are_frozen() {
    let Some(stage) = Stage::real() else { return };
    let (mut removed, mut other) = (stage.populate(A), stage.populate(B));
    assert_eq!(stage.tree.processes(A), [removed.pid()]);
    stage.tree.freeze(A, true).unwrap();
    stage.tree.remove(A).unwrap();
    removed.until_killed();
    assert_eq!(stage.tree.list().unwrap(), [B]);
    assert!(other.is_alive());
}

#[test]
fn a_leaf_in_which_another_program_has_created_a_cgroup_is_an_error_and_blocks_no_worker() {
    let Some(stage) = Stage::real() else { return };
    let leaf = stage.leaf(A);
    fs::create_dir(leaf.join("foreign")).unwrap();
    let tree = stage.tree.clone();
    let removing = std::thread::spawn(move || tree.remove(A));
    until("the removal has ended", || removing.is_finished());
    assert_eq!(removing.join().unwrap().unwrap_err().to_string(), cannot("remove", &leaf));
    fs::remove_dir(leaf.join("foreign")).unwrap();
    stage.tree.remove(A).unwrap();
}

#[test]
fn a_missing_leaf_counts_as_ended_and_one_that_cannot_be_read_does_not() {
    let stage = Stage::plain();
    let tree = &stage.tree;
    tree.kill(A).unwrap();
    tree.remove(A).unwrap();
    tree.wait_until_frozen(A, false).unwrap();
    assert!(!tree.freeze_requested(A).unwrap() && tree.processes(A).is_empty());
    assert_eq!(tree.open_leaf(A).unwrap_err().to_string(), cannot("open", &tree.leaf(A)));

    fs::write(tree.leaf(A), "not a folder").unwrap();
    let results = [
        (tree.kill(A), "write"),
        (tree.remove(A), "remove"),
        (tree.wait_until_frozen(A, false), "watch"),
        (tree.freeze_requested(A).map(drop), "read"),
    ];
    for (result, wanted) in results {
        assert!(
            matches!(&result, Err(CgroupError::File { operation, .. }) if *operation == wanted),
            "{result:?}"
        );
    }
}
