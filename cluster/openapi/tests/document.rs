//! The committed document is current and sound, and it keeps the promises of the last release.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed test is what these are for")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use blixard_openapi::compatibility::breaks;
use blixard_openapi::contract::Contract;
use blixard_openapi::{document, text};
use serde_json::{Value, json};

fn in_crate(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Compares a generated file with its current text. With `BLIXARD_WRITE_DOCS` the file gets that text.
fn assert_current(path: &str, current: &str) {
    if std::env::var_os("BLIXARD_WRITE_DOCS").is_some() {
        std::fs::write(in_crate(path), current).unwrap();
    }
    assert!(
        std::fs::read_to_string(in_crate(path)).unwrap() == current,
        "{path} is out of date: BLIXARD_WRITE_DOCS=1 cargo test -p blixard-openapi"
    );
}

#[test]
fn the_committed_document_is_current() {
    let current = text(&document());
    assert_eq!(serde_json::from_str::<Value>(&current).unwrap(), document());
    assert_current("../../docs/openapi.json", &current);
}

#[test]
fn no_change_breaks_a_client_of_the_last_release() {
    let current = Contract::of(&document());
    assert_eq!(Contract::parse(&current.to_string()), current);
    let baseline = Contract::parse(&std::fs::read_to_string(in_crate("baseline.txt")).unwrap());
    assert!(baseline.0.len() > 1000, "the baseline is incomplete");
    let found = breaks(&baseline, &current);
    assert!(found.is_empty(), "these changes break clients (> is a request, < a response): {found:#?}");
    // Any commit may become a release, so the baseline must have each addition too.
    assert_current("baseline.txt", &current.to_string());
}

/// All strings below `value` that have this key.
fn strings<'a>(value: &'a Value, key: &str) -> Vec<&'a str> {
    match value {
        Value::Array(all) => all.iter().flat_map(|inner| strings(inner, key)).collect(),
        Value::Object(all) => {
            let own = all.get(key).and_then(Value::as_str);
            all.values().flat_map(|inner| strings(inner, key)).chain(own).collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn references_lead_somewhere_and_ids_are_unique() {
    let document = document();
    for reference in strings(&document, "$ref") {
        let target = document.pointer(reference.trim_start_matches('#'));
        assert!(target.is_some(), "{reference} is missing, or two types have this name");
    }
    let ids = strings(&document, "operationId");
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len());
}

#[test]
fn descriptions_have_no_links_or_paths_of_rust() {
    let document = document();
    let is_raw = |text: &&str| text.contains("[`") || text.contains("crate::") || text.contains("_MAX`");
    let raw: BTreeSet<_> = strings(&document, "description").into_iter().filter(is_raw).collect();
    assert!(raw.is_empty(), "{raw:#?}");
}

#[test]
fn every_change_takes_if_match() {
    let document = document();
    let mut without = BTreeSet::new();
    for methods in document["paths"].as_object().unwrap().values() {
        for (method, operation) in methods.as_object().unwrap() {
            let takes_it = strings(operation, "$ref").contains(&"#/components/parameters/If-Match");
            if method != "get" && !(takes_it && operation["responses"]["412"].is_object()) {
                without.insert(operation["operationId"].as_str().unwrap());
            }
        }
    }
    let no_changes = [
        "checkVmSteps",
        "execVmRaw",
        "openVmConsoleRaw",
        "exportVmDisk",
        "exportVolume",
        "readRecoveryKey",
        "readSavedDisk",
        "testClusterPolicies",
        "testProjectPolicies",
    ];
    assert_eq!(without, BTreeSet::from(no_changes));
}

/// Attributes of `utoipa` take only literals.
#[test]
fn ranges_are_those_of_the_constants() {
    let document = document();
    let most =
        |name: &str, field: &str| &document["components"]["schemas"][name]["properties"][field]["maximum"];
    assert_eq!(most("VmSpec", "vcpus"), &json!(blixard_vmm_api::config::VCPUS_MAX));
    assert_eq!(most("VmSpec", "memory_mib"), &json!(blixard_vmm_api::config::MEMORY_MIB_MAX));
    assert_eq!(most("Placement", "priority"), &json!(blixard_api::placement::PRIORITY_MAX));
    assert_eq!(most("RebootNode", "for_ms"), &json!(blixard_api::placement::REBOOT_MS_MAX));
    assert_eq!(most("Port", "vm"), &json!(u16::MAX));
}

const VMS: &str = "/paths/~1v1~1projects~1{project}~1vms";
const SCHEMAS: &str = "/components/schemas";

/// What breaks when the value at `path` is replaced, added, or with `null` removed.
fn after(path: &str, value: Value) -> Vec<String> {
    let (old, (parent, key)) = (document(), path.rsplit_once('/').unwrap());
    let mut new = old.clone();
    let parent = new.pointer_mut(parent).unwrap().as_object_mut().unwrap();
    match value {
        Value::Null => drop(parent.remove(key).unwrap()),
        value => drop(parent.insert(key.into(), value)),
    }
    breaks(&Contract::of(&old), &Contract::of(&new))
}

#[test]
fn removals_break_clients() {
    assert!(after(&format!("{VMS}/get"), Value::Null).contains(&"> listVms: was removed".into()));
    let limit = json!({ "name": "most", "in": "query", "schema": { "type": "integer" } });
    assert!(
        after("/components/parameters/limit", limit).contains(&"> listVms query:limit: was removed".into())
    );
    assert_eq!(
        after(&format!("{SCHEMAS}/VmView/properties/node"), Value::Null),
        ["< VmView node: was removed"]
    );
    assert_eq!(after(&format!("{SCHEMAS}/StopVm/properties/grace_ms"), Value::Null).len(), 1);
    assert_eq!(
        after(&format!("{SCHEMAS}/Protocol/enum"), json!(["tcp"])),
        [r#"> Protocol: no longer accepts ="udp""#]
    );
    assert_eq!(
        after(&format!("{SCHEMAS}/JobOutput/required"), json!(["run"])),
        ["< JobOutput text: no longer has required"]
    );
}

#[test]
fn changed_types_and_narrower_ranges_break_clients() {
    let field = |path: &str, value| after(&format!("{SCHEMAS}/{}", path.replace('.', "/properties/")), value);
    assert_eq!(field("TagImage.name/type", json!("integer")), ["> TagImage name: no longer accepts string"]);
    assert_eq!(field("VmView.name/type", json!(["string", "null"])), ["< VmView name: may now be null"]);
    assert_eq!(field("ChangeVm.vm", json!({ "type": "string" })), ["< ChangeVm vm: may now be string"]);
    assert_eq!(field("NetworkView.mtu/format", json!("int64")), ["< NetworkView mtu: may now be int64"]);
    assert_eq!(field("VmSpec.vcpus/maximum", json!(16)), ["> VmSpec vcpus: now has maximum=16"]);
}

#[test]
fn newly_required_fields_and_parameters_break_clients() {
    let flag = json!({ "type": "boolean" });
    let mut body =
        json!({ "type": "object", "properties": { "rescue": flag, "stay": flag, "from_standby": flag } });
    body["required"] = json!(["rescue"]);
    assert_eq!(after(&format!("{SCHEMAS}/StartVm"), body.clone()), ["> StartVm rescue: now has required"]);
    body["properties"]["why"] = json!({ "type": "string" });
    body["required"] = json!(["why"]);
    assert_eq!(after(&format!("{SCHEMAS}/StartVm"), body), ["> StartVm why: is new and required"]);
    let parameters =
        json!([{ "name": "why", "in": "query", "required": true, "schema": { "type": "string" } }]);
    assert_eq!(
        after("/paths/~1v1~1version/get/parameters", parameters),
        ["> getVersion query:why: is new and required"]
    );
}

#[test]
fn additions_break_no_client() {
    let operation =
        json!({ "operationId": "new", "parameters": [{ "$ref": "#/components/parameters/project" }] });
    for (path, value) in [
        (format!("{VMS}/put"), operation),
        (format!("{SCHEMAS}/VmSpec/properties/new"), json!({ "type": "string" })),
        (format!("{SCHEMAS}/VmSpec/properties/vcpus/maximum"), json!(64)),
        (format!("{SCHEMAS}/Protocol/enum"), json!(["tcp", "udp", "sctp"])),
        (format!("{SCHEMAS}/TagImage/required"), json!([])),
    ] {
        assert_eq!(after(&path, value), [""; 0], "{path}");
    }
}
