//! The fields of a compose project in their long form, with their defaults. All values are still texts.

use std::ops::RangeInclusive;
use std::path::Path;

use serde_json::{Map, Value as Json, json};

use super::short_form::{self, Mount, Port, implied, listed};
use super::types::SETTINGS;
use crate::fields::{items, pairs, truth};
use crate::local::paths::clean;
use crate::tree::{Entry, Node, Tag, Value};

/// A service in the long form.
pub fn service(node: &Node) -> Json {
    let mut service = fields(node);
    for (name, field) in implied(node) {
        let restart = (field != "volumes_from").to_string();
        let dependency = json!({"condition": "service_started", "required": "true", "restart": restart});
        if let Json::Object(all) = service.entry("depends_on").or_insert(json!({})) {
            all.entry(name).or_insert(dependency);
        }
    }
    if uses_default_network(node) {
        service.insert("networks".into(), json!({"default": null}));
    }
    let secrets = listed(node, "secrets").into_iter().map(|item| {
        with_defaults(file(item), json!({"target": format!("/run/secrets/{}", short_form::source(item))}))
    });
    service.insert("secrets".into(), secrets.collect());
    service.remove("env_file");
    service.into()
}

/// Whether a service says nothing about its networks.
pub fn uses_default_network(service: &Node) -> bool {
    service.section("networks").is_empty()
        && service.get("network_mode").or(service.get("provider")).is_none()
}

/// A network, volume, secret or config of a project in the long form.
pub fn resource(kind: &str, Entry { key, node, .. }: &Entry, project: &str) -> Json {
    let mut resource = fields(node);
    let external = node.get("external").filter(|node| truth(node, "").unwrap_or(true));
    resource.insert("external".into(), external.is_some().to_string().into());
    let name = external.map(|external| external.text_of("name").unwrap_or(key).to_owned());
    resource.entry("name").or_insert(name.unwrap_or(format!("{project}_{key}")).into());
    if resource.contains_key("environment") {
        resource.remove("content");
    }
    if kind == "networks" {
        resource.entry("ipam").or_insert(json!({}));
    }
    resource.into()
}

/// The value of an `x-` field, with the types of YAML.
pub fn extension(node: &Node) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::Text(text) => {
            let typed = super::scalars::canonical(text).filter(|_| node.tag == Tag::Plain);
            typed.and_then(|text| text.parse().ok()).unwrap_or_else(|| text.as_str().into())
        }
        Value::List(items) => items.iter().map(extension).collect(),
        Value::Map(entries) => entries.iter().map(|entry| (&entry.key, extension(&entry.node))).collect(),
    }
}

/// Number of ports that the ranges of a service stand for.
pub fn port_count(service: &Node) -> usize {
    let ranges = listed(service, "ports").into_iter().filter_map(|item| range(short_form::port(item).target));
    ranges.map(|range| range.len()).sum()
}

fn value(node: &Node) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::Text(text) => text.as_str().into(),
        Value::List(items) => items.iter().map(value).collect(),
        Value::Map(_) => fields(node).into(),
    }
}

fn fields(node: &Node) -> Map<String, Json> {
    node.entries().iter().map(|entry| (entry.key.clone(), field(&entry.key, &entry.node))).collect()
}

fn field(name: &str, node: &Node) -> Json {
    let (each, named) = (items(node).into_iter(), node.entries().iter());
    match (name, node.as_text()) {
        _ if name.starts_with("x-") => extension(node),
        (_, None) if SETTINGS.contains(&name) => {
            let pairs = pairs(node, name).unwrap_or_default().into_iter();
            pairs.map(|(name, value)| (name, value.unwrap_or_default())).collect()
        }
        ("ports", _) => each.flat_map(ports).collect(),
        ("volumes", _) => each.map(volume).collect(),
        ("devices", _) => each.map(device).collect(),
        ("secrets" | "configs", _) => each.map(file).collect(),
        ("extra_hosts", _) if node.entries().is_empty() => hosts(node),
        ("networks", _) => named.map(|entry| (&entry.key, value(&entry.node))).collect(),
        ("depends_on", _) => {
            let usual = json!({"condition": "service_started", "required": "true"});
            named.map(|entry| (&entry.key, with_defaults(value(&entry.node), usual.clone()))).collect()
        }
        ("build", _) if node.get("dockerfile_inline").is_none() => {
            with_defaults(value(node), json!({"dockerfile": "Dockerfile"}))
        }
        ("deploy", _) => with_defaults(value(node), json!({"resources": {}, "placement": {}})),
        ("test", Some(line)) => json!(["CMD-SHELL", line]),
        ("tmpfs" | "dns_search" | "label_file", Some(one)) => json!([one]),
        ("pull_policy", Some("if_not_present")) => json!("missing"),
        ("create_host_path", _) if truth(node, name) == Ok(true) => Json::Null,
        _ => value(node),
    }
}

fn with_defaults(mut value: Json, defaults: Json) -> Json {
    if let (Json::Object(fields), Json::Object(defaults)) = (&mut value, defaults) {
        for (name, default) in defaults {
            fields.entry(name).or_insert(default);
        }
    }
    value
}

fn file(node: &Node) -> Json {
    node.as_text().map_or_else(|| value(node), |name| json!({"source": name}))
}

fn hosts(node: &Node) -> Json {
    let texts = items(node).into_iter().filter_map(Node::as_text);
    let pairs = texts.filter_map(|text| text.split_once('=').or(text.split_once(':')));
    let mut hosts: Vec<String> =
        pairs.map(|(name, address)| format!("{name}={}", address.trim_matches(['[', ']']))).collect();
    hosts.sort();
    hosts.into()
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-')?;
    Some(first.parse().ok()?..=last.parse().ok()?)
}

fn ports(node: &Node) -> Vec<Json> {
    let Port { address, published, target, protocol } = short_form::port(node);
    let one = |target: &str, published: &str| {
        let port = json!({
            "mode": "ingress", "host_ip": address, "target": target, "published": published,
            "protocol": protocol,
        });
        with_defaults(fields(node).into(), port)
    };
    let Some(targets) = range(target) else { return vec![one(target, published)] };
    let mut hosts = range(published).into_iter().flatten().map(|port| port.to_string());
    let mut all: Vec<_> = targets.map(|port| (port.to_string(), hosts.next())).collect();
    // Docker sorts the ports of a range as texts.
    all.sort();
    all.iter().map(|(target, host)| one(target, host.as_deref().unwrap_or(published))).collect()
}

fn volume(node: &Node) -> Json {
    let Mount { is_bind, source, target, options } = short_form::mount(node);
    let target = json!({"target": clean(Path::new(target)).to_string_lossy()});
    if node.as_text().is_none() {
        return with_defaults(target, value(node));
    }
    let option = |names: &[&str]| options.rsplit(',').find(|option| names.contains(option));
    let (selinux, nocopy) = (option(&["z", "Z"]), option(&["nocopy"]).map(|_| "true"));
    let propagation = option(&["private", "rprivate", "shared", "rshared", "slave", "rslave"]);
    let bind = json!({"selinux": selinux, "propagation": propagation});
    let volume = json!({
        "type": if is_bind { "bind" } else { "volume" },
        "source": source,
        "read_only": (option(&["ro", "rw"]) == Some("ro")).to_string(),
        "bind": (is_bind || selinux.or(propagation).is_some()).then_some(bind),
        "volume": (!is_bind || nocopy.is_some()).then(|| json!({"nocopy": nocopy})),
    });
    with_defaults(target, volume)
}

fn device(node: &Node) -> Json {
    if node.as_text().is_none() {
        return value(node);
    }
    let Mount { source, target, options, .. } = short_form::mount(node);
    let source = if source.is_empty() { target } else { source };
    let permissions = if options.is_empty() { "rwm" } else { options };
    json!({"source": source, "target": target, "permissions": permissions})
}
