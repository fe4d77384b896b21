//! Merges compose files, and services that extend others, as Docker Compose does.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use super::short_form::{Port, mount, port, source};
use crate::fields::items;
use crate::local::paths::clean;
use crate::tree::{Entry, Node, Value};

/// Fields that are merged as lists, also if a file has a map or a single value.
const LISTS: [&str; 13] = [
    "environment",
    "labels",
    "annotations",
    "sysctls",
    "args",
    "additional_contexts",
    "extra_hosts",
    "dns",
    "dns_opt",
    "dns_search",
    "env_file",
    "label_file",
    "tmpfs",
];

/// Turns the fields of a service into maps that are merged as maps.
pub fn prepare(service: &mut Node) {
    for Entry { key, node, .. } in service.entries_mut() {
        let map = |entries| Node::new(node.line, Value::Map(entries));
        let settings = match key.as_str() {
            "build" if node.as_text().is_some() => {
                *node = map(vec![Entry::new("context", node.clone())]);
                continue;
            }
            "depends_on" => map([("condition", "service_started"), ("required", "true")]
                .map(|(key, text)| Entry::new(key, Node::of_text(node.line, text)))
                .into()),
            "networks" | "models" => Node::new(node.line, Value::Null),
            _ => continue,
        };
        let entry = |item: &Node| {
            Some(Entry { line: item.line, key: item.as_text()?.into(), node: settings.clone() })
        };
        if let Some(entries) = items(node).into_iter().map(entry).collect() {
            *node = map(entries);
        }
    }
}

/// Puts a later value over an earlier one. `path` has the names that lead to both.
pub fn merge(base: Node, top: Node, path: &[&str]) -> Node {
    let has_other_driver = || base.text_of("driver").zip(top.text_of("driver")).is_some_and(|(a, b)| a != b);
    match path {
        ["services", _, "command" | "entrypoint"]
        | ["services", _, "healthcheck", "test"]
        | ["services", _, "ulimits", _] => top,
        ["services", _, "logging"] if has_other_driver() => top,
        ["networks", _, "ipam", "config"] => subnets(&base, top),
        ["services" | "networks" | "volumes", _, field] | ["services", _, "build" | "deploy", field]
            if LISTS.contains(field) =>
        {
            Node::new(top.line, Value::List(as_list(base).into_iter().chain(as_list(top)).collect()))
        }
        _ => match (base.value, top.value) {
            (value, Value::Null) => Node { value, ..base },
            (Value::Map(earlier), Value::Map(later)) => Node { value: maps(earlier, later, path), ..top },
            (Value::List(earlier), Value::List(later)) => Node { value: lists(earlier, later, path), ..top },
            (_, value) => Node { value, ..top },
        },
    }
}

fn maps(mut entries: Vec<Entry>, later: Vec<Entry>, path: &[&str]) -> Value {
    let places: HashMap<String, usize> = entries.iter().map(|entry| entry.key.clone()).zip(0..).collect();
    for entry in later {
        match places.get(&entry.key).and_then(|at| entries.get_mut(*at)) {
            Some(known) => {
                // Messages name the line that has set a value, and the line that has begun a map.
                if entry.node.as_text().is_some() {
                    known.line = entry.line;
                }
                known.node = merge(known.node.take(), entry.node, &[path, &[&entry.key]].concat());
            }
            None => entries.push(entry),
        }
    }
    Value::Map(entries)
}

fn lists(mut items: Vec<Node>, mut later: Vec<Node>, path: &[&str]) -> Value {
    // In these lists, a repeated item replaces one that has replaced it before.
    if !matches!(path, ["services", _, "volumes" | "devices" | "ports" | "secrets" | "configs"]) {
        let known: HashSet<&str> = items.iter().filter_map(Node::as_text).collect();
        later.retain(|item| item.as_text().is_none_or(|text| !known.contains(text)));
    }
    items.extend(later);
    Value::List(items)
}

/// Only the later subnets remain. Each keeps its earlier settings.
fn subnets(base: &Node, mut top: Node) -> Node {
    let mut earlier: HashMap<_, _> =
        items(base).into_iter().filter_map(|item| Some((item.text_of("subnet")?, item))).collect();
    for item in top.items_mut() {
        if let Some(known) = item.text_of("subnet").and_then(|subnet| earlier.remove(subnet)) {
            *item = merge(known.clone(), item.take(), &[]);
        }
    }
    top
}

/// `{A: 1, B: }` as `[A=1, B]`.
pub fn as_list(node: Node) -> Vec<Node> {
    let of_entry = |Entry { line, key, node }: &Entry| {
        let pair = |item: &Node| item.as_text().map(|text| Node::of_text(*line, format!("{key}={text}")));
        match node.value {
            Value::Null => vec![Node::of_text(*line, key)],
            _ => items(node).into_iter().map(|item| pair(item).unwrap_or_else(|| item.clone())).collect(),
        }
    };
    match node.value {
        Value::Null => vec![],
        Value::Text(_) => vec![node],
        Value::List(items) => items,
        Value::Map(entries) => entries.iter().flat_map(of_entry).collect(),
    }
}

/// Lets later items of a service's lists replace earlier ones for the same variable, path or port.
pub fn remove_replaced(service: &mut Node) {
    for Entry { key, node, .. } in service.entries_mut() {
        let Value::List(items) = &mut node.value else { continue };
        let mut places = HashMap::new();
        for item in std::mem::take(items) {
            let at = identity(key, &item).map(|identity| *places.entry(identity).or_insert(items.len()));
            match at.and_then(|at| items.get_mut(at)) {
                Some(earlier) => *earlier = item,
                None => items.push(item),
            }
        }
    }
}

/// What may occur only once in the list of a field.
fn identity(field: &str, item: &Node) -> Option<String> {
    let target =
        |folder: &str| item.text_of("target").map_or(format!("{folder}/{}", source(item)), str::to_owned);
    Some(match field {
        "volumes" | "devices" => clean(Path::new(mount(item).target)).display().to_string(),
        "ports" => {
            let Port { address, published, target, protocol } = port(item);
            format!("{} {published} {target} {protocol}", if address == "0.0.0.0" { "" } else { address })
        }
        "secrets" => target("/run/secrets"),
        "configs" => target(""),
        "env_file" => item.get("path").unwrap_or(item).as_text()?.to_owned(),
        "environment" | "labels" | "annotations" | "sysctls" | "tmpfs" => {
            item.as_text()?.split('=').next()?.to_owned()
        }
        "cap_add" | "cap_drop" | "dns" | "dns_opt" | "dns_search" | "expose" | "extra_hosts" | "links"
        | "profiles" => item.as_text()?.to_owned(),
        _ => return None,
    })
}
