//! The two programs: `blixard-vmm`, which agents start, and the front end that it executes for developers.
//! None of this needs KVM.

use std::path::Path;
use std::process::{Command, Output};

use blixard_vmm_api::snapshot::MemoryConfig;

use crate::{code, config, kernel, open, start_by_descriptors};

const VMM: &str = env!("CARGO_BIN_EXE_blixard-vmm");
const FRONT_END: &str = env!("CARGO_BIN_EXE_blixard-vmm-run");

fn output(program: &Path, words: &[&str]) -> Output {
    Command::new(program).args(words).output().unwrap()
}

#[test]
fn each_command_of_the_front_end_runs_through_the_vmm_with_the_same_result() {
    for (words, expected) in [
        (&[] as &[&str], 0),
        (&["--help"], 0),
        (&["run"], 2),
        (&["run", "--kernel", "/absent", "--vcpus", "many"], 2),
        (&["run", "--restore", "/absent,/absent"], 2),
        (&["--config-fd", "1"], 2),
        (&["fly"], 2),
        (&["status", "/absent"], 1),
        (&["cpu-baseline", "/absent"], 1),
    ] {
        let through = output(Path::new(VMM), words);
        assert_eq!(through.status.code(), Some(expected), "{words:?}: {through:?}");
        assert_eq!(through, output(Path::new(FRONT_END), words), "{words:?}");
        assert!(!through.stdout.is_empty() || !through.stderr.is_empty(), "{words:?}");
    }
}

#[test]
fn without_the_front_end_its_commands_say_what_is_missing() {
    let folder = tempfile::tempdir().unwrap();
    let alone = folder.path().join("blixard-vmm");
    // Another process copies it: no program can be executed while it is open for writing, and a process that
    // another test is just starting has copies of all descriptors of this one.
    assert!(Command::new("cp").arg(VMM).arg(&alone).status().unwrap().success());
    let answer = output(&alone, &["run", "--kernel", "vmlinux"]);
    let text = String::from_utf8(answer.stderr).unwrap();
    let missing = folder.path().canonicalize().unwrap().join("blixard-vmm-run");
    assert!(text.contains(&format!("{}, which cannot be executed", missing.display())), "{text}");
    assert_eq!(answer.status.code(), Some(3));
    // Agents and `blixard doctor` need no other program.
    assert_eq!(output(&alone, &["probe"]).status.code(), Some(0));
}

#[test]
fn developer_options_are_refused_by_the_vmm_that_agents_start() {
    let given = || vec![("kvm", open("/dev/null")), ("kernel", kernel(code::entered_by_pvh()))];
    let mut rings = config();
    rings.memory = MemoryConfig { write_rings: true, ..MemoryConfig::default() };
    let end = start_by_descriptors(rings, given(), None).end();
    assert!(end.problems.contains("memory.write_rings: only blixard-vmm-run offers this"), "{end:?}");
    assert_eq!(end.code, Some(2));
}
