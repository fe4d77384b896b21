//! Dependencies keep the rules of `deny.toml` about licences, banned crates and sources, also where
//! `cargo deny` is not installed.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::path::Path;
use std::process::Command;

use spdx::{Expression, ParseMode};

/// How cargo names crates.io.
const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// The strings below `key` in a table of `deny.toml`; of tables in that list their `name`.
fn listed(rules: &toml::Table, table: &str, key: &str) -> Vec<String> {
    let text = |value: &toml::Value| value.get("name").unwrap_or(value).as_str().unwrap().to_owned();
    rules[table][key].as_array().unwrap().iter().map(text).collect()
}

#[test]
fn dependencies_have_permitted_licences_and_come_from_the_registry() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let rules: toml::Table = std::fs::read_to_string(root.join("deny.toml")).unwrap().parse().unwrap();
    let (licences, banned) = (listed(&rules, "licenses", "allow"), listed(&rules, "bans", "deny"));

    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let target = rules["graph"]["targets"][0].as_str().unwrap();
    let output = Command::new(cargo)
        .args(["metadata", "--format-version", "1", "--locked", "--filter-platform", target])
        .current_dir(root)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    assert!(packages.len() > 100, "too few packages were found");

    let mut wrong = Vec::new();
    for package in packages {
        let name = package["name"].as_str().unwrap();
        let licence = package["license"].as_str().unwrap_or_default();
        let exceptions = rules["licenses"]["exceptions"].as_array().unwrap().iter();
        let own = exceptions.filter(|exception| exception["name"].as_str() == Some(name));
        let own: Vec<_> = own.flat_map(|exception| exception["allow"].as_array().unwrap()).collect();
        let is_allowed = |one: String| licences.contains(&one) || own.contains(&&one.into());
        let permitted = Expression::parse_mode(licence, ParseMode::LAX)
            .is_ok_and(|licence| licence.evaluate(|one| is_allowed(one.to_string())));
        if !permitted {
            wrong.push(format!("{name}: licence {licence:?}"));
        }
        if banned.iter().any(|banned| banned == name) {
            wrong.push(format!("{name}: banned"));
        }
        // A package of this workspace has no source.
        let source = package["source"].as_str().unwrap_or(REGISTRY);
        if source != REGISTRY {
            wrong.push(format!("{name}: from {source}"));
        }
    }
    assert!(wrong.is_empty(), "against deny.toml: {wrong:#?}");
}
