//! Tests of the node's settings.

use super::*;

#[test]
fn the_command_line_overrides_the_file_and_the_file_overrides_defaults() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.toml");
    std::fs::write(&file, "name = \"from-file\"\nsocket-mode = \"0600\"\nresolvers = [\"192.0.2.1\"]\n")
        .unwrap();
    let path = file.display().to_string();
    let options = Options::parse_from(["blixard-node", "--config", &path, "--name", "from-line"]);
    let config = options.complete().unwrap();
    assert_eq!(config.name, "from-line");
    assert_eq!(config.socket_mode, 0o600);
    assert_eq!(config.tuning.get().resolvers, ["192.0.2.1".parse::<IpAddr>().unwrap()]);
    assert_eq!(config.network_v4, None);
}

#[test]
fn the_settings_that_the_installed_file_offers_can_be_used_as_they_are() {
    let installed = include_str!("../../../../nix/systemd/node.toml");
    // Explanations have a space behind the `#`, settings do not.
    let setting = |line: &'static str| line.strip_prefix('#').filter(|rest| !rest.starts_with(' '));
    let lines = installed.lines().map(|line| setting(line).unwrap_or(line));
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.toml");
    std::fs::write(&file, lines.collect::<Vec<_>>().join("\n")).unwrap();
    let config = Options { config: Some(file), ..Options::default() }.complete().unwrap();
    assert!(config.address.is_some());
    // The node refuses others, because this address gives all rights.
    assert!(config.listen.is_none_or(|listen| listen.ip().is_loopback()));
}

#[test]
fn users_with_limited_rights_cannot_use_an_address_that_gives_all_rights() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.toml");
    std::fs::write(&file, "[[socket-access]]\nuser = \"1000\"\nrole = \"viewer\"\n").unwrap();
    let path = file.display().to_string();
    let complete = |more: &[&str]| {
        Options::parse_from(["blixard-node", "--config", &path].iter().chain(more)).complete()
    };
    assert_eq!(complete(&[]).unwrap().socket_access.len(), 1);
    let error = complete(&["--listen", "127.0.0.1:7441"]).unwrap_err();
    assert!(error.to_string().contains("socket-access"), "{error}");
}

#[test]
fn unknown_settings_and_invalid_values_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.toml");
    std::fs::write(&file, "nmae = \"x\"\n").unwrap();
    let path = file.display().to_string();
    let error = Options::parse_from(["blixard-node", "--config", &path]).complete().unwrap_err();
    assert!(crate::errors::chain(&error).contains("nmae"), "{error:?}");
    for (name, value) in [
        ("--socket-mode", "999"),
        ("--name", "A b"),
        ("--network-v4", "10.0.0.1/31"),
        ("--label", "zone"),
        ("--join", "x"),
        ("--election-timeout", "20"),
        ("--lease", "4999"),
    ] {
        assert!(Options::parse_from(["blixard-node", name, value]).complete().is_err(), "{name} {value}");
    }
}

#[test]
fn a_broken_rule_is_reported_with_field_value_origin_reason_and_what_is_allowed() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let hook = "[[hooks]]\nname = 'a'\non = ['after-stop']\n";
    let text = "election-timeout = 2001\ntls.names = ['a', 'b:1']\ntraces.sample-ratio = nan\n";
    std::fs::write(&file, format!("{text}{hook}command = ['/bin/sh']\n{hook}")).unwrap();
    let error = Options { config: Some(file.path().into()), ..Options::default() }.complete().unwrap_err();
    let shown = error.to_string().replace(file.path().to_str().unwrap(), "FILE");
    let expected = [
        r#"election-timeout = "2001" (in FILE): is too large; allowed: 100 to 2000"#,
        "hooks[1] (in FILE): needs one target; allowed: either command or url",
        r#"hooks[1].name = "a": is the name of an earlier hook; allowed: a name of its own"#,
        r#"tls.names = "b:1" (in FILE): is not a name; allowed: host names and addresses, without a port"#,
        r#"traces.sample-ratio = "NaN": is too large; allowed: 0 to 1"#,
    ];
    assert_eq!(shown.lines().collect::<Vec<_>>(), expected);
}
