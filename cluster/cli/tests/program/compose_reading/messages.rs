//! What Docker Compose cannot show: our messages and limits, and files that only Blixard accepts.

use serde_json::{Value, json};

use super::project::Project;

const APP: &str = ">>> compose.yaml\nservices:\n  app: {image: a, env_file: a.env}\n>>> a.env\n";

fn refusal(files: &str) -> String {
    let (code, _, err) = Project::new(&format!("$\n{files}")).blixard("$", &[]);
    assert_eq!(code, 2, "{err}");
    err
}

fn application(project: &Project) -> (Value, String) {
    let (code, out, err) = project.blixard("$", &["-o", "json"]);
    assert_eq!(code, 0, "{err}");
    (out.parse().unwrap(), err)
}

#[test]
fn errors_name_the_file_and_the_line_that_caused_them() {
    for (text, part) in [
        ("  app:\n    ports: [http]\n", "compose.override.yaml, line 3: ports"),
        ("\u{a0}\u{a0}app: {}\n", "compose.override.yaml, line 2: the line has a no-break space"),
        (
            "  app: {extends: {file: b.yaml, service: b}}\n>>> b.yaml\nservices: {b: {tty: x}}",
            "b.yaml, line 1",
        ),
    ] {
        let err = refusal(&format!("{APP}>>> compose.override.yaml\nservices:\n{text}"));
        assert!(err.contains(part), "{err}");
    }
}

#[test]
fn notes_come_once_and_in_the_order_of_the_lines() {
    let project = Project::new(
        "$\n>>> compose.yaml\nservices:\n  a: {image: a, command: x; y, env_file: a.env}\n  \
         b: {image: b$TAG, env_file: a.env}\n  c: {image: c$TAG, environment: {UMASK: 022}}\n\
         >>> a.env\nA=$NO",
    );
    let (_, err) = application(&project);
    let expected = [
        "line 2: services.a.command ends before `;`",
        "line 3: the variable TAG is not set and counts as empty (also in line 4)",
        "line 4: the value of UMASK is a number",
        "line 1 of a.env: the variable NO is not set",
    ];
    assert_eq!(err.lines().count(), expected.len(), "{err}");
    assert!(err.lines().zip(expected).all(|(line, part)| line.contains(part)), "{err}");
}

#[test]
fn small_files_cannot_take_much_memory() {
    let large = format!("A={}\nB={}\n", "x".repeat(10_000), "$A".repeat(100));
    let many = |line: &str| (0..3000).map(|n| line.replace('N', &n.to_string())).collect::<String>();
    let start = format!(">>> .env\n{large}>>> compose.yaml\nservices:\n  a: {{image: a, user: $B}}\n");
    for files in [
        format!("{APP}>>> .env\n{large}{}", many("VN=$B\n")),
        format!("{APP}{large}{}", many("VN=$B\n")),
        format!("{start}{}", many("x-N: $B\n")),
        format!("{start}{}", many("  sN: {extends: a}\n")),
        format!("{start}{}", many("  sN: {image: a, environment: [B]}\n")),
    ] {
        let err = refusal(&files);
        assert!(err.contains("more than 128 MiB"), "{err}");
    }
}

#[test]
fn env_files_of_any_editor_have_the_same_values() {
    let project = Project::new(&format!("$\n{APP}"));
    let utf16: Vec<u8> = "\u{feff}A=1\r\nB=2".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [&utf16[..], b"# comment\rA=1\rB=2\r", b"# gr\xfcn\nA=1\nB=2"] {
        project.write("a.env", bytes);
        assert_eq!(application(&project).0["services"][0]["spec"]["env"], json!({"A": "1", "B": "2"}));
    }
    project.write("a.env", b"A=1\nB=gr\xfcn");
    assert!(project.blixard("$", &[]).2.contains("a.env, line 2: the line is not UTF-8"));
}

#[test]
fn files_of_earlier_releases_keep_their_meaning_although_docker_refuses_them() {
    let project = Project::new(
        "$\n>>> compose.yaml\ninclude: [more.yaml]\nservices:\n  \
         a: {image: a, links: [b], env_file: a.env, command: [chmod, 0755]}\n\
         >>> more.yaml\nname: Old.Name\nservices: {off: {image: b, profiles: [x]}, base: {image: c}}\n\
         >>> compose.override.yaml\nservices: {b: {extends: base, links: [a]}}\n---\n\
         >>> a.env\nA='it's'\nB=pa${ss\nC/D=1",
    );
    let (application, _) = application(&project);
    let [a, b] = [1, 2].map(|at| &application["services"][at]["spec"]);
    assert_eq!(application["name"], "old-name");
    assert_eq!(a["env"], json!({"A": "it's", "B": "pa${ss", "C/D": "1"}));
    assert_eq!((&a["command"], &b["image"]), (&json!(["chmod", "0755"]), &json!("c")));
}

#[test]
fn the_printed_yaml_is_a_compose_file_with_the_same_model() {
    let project = Project::new(&format!(
        "$\n{APP}A='$B'\nC=010\nD=true\nE=2024-01-02\nF=1_0\nG=\"a\\nb\"\n\
         >>> compose.override.yaml\nservices: {{app: {{ports: ['80:80'], x-disk_iops: 500}}}}"
    ));
    let (code, yaml, err) = project.blixard("$", &["--format", "yaml"]);
    assert!(code == 0 && yaml.contains("x-disk_iops"), "{yaml}{err}");
    project.write("stdin", &yaml);
    assert_eq!(project.blixard("$ -f -", &["--format", "yaml"]).1, yaml);
}
