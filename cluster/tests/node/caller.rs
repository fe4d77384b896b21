//! What a client learns about its own rights, and about projects and applications.

use serde_json::{Value, json};

use crate::common::port::token;
use crate::rights::{put, with_vms};

fn names(page: &Value) -> Vec<&str> {
    page["items"].as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap()).collect()
}

#[test]
fn the_actions_of_a_caller_follow_from_its_role_its_projects_and_policies() {
    let (node, _agent, port) = with_vms();
    let secret = token(&node, "dev", &json!({"role": "user", "projects": ["a"]}));
    let policy = r#"forbid (principal, action == Action::"vm:stop", resource == Vm::"a/db");"#;
    assert!(put(&node, "/v1/projects/a/policies/keep", policy).status < 300);
    let caller = |query: &str| port.ask(&secret, "GET", &format!("/v1/caller?{query}"), "").json();
    let may = |query, action: &str| caller(query)["actions"].as_array().unwrap().contains(&action.into());
    assert_eq!(caller("")["name"], "dev");
    assert_eq!(caller("")["rights"], json!([{"role": "user", "projects": ["a"]}]));
    let queries = ["", "project=b", "project=a", "project=a&vm=web", "project=a&vm=db"];
    assert_eq!(queries.map(|query| may(query, "vm:stop")), [false, false, true, true, false]);
    assert!(!may("project=a", "node:read") && !may("project=a", "policy:put"));

    let local = node.get("/v1/caller").json();
    assert!(
        local.get("name").is_none() && local["actions"].as_array().unwrap().contains(&"node:drain".into())
    );
}

#[test]
fn projects_and_applications_are_listed_for_those_who_may_see_them() {
    let (node, _agent, port) = with_vms();
    assert!(node.ask("PUT", "/v1/projects/b/secrets/key", &[], b"value").status < 300);
    assert_eq!(node.ask("PUT", "/v1/projects/c/applications/shop", &[], br#"{"content": "{}"}"#).status, 200);
    assert_eq!(names(&node.get("/v1/projects").json()), ["a", "b", "c", "default"]);
    assert_eq!(names(&node.get("/v1/projects/c/applications").json()), ["shop"]);
    assert!(names(&node.get("/v1/projects/a/applications").json()).is_empty());
    let secret = token(&node, "dev", &json!({"role": "viewer", "projects": ["b", "empty"]}));
    assert_eq!(names(&port.ask(&secret, "GET", "/v1/projects", "").json()), ["b", "empty"]);
}
