//! The paths in a compose file, which start from the folder of that file's project.

use std::path::Path;

use super::short_form::mount;
use crate::local::paths::clean;
use crate::tree::{Node, Value};

/// A path that started from `folder`, as one that starts where `folder` does.
pub fn joined(folder: &Path, path: &str) -> String {
    if path.starts_with(['/', '~']) {
        return path.to_owned();
    }
    let path = clean(&folder.join(path));
    let dot = if path.has_root() || path.starts_with("..") { "" } else { "./" };
    format!("{dot}{}", path.display())
}

/// A path that starts from the absolute `folder`, or from the home folder.
pub fn absolute(folder: &Path, path: &str) -> String {
    match path.strip_prefix('~').zip(std::env::home_dir()) {
        Some((rest, home)) => joined(&home, rest.trim_start_matches('/')),
        None => joined(folder, path),
    }
}

/// Whether a build context or an included file is not on this computer.
pub fn is_remote(path: &str) -> bool {
    path.contains("://") || ["git@", "github.com/", "service:"].iter().any(|start| path.starts_with(start))
}

/// Changes each path of this computer in a document.
pub fn change_all(document: &mut Node, change: &dyn Fn(&str) -> String) {
    for service in document.section_mut("services") {
        for field in service.node.entries_mut() {
            for item in field.node.items_mut() {
                change_in_service(&field.key, item, change);
            }
        }
    }
    for kind in ["secrets", "configs"] {
        document.section_mut(kind).iter_mut().for_each(|entry| change_one(&mut entry.node, "file", change));
    }
    for volume in document.section_mut("volumes") {
        if volume.node.text_of("driver") == Some("local")
            && let Some(options) = volume.node.get_mut("driver_opts")
            && options.text_of("o") == Some("bind")
        {
            change_one(options, "device", change);
        }
    }
}

fn change_in_service(field: &str, item: &mut Node, change: &dyn Fn(&str) -> String) {
    let if_local = |path: &str| if is_remote(path) { path.to_owned() } else { change(path) };
    match field {
        "env_file" | "label_file" => change_one(item, "path", change),
        "extends" if item.get("file").is_some() => change_one(item, "file", &if_local),
        "build" => {
            change_one(item, "context", &if_local);
            for context in item.section_mut("additional_contexts") {
                change_one(&mut context.node, "", &if_local);
            }
        }
        "develop" => {
            let rules = item.get_mut("watch").map(Node::items_mut).unwrap_or_default();
            rules.iter_mut().for_each(|rule| change_one(rule, "path", change));
        }
        "volumes" if mount(item).is_bind => match item.as_text().and_then(|short| short.split_once(':')) {
            Some((source, rest)) => item.value = Value::Text(format!("{}:{rest}", change(source))),
            None => change_one(item, "source", change),
        },
        _ => {}
    }
}

/// Changes a text, or the text of this name in a map.
fn change_one(node: &mut Node, key: &str, change: &dyn Fn(&str) -> String) {
    if let Value::Text(path) = &mut node.value {
        *path = change(path);
    } else if let Some(inner) = node.get_mut(key) {
        change_one(inner, key, change);
    }
}
