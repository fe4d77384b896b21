//! The settings in `/etc/blixard`. A value is shown only if a list here allows it, so a new setting is hidden
//! until someone adds it.

use std::path::Path;

use blixard_doctor::read;
use toml::{Table, Value};

use super::mask::{HIDDEN, Mask};
use super::sections::Sections;

const FILES: [&str; 6] = ["agent.toml", "names.toml", "netd.env", "netd.toml", "node.env", "node.toml"];
/// Settings whose values are shown, spelled as in their variables.
const SHOWN: &str = "address agent agent_uid bind cgroup election_timeout forbid init lease listen log_format \
    log_level metrics_listen name netd network_v4 network_v6 no_cgroup no_limits no_vhost_net node \
    node_lease node_uid node_user parallel_starts pool resolvers run rust_log snapshot_after socket \
    socket_group socket_mode spare_vmms state swap templates templates_mib traces_sample_ratio \
    traces_timeout_ms uid_base uid_count vmm";
/// Tables whose numbers are shown.
const NUMBERS: &str = "breaker_ limits_ log_ metrics_ rate_limits_ registries_ retention_ retry_ timeouts_";

/// The lines of each file that exists. `mask` gets the values that are hidden.
pub fn collect(root: &Path, mask: &mut Mask) -> Sections {
    let mut sections = Sections::new();
    for path in FILES.map(|file| format!("etc/blixard/{file}")) {
        let lines = match read(root, &path) {
            None if matches!(root.join(&path).try_exists(), Ok(false)) => continue,
            None => vec!["(cannot be read; use sudo)".into()],
            Some(text) if path.ends_with(".env") => variables(&text, mask),
            Some(text) => toml(&text, mask),
        };
        sections.insert(format!("/{path}"), lines);
    }
    sections
}

fn toml(text: &str, mask: &mut Mask) -> Vec<String> {
    // The parser's message would quote the line.
    let Ok(table) = text.parse::<Table>() else { return vec!["(is not valid TOML)".into()] };
    let mut lines = vec![];
    for (key, value) in &table {
        match value {
            Value::Table(inner) => {
                lines.extend(inner.iter().map(|(name, value)| line(&format!("{key}.{name}"), value, mask)));
            }
            _ => lines.push(line(key, value, mask)),
        }
    }
    lines
}

fn variables(text: &str, mask: &mut Mask) -> Vec<String> {
    let mut lines = vec![];
    for (name, value) in text.lines().filter_map(|line| line.trim().split_once('=')) {
        let value = value.trim().trim_matches(['"', '\'']);
        let is_known = name.starts_with("BLIXARD_")
            || ["RUST_LOG", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"].contains(&name.to_uppercase().as_str());
        if is_known {
            lines.push(line(name, &value.parse().unwrap_or_else(|_| Value::from(value)), mask));
        } else if !name.starts_with('#') {
            // Even the name may be a part of a secret that has several lines.
            mask.add(value);
        }
    }
    lines
}

fn line(name: &str, value: &Value, mask: &mut Mask) -> String {
    let key = name.to_lowercase().replace(['.', '-'], "_");
    let key = key.trim_start_matches("blixard_node_").trim_start_matches("blixard_netd_");
    let is_number = value.is_integer() && NUMBERS.split(' ').any(|table| key.starts_with(table));
    if is_number || SHOWN.split(' ').any(|shown| shown == key) {
        return format!("{name} = {value}");
    }
    hide(value, mask);
    format!("{name} = {HIDDEN}")
}

fn hide(value: &Value, mask: &mut Mask) {
    match value {
        Value::String(text) => mask.add(text),
        Value::Array(values) => values.iter().for_each(|value| hide(value, mask)),
        Value::Table(table) => table.values().for_each(|value| hide(value, mask)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::doctor::tests::host;

    #[test]
    fn planted_secrets_are_hidden_in_the_settings_and_in_texts_that_quote_them() {
        let node = r#"
            lease = 6000 # PLANTED
            join = "PLANTED-join"
            future-pin = 4711
            limits.connections = 64
            traces = { headers = { PLANTED = "Bearer PLANTED", pin = 4711 }, sample-ratio = 0.5 }
            [registries]
            https-proxy = "user:PLANTED@proxy.example"
            mirrors = { "docker.io" = ["https://user:PLANTED@mirror.example"] }
            [[hooks]]
            name = "PLANTED"
            url = "https://hooks.example"
            command = ["/bin/notify", "--key=PLANTED"]
        "#;
        let variables = "BLIXARD_NODE_JOIN=PLANTED\nhttps_proxy='http://a:PLANTED@b'\n#BLIXARD_NODE_NAME=PLANTED\n\
                         KEY=\"first\nPLANTED==\"\nBLIXARD_NODE_LOG_LEVEL=debug\nBLIXARD_NODE_RETRY_TRIES=2\n";
        let root = host(&[
            ("etc/blixard/node.toml", node),
            ("etc/blixard/node.env", variables),
            ("etc/blixard/agent.toml", "templates = \"PLANTED"),
        ]);
        let mut mask = Mask::default();
        let text = collect(root.path(), &mut mask).into_values().flatten().collect::<Vec<_>>().join("\n");
        assert!(!text.contains("PLANTED") && !text.contains("4711"), "{text}");
        for shown in [
            "lease = 6000",
            "limits.connections = 64",
            "traces.sample-ratio = 0.5",
            "hooks = <hidden>",
            "https_proxy = <hidden>",
            "BLIXARD_NODE_LOG_LEVEL = \"debug\"",
            "BLIXARD_NODE_RETRY_TRIES = 2",
            "(is not valid TOML)",
        ] {
            assert!(text.lines().any(|line| line == shown), "{shown}: {text}");
        }
        let quoted = mask.apply("sent Bearer PLANTED to https://hooks.example/PLANTED in vain");
        assert_eq!(quoted, "sent <hidden> to <hidden> in vain");
    }
}
