//! Runs a test that lacks its prerequisites, with and without strictness.
#![allow(clippy::unwrap_used, reason = "a failed test panics")]

use std::process::Command;
use std::{env, fs};

const TEST: &str = "a_missing_prerequisite_is_listed_or_fails_a_strict_test";

#[test]
fn a_missing_prerequisite_is_listed_or_fails_a_strict_test() {
    if env::var_os("BLIXARD_TEST_CHILD").is_some() {
        blixard_needs::missing_optional("another\tprocessor\n");
        assert!(blixard_needs::program("sh") && !blixard_needs::program("absent"));
        return;
    }
    let list = env::temp_dir().join(format!("blixard-left-out-{}", std::process::id()));
    let run = |variables: &[(&str, &str)]| {
        let mut child = Command::new(env::current_exe().unwrap());
        child.env_clear().envs([("BLIXARD_TEST_CHILD", "1"), ("PATH", "/bin")]);
        child.env("BLIXARD_LEFT_OUT", &list).envs(variables.iter().copied()).output().unwrap()
    };
    let lenient = run(&[]);
    let strict =
        run(&[("BLIXARD_TESTS_STRICT", "1"), ("NEXTEST_BINARY_ID", "a"), ("NEXTEST_TEST_NAME", "b")]);
    let listed = fs::read_to_string(&list).unwrap();
    fs::remove_file(&list).unwrap();

    let absent = format!("needs the program absent\t{TEST}\n");
    assert_eq!(listed, format!("needs another processor\t{TEST}\n{absent}needs another processor\ta b\n"));
    assert!(lenient.status.success() && lenient.stderr.ends_with(absent.as_bytes()), "{lenient:?}");
    let said = String::from_utf8_lossy(&strict.stdout);
    assert!(!strict.status.success() && said.contains("needs the program absent"), "{strict:?}");
}
