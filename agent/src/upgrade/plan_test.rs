//! Tests the conversion with the files that releases have written, and with those that their crashes leave.

use std::process::Command;

use blixard_agent_api::{Generation, HostPlan, Inactive, Run};
use blixard_vmm_api::VmId;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::plan_file::StoredPlan;

const OLD: [&str; 4] = [FILE, MORE_FILE, JOURNAL_FILE, ledger::FILE];

/// The small files of an agent of 0.2.0 with a journal.
fn recorded() -> TempDir {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/release/dfaad5a1/agent.tar.gz");
    let (folder, mut tar) = (tempfile::tempdir().unwrap(), Command::new("tar"));
    tar.args(["--no-same-owner", "--strip-components=2", "-xzf"]).arg(archive).arg("-C").arg(folder.path());
    assert!(tar.args(OLD.map(|name| format!("./state/{name}"))).status().unwrap().success(), "{tar:?}");
    folder
}

fn contents(folder: &Path) -> [Option<Vec<u8>>; 4] {
    OLD.map(|name| fs::read(folder.join(name)).ok())
}

fn converted(state: &Path) -> StoredPlan {
    convert_plan(state).unwrap();
    plan_file::load(state).unwrap().unwrap()
}

/// Converts these two files and this journal.
fn plan_of(plan: &Value, more: &Value, journal: &str) -> HostPlan {
    let state = tempfile::tempdir().unwrap();
    for (name, text) in [(FILE, &*plan.to_string()), (MORE_FILE, &*more.to_string()), (JOURNAL_FILE, journal)]
    {
        fs::write(state.path().join(name), text).unwrap();
    }
    converted(state.path()).plan
}

fn old_vm(number: u128, run: Run) -> Value {
    let mut vm: Value = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
    (vm["vm"], vm["run"]) = (json!(VmId::from_u128(number)), json!(run));
    vm
}

fn old_plan(generation: u64, vms: &[Value]) -> Value {
    json!({"generation": generation, "networks": [], "vms": vms, "blobs": []})
}

#[test]
fn the_old_files_are_copied_once_and_an_older_agent_refuses_the_new_one() {
    let folder = recorded();
    let (state, before) = (folder.path(), contents(folder.path()));
    let stored = converted(state);
    assert_eq!((stored.plan.vms.len(), stored.plan.volumes.len()), (7, 4));
    assert!(!state.join(MORE_FILE).exists() && !state.join(JOURNAL_FILE).exists());
    assert_eq!(converted(state), stored);
    assert!(contents(&state.join(COPY)) == before);
    // Agents of all releases read the file with a type that refuses unknown fields.
    let refusal = serde_json::from_slice::<HostPlan>(&fs::read(state.join(FILE)).unwrap()).unwrap_err();
    assert!(refusal.to_string().contains("written_by_a_newer_agent"), "{refusal}");
}

#[test]
fn a_conversion_that_ends_at_any_step_leaves_the_old_files_or_the_new_one() {
    let expected = converted(recorded().path());
    // A file or folder of the other kind makes the step fail that writes or removes this name.
    let steps =
        [("before-upgrade.new", false), (COPY, false), (plan_journal::FILE, true), ("plan.new", true)];
    for (name, is_folder) in steps {
        let folder = recorded();
        let (state, before, obstacle) = (folder.path(), contents(folder.path()), folder.path().join(name));
        if is_folder { fs::create_dir(&obstacle) } else { fs::write(&obstacle, "") }.unwrap();
        convert_plan(state).unwrap_err();
        assert!(contents(state) == before, "{name}");
        if is_folder { fs::remove_dir(&obstacle) } else { fs::remove_file(&obstacle) }.unwrap();
        assert_eq!(converted(state), expected, "{name}");
        assert!(contents(&state.join(COPY)) == before, "{name}");
    }
    for left in [&[MORE_FILE, JOURNAL_FILE][..], &[MORE_FILE]] {
        let folder = recorded();
        let (state, before) = (folder.path(), contents(folder.path()));
        convert_plan(state).unwrap();
        for name in left {
            fs::copy(state.join(COPY).join(name), state.join(name)).unwrap();
        }
        assert_eq!(converted(state), expected);
        assert!(contents(&state.join(COPY)) == before && !state.join(MORE_FILE).exists());
    }
}

#[test]
fn a_second_upgrade_ignores_the_journal_of_the_first() {
    let folder = recorded();
    let (state, stored) = (folder.path(), converted(folder.path()));
    let plan = HostPlan { generation: Generation(u64::MAX), ..HostPlan::default() };
    let change = blixard_agent_api::PlanChange { base: stored.plan.generation, plan, dropped: [].into() };
    plan_journal::Journal::create(state).unwrap().append(state, &change, &stored.names).unwrap();
    for name in OLD {
        fs::copy(state.join(COPY).join(name), state.join(name)).unwrap();
    }
    assert_eq!(converted(state), stored);
}

#[test]
fn vms_that_were_stored_as_stopped_for_older_agents_run() {
    let ids = [1, 2, 3].map(|number| VmId::from_u128(number).to_string());
    let stopped = [u64::MAX, u64::MAX - 1, 5].map(|grace_ms| Run::Stopped { grace_ms });
    let vms: Vec<Value> = (1..).zip(stopped).map(|(number, run)| old_vm(number, run)).collect();
    let [limited, paused, other] = &ids;
    let limits = json!({"limits": {"disk_iops": 500}});
    let more = json!({"vms": {limited: limits, paused: {"inactive": "paused"}, other: limits}});
    let plan = plan_of(&old_plan(4, &vms), &more, "");
    let found: Vec<_> = plan.vms.iter().map(|vm| (vm.run, vm.inactive, vm.limits.disk_iops)).collect();
    let paused = (Run::Running, Some(Inactive::Paused), None);
    assert_eq!(found, [(Run::Running, None, Some(500)), paused, (stopped[2], None, Some(500))]);
}

#[test]
fn a_crash_between_the_old_files_revives_no_vm_and_loses_no_handover() {
    let [given_up, arrived] = [1, 2].map(|number| old_vm(number, Run::Running));
    let more = json!({"given_up": [4, [given_up["vm"]]], "arrived": [4, [arrived]], "handover": 5});
    let found = |generation| {
        let plan = plan_of(&old_plan(generation, std::slice::from_ref(&given_up)), &more, "");
        (plan.generation.0, plan.vms.iter().map(|vm| vm.vm.to_u128()).collect::<Vec<_>>())
    };
    assert_eq!([found(4), found(9)], [(5, vec![2]), (9, vec![1])]);
}

#[test]
fn the_old_journal_counts_with_its_kept_disks_and_without_a_torn_line() {
    let (vm, mut plan) = (VmId::from_u128(1), old_plan(5, &[]));
    plan["keep"] = json!({vm.to_string(): {"project": "shop", "stays": true}});
    let line = json!({"change": {"base": 4, "plan": plan}, "names": {}});
    let plan = plan_of(&old_plan(4, &[]), &json!({}), &format!("{line}\n{{\"change\":"));
    assert_eq!((plan.generation, plan.keep[&vm].project.as_str()), (Generation(5), "shop"));
}
