//! Merges compose files, and services that extend others, as the compose specification says.

use super::tree::{Entry, Node, Value};

/// Settings of a service that may be lists of names, or maps. They are merged as maps.
const MAPS: [&str; 8] =
    ["environment", "labels", "extra_hosts", "depends_on", "networks", "sysctls", "annotations", "build"];

/// Puts the values of a later file over those of an earlier one.
pub fn merge_files(base: Node, top: Node) -> Node {
    merge_maps(base, top, &|key, base, top| match key {
        "services" => merge_maps(base, top, &|_, base, top| merge_services(base, top)),
        _ => merge(base, top),
    })
}

/// Puts the settings of a service over those of another one.
pub fn merge_services(base: Node, top: Node) -> Node {
    merge_maps(base, top, &|key, base, top| match key {
        "command" | "entrypoint" => top,
        "healthcheck" => merge_maps(base, top, &|key, base, top| match key {
            "test" => top,
            _ => merge(base, top),
        }),
        "ports" | "volumes" => {
            let merged = merge(base, top);
            match merged.value {
                Value::List(items) => Node { value: Value::List(newest(items, key == "volumes")), ..merged },
                _ => merged,
            }
        }
        _ if MAPS.contains(&key) => merge(as_map(key, base), as_map(key, top)),
        _ => merge(base, top),
    })
}

/// Joins lists, merges maps, and replaces everything else.
fn merge(base: Node, top: Node) -> Node {
    match (base.value, top.value) {
        (Value::List(mut items), Value::List(own)) => {
            items.extend(own);
            Node { line: top.line, value: Value::List(items) }
        }
        (base_value, top_value) => merge_maps(
            Node { line: base.line, value: base_value },
            Node { line: top.line, value: top_value },
            &|_, base, top| merge(base, top),
        ),
    }
}

/// Merges maps, with `both` for names that both have. Other values are replaced.
fn merge_maps(base: Node, top: Node, both: &dyn Fn(&str, Node, Node) -> Node) -> Node {
    let line = top.line;
    match (base.value, top.value) {
        (Value::Map(mut entries), Value::Map(own)) => {
            for entry in own {
                match entries.iter_mut().find(|known| known.key == entry.key) {
                    Some(known) => {
                        let before = std::mem::replace(&mut known.node, Node { line, value: Value::Null });
                        known.node = both(&entry.key, before, entry.node);
                    }
                    None => entries.push(entry),
                }
            }
            Node { line, value: Value::Map(entries) }
        }
        // A name without a value changes nothing.
        (value, Value::Null) => Node { line: base.line, value },
        (_, value) => Node { line, value },
    }
}

/// Leaves out what a later item replaces: a volume at the same path, or the same port.
fn newest(items: Vec<Node>, are_volumes: bool) -> Vec<Node> {
    let name = |item: &Node| match (&item.value, item.get("target").map(|node| &node.value)) {
        (Value::Text(short), _) if are_volumes => short.split(':').nth(1).unwrap_or(short).to_owned(),
        (Value::Map(_), Some(Value::Text(target))) if are_volumes => target.clone(),
        (Value::Text(port), _) => port.clone(),
        _ => String::new(),
    };
    let names: Vec<String> = items.iter().map(name).collect();
    let is_newest = |at: usize| {
        let later = names.iter().skip(at + 1);
        names.get(at).is_some_and(|name| name.is_empty() || !later.into_iter().any(|other| other == name))
    };
    items.into_iter().enumerate().filter(|(at, _)| is_newest(*at)).map(|(_, item)| item).collect()
}

/// `[A=1, B]` as `{A: 1, B: }`.
fn as_map(key: &str, node: Node) -> Node {
    let line = node.line;
    let value = match node.value {
        Value::List(items) => {
            let pair = |item: Node| {
                let Value::Text(text) = item.value else { return None };
                let (name, value) = match text.split_once(['=', ':']).filter(|_| key != "depends_on") {
                    Some((name, value)) => (name.to_owned(), Value::Text(value.to_owned())),
                    None => (text, Value::Null),
                };
                Some(Entry { line: item.line, key: name, node: Node { line: item.line, value } })
            };
            Value::Map(items.into_iter().filter_map(pair).collect())
        }
        Value::Text(text) if key == "build" => {
            let entry = Entry { line, key: "context".into(), node: Node { line, value: Value::Text(text) } };
            Value::Map(vec![entry])
        }
        other => other,
    };
    Node { line, value }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::fields::{pairs, texts};
    use crate::manifest::tree::yaml;

    fn merged(base: &str, top: &str) -> Node {
        let read = |text: &str| yaml(text).unwrap().remove(0);
        merge_services(read(base), read(top))
    }

    #[test]
    fn lists_are_merged_and_later_values_win_in_any_form() {
        let node = merged(
            "environment: [A=1, 'B=x:y']\ncommand: [a, b]\nports: ['80', '81']\nvolumes: ['a:/x', 'b:/y:ro']\n\
             dns: [1.1.1.1]",
            "environment: {B: 2, C: }\ncommand: c\nports: ['81', '82']\nvolumes: ['c:/x']\ndns: [9.9.9.9]",
        );
        let pair = |name: &str, value: Option<&str>| (name.to_owned(), value.map(str::to_owned));
        assert_eq!(
            pairs(node.get("environment").unwrap(), "").unwrap(),
            [pair("A", Some("1")), pair("B", Some("2")), pair("C", None)]
        );
        for (key, all) in [
            ("command", vec!["c"]),
            ("ports", vec!["80", "81", "82"]),
            ("volumes", vec!["b:/y:ro", "c:/x"]),
            ("dns", vec!["1.1.1.1", "9.9.9.9"]),
        ] {
            assert_eq!(texts(node.get(key).unwrap(), key).unwrap(), all, "{key}");
        }
    }

    #[test]
    fn services_keep_settings_that_a_later_file_does_not_mention() {
        let read = |text: &str| yaml(text).unwrap().remove(0);
        let base = read("services:\n  test: {image: a, command: x}\n  db: {image: b}\nvolumes: {data: }");
        let top = read("services:\n  test: {command: y}\n  more: {image: c}\nvolumes: {data: {name: d}}");
        let node = merge_files(base, top);
        let services = node.get("services").unwrap();
        let text =
            |service: &str, key: &str| texts(services.get(service).unwrap().get(key).unwrap(), key).unwrap();
        assert_eq!((text("test", "image"), text("test", "command")), (vec!["a".into()], vec!["y".into()]));
        assert!(services.get("db").is_some() && services.get("more").is_some());
        assert!(node.get("volumes").unwrap().get("data").unwrap().get("name").is_some());
    }

    #[test]
    fn conditions_of_dependencies_survive_a_list() {
        let node = merged("depends_on: {db: {condition: service_healthy}}", "depends_on: [db, cache]");
        let after = crate::manifest::values::after(node.get("depends_on").unwrap()).unwrap();
        assert_eq!(after.len(), 2);
        assert_eq!(after[0].until, blixard_api::application_spec::Until::Healthy);
    }
}
