//! Merging the file and the variables changes no key and no type.
#![allow(clippy::unwrap_used, reason = "a failed test is what these are for")]

use std::collections::BTreeMap;

use blixard_daemon::{Problems, Program};
use serde::Deserialize;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    server: Server,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Server {
    headers: BTreeMap<String, String>,
    port: u16,
}

static PROGRAM: Program =
    Program { name: "example", prefix: "X_", log_variable: "RUST_LOG", quiet: "", live: &[], tables: &[] };

fn read(text: &str, variables: &[(&str, &str)]) -> Result<Server, Problems> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let variables = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    let (settings, reading) = PROGRAM.read_with::<Settings>(Some(file.path()), variables);
    reading.accept().map(|()| settings.server)
}

#[test]
fn keys_keep_their_dots_and_capitals_and_a_variable_replaces_a_whole_table() {
    let text = "[server.headers]\n'docker.io' = 'a'\nX-Key = 'b'";
    let server = read(text, &[("X_SERVER_PORT", "7")]).unwrap();
    assert_eq!(server.port, 7);
    assert_eq!(server.headers.keys().collect::<Vec<_>>(), ["X-Key", "docker.io"]);
    let server = read(text, &[("X_SERVER_HEADERS", "{ 'A.b' = 'c' }")]).unwrap();
    assert_eq!(server.headers.keys().collect::<Vec<_>>(), ["A.b"]);
}

#[test]
fn mistakes_in_the_file_are_neither_converted_nor_hidden_by_variables() {
    for (text, field) in [
        ("server.port = '7'", "server.port"),
        ("server.port = 7.0", "server.port"),
        ("'server.port' = 7", "server.port"),
        ("server = 7", "server"),
    ] {
        let problems = read(text, &[("X_SERVER_HEADERS", "{}")]).unwrap_err().0;
        assert_eq!(problems.iter().map(|problem| &problem.field).collect::<Vec<_>>(), [field], "{text}");
    }
}

#[test]
fn a_problem_inside_of_a_variable_has_that_variable_as_its_origin() {
    let shown = read("", &[("X_SERVER_HEADERS", "{ a = 1 }")]).unwrap_err().to_string();
    assert!(shown.starts_with("server.headers.a (in X_SERVER_HEADERS)"), "{shown}");
}
