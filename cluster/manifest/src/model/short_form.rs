//! Takes ports, mounts and dependencies apart, in the short or the long form. It does not judge them.

use crate::fields::items;
use crate::local::folder::is_path;
use crate::tree::Node;

/// A published port or range. Missing parts are empty.
pub struct Port<'a> {
    pub address: &'a str,
    pub published: &'a str,
    pub target: &'a str,
    pub protocol: String,
}

/// The parts of an item of `ports`.
pub fn port(node: &Node) -> Port<'_> {
    let Some(short) = node.as_text() else {
        let [address, published, target] =
            ["host_ip", "published", "target"].map(|key| node.text_of(key).unwrap_or_default());
        return Port {
            address,
            published,
            target,
            protocol: node.text_of("protocol").unwrap_or("tcp").into(),
        };
    };
    let (rest, protocol) = short.split_once('/').unwrap_or((short, "tcp"));
    let (rest, target) = rest.rsplit_once(':').unwrap_or(("", rest));
    let (address, published) = rest.rsplit_once(':').unwrap_or(("", rest));
    Port { address: address.trim_matches(['[', ']']), published, target, protocol: protocol.to_lowercase() }
}

/// A mounted volume, folder or device. Missing parts are empty.
pub struct Mount<'a> {
    pub is_bind: bool,
    pub source: &'a str,
    pub target: &'a str,
    /// The options of the short form.
    pub options: &'a str,
}

/// The parts of an item of `volumes` or `devices`.
pub fn mount(node: &Node) -> Mount<'_> {
    let Some(short) = node.as_text() else {
        let [kind, source, target] =
            ["type", "source", "target"].map(|key| node.text_of(key).unwrap_or_default());
        return Mount { is_bind: kind == "bind", source, target, options: "" };
    };
    let (source, rest) = short.split_once(':').unwrap_or(("", short));
    let (target, options) = rest.split_once(':').unwrap_or((rest, ""));
    Mount { is_bind: is_path(source), source, target, options }
}

/// The name of the secret or config that an item uses.
pub fn source(node: &Node) -> &str {
    node.get("source").unwrap_or(node).as_text().unwrap_or_default()
}

/// The items of a field.
pub fn listed<'a>(node: &'a Node, field: &str) -> Vec<&'a Node> {
    node.get(field).map(items).unwrap_or_default()
}

/// The services that a service depends on without `depends_on`, each with the field that names it.
pub fn implied(service: &Node) -> Vec<(&str, &'static str)> {
    let mut found = vec![];
    for field in ["links", "network_mode", "ipc", "pid", "uts", "cgroup", "volumes_from"] {
        for text in listed(service, field).into_iter().filter_map(Node::as_text) {
            let name = match field {
                "volumes_from" if text.starts_with("container:") => None,
                "links" | "volumes_from" => text.split(':').next(),
                _ => text.strip_prefix("service:"),
            };
            found.extend(name.map(|name| (name, field)));
        }
    }
    found
}
