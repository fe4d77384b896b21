//! Reads the settings of an example program from files and variables.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed test is what these are for")]

use std::net::SocketAddr;

use blixard_daemon::log::LogSettings;
use blixard_daemon::{Changes, Loaded, Problems, Program, table};
use serde::Deserialize;

table! {
    /// Limits.
    pub struct Limits {
        /// Connections.
        open_files = 10, 1..=100;
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct Settings {
    address: Option<SocketAddr>,
    join: Option<SocketAddr>,
    limits: Limits,
    log: LogSettings,
    mode: Option<String>,
    peers: Vec<SocketAddr>,
    swap: bool,
    users: Vec<User>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct User {
    id: u32,
}

static PROGRAM: Program = Program {
    name: "example",
    prefix: "EXAMPLE_",
    log_variable: "RUST_LOG",
    quiet: "",
    live: &["limits"],
    tables: &[("limits", Limits::NUMBERS)],
};

fn read(text: &str, variables: &[(&str, &str)]) -> Result<(Loaded, Settings), Problems> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let variables = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    let (settings, reading) = PROGRAM.read_with::<Settings>(Some(file.path()), variables);
    Ok((reading.finish(LogSettings::default(), settings.log.clone())?, settings))
}

fn wrong(text: &str) -> Vec<String> {
    let mut fields: Vec<_> =
        read(text, &[]).unwrap_err().0.into_iter().map(|problem| problem.field).collect();
    fields.sort();
    fields
}

#[test]
fn variables_override_the_file_and_have_the_types_of_their_settings() {
    let variables = [
        ("EXAMPLE_MODE", "0660"),
        ("EXAMPLE_LIMITS_OPEN_FILES", "7"),
        ("EXAMPLE_PEERS", "[::1]:1, 127.0.0.1:2"),
        ("EXAMPLE_SWAP", "false"),
        ("EXAMPLE_USERS", "[{ id = 5 }]"),
        ("EXAMPLE_ADDRESS", ""),
        ("EXAMPLE_OF_ANOTHER_PROGRAM", "x"),
        ("RUST_LOG", "of another program"),
    ];
    let text = "address = '127.0.0.1:9'\nswap = true\nmode = '1'\n[limits]\nopen-files = 3";
    let (_, settings) = read(text, &variables).unwrap();
    assert_eq!((settings.mode.as_deref(), settings.limits.open_files), (Some("0660"), 7));
    assert_eq!((settings.peers.len(), settings.swap, settings.users[0].id), (2, false, 5));
    assert_eq!((settings.address.unwrap().port(), settings.join), (9, None));
}

#[test]
fn the_first_the_last_and_all_wrong_settings_are_found() {
    let settings = [
        ("address", "'127.0.0.1:1'", "'nowhere'"),
        ("limits.open-files", "100", "101"),
        ("log.format", "'json'", "'xml'"),
        ("log.level", "'debug'", "'verbose'"),
        ("swap", "true", "'yes'"),
    ];
    let file = |is_wrong: &dyn Fn(&str) -> bool| -> String {
        let line = |&(key, right, bad): &(&str, &str, &str)| {
            format!("{key} = {}\n", if is_wrong(key) { bad } else { right })
        };
        settings.iter().map(line).collect()
    };
    read(&file(&|_| false), &[]).unwrap();
    for (key, ..) in settings {
        assert_eq!(wrong(&file(&|other| other == key)), [key]);
    }
    assert_eq!(wrong(&file(&|_| true)), settings.map(|(key, ..)| key));
}

#[test]
fn wrong_elements_of_a_list_are_named_once_with_their_positions() {
    let text = "users = [{ id = -1 }, { id = 1 }, {}, { id = 2, name = 'x' }]\nadress = 1";
    assert_eq!(wrong(text), ["adress", "users[0].id", "users[2]", "users[3].name"]);
}

#[test]
fn a_problem_has_field_value_origin_reason_and_what_is_allowed() {
    let problems = read("", &[("EXAMPLE_LIMITS_OPEN_FILES", "0")]).unwrap_err();
    let expected =
        "limits.open-files = \"0\" (in EXAMPLE_LIMITS_OPEN_FILES): is too small; allowed: 1 to 100";
    assert_eq!(problems.to_string(), expected);
}

#[test]
fn syntax_errors_are_listed_with_the_wrong_values_of_all_other_lines() {
    let text = "hidden\nswap = 'yes'\nmode = fast\n[log\nlevel = 'debug'\n[limits]\nopen-files = 101\n";
    for text in [text.to_owned(), text.replace('\n', "\r\n")] {
        let problems = read(&text, &[("EXAMPLE_ADDRESS", "nowhere")]).unwrap_err();
        let shown = problems.to_string();
        let expected = ["line 1:", "swap =", "line 3:", "line 4:", "limits.open-files =", "address ="];
        assert!(expected.iter().all(|part| shown.contains(part)), "{shown}");
        assert!(problems.0.len() == expected.len() && !shown.contains("hidden"), "{shown}");
    }
}

#[test]
fn a_large_file_in_another_format_gives_a_short_list() {
    let problems = read(&"key: value\n".repeat(1000), &[]).unwrap_err();
    assert!(problems.0.len() == 21 && problems.to_string().contains("cannot be checked"), "{problems}");
}

#[test]
fn an_error_in_a_list_of_several_lines_hides_no_other_problem() {
    assert!(wrong("peers = []\npeers = [\n'127.0.0.1:1',\n]\nswap = 1\n").contains(&"swap".to_owned()));
}

#[test]
fn problems_show_no_secrets() {
    for text in
        ["join = 'hidden'", "jion = 'hidden'", "swap = true\njoin = hidden", "swap = { a = 'hidden' }"]
    {
        let shown = read(text, &[]).unwrap_err().to_string();
        assert!(!shown.contains("hidden"), "{shown}");
    }
    assert!(!read(&format!("join = {}", "7".repeat(30)), &[]).unwrap_err().to_string().contains("7777777"));
    assert!(read("swap = true\njoin = x", &[]).unwrap_err().to_string().contains("line 2"));
}

#[test]
fn a_reload_applies_what_may_change_and_refuses_the_rest_each_time() {
    let (loaded, _) = read("swap = true", &[]).unwrap();
    let mut files = 0;
    let mut reload =
        |text| loaded.reload(|| read(text, &[]), |settings, _| files = settings.limits.open_files);
    let changes = |applied: &[&str], refused: &[&str]| {
        let owned = |keys: &[&str]| keys.iter().map(ToString::to_string).collect();
        Ok(Changes { applied: owned(applied), refused: owned(refused) })
    };
    assert_eq!(reload("limits.open-files = 5"), changes(&["limits.open-files"], &["swap"]));
    assert_eq!(reload("limits.open-files = 5"), changes(&[], &["swap"]));
    assert_eq!(reload("limits.open-files = 5\nswap = true"), changes(&[], &[]));
    assert!(reload("limits.open-files = 6\nswap = 1").is_err());
    assert_eq!(files, 5);
}

#[test]
fn an_optional_file_may_be_missing_but_not_wrong() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("example.toml");
    assert!(PROGRAM.read::<Settings>(Some(file.as_path())).1.accept().is_err());
    assert!(PROGRAM.read_optional::<Settings>(Some(file.as_path())).1.accept().is_ok());
    std::fs::write(&file, "swap = 'yes'").unwrap();
    assert!(PROGRAM.read_optional::<Settings>(Some(file.as_path())).1.accept().is_err());
}
