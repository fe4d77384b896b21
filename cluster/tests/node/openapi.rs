//! The OpenAPI document that a node serves describes the routes of that node.

use std::collections::BTreeSet;

use blixard_tests::sim_agent::Manner;
use serde_json::Value;

use crate::common::Node;
use crate::rights::{TABLE, fits};

/// Each operation with its request, such as `GET /v1/nodes/{name}`.
fn operations(document: &Value) -> Vec<(String, &Value)> {
    let mut all = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            all.push((format!("{} {path}", method.to_uppercase()), operation));
        }
    }
    all
}

/// Method and path of each endpoint. `P/` stands for the path of a project.
pub fn declared() -> Vec<String> {
    let document: Value = serde_json::from_str(include_str!("../../../docs/openapi.json")).unwrap();
    let short = |(route, _): (String, &Value)| route.replace("/v1/projects/{project}/", "P/");
    operations(&document).into_iter().map(short).collect()
}

fn query_parameters<'a>(document: &'a Value, operation: &'a Value) -> BTreeSet<&'a str> {
    let resolve = |parameter: &'a Value| match parameter["$ref"].as_str() {
        Some(reference) => document.pointer(&reference[1..]).unwrap(),
        None => parameter,
    };
    let all = operation["parameters"].as_array().into_iter().flatten().map(resolve);
    all.filter(|parameter| parameter["in"] == "query").map(|one| one["name"].as_str().unwrap()).collect()
}

/// A handler refuses an unknown parameter before it changes anything, and lists those that it knows.
#[test]
fn each_documented_operation_exists_and_has_the_documented_parameters() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "web");
    let document = node.get("/v1/openapi.json").json();
    let (mut wrong, mut compared) = (Vec::new(), 0);
    for (request, operation) in operations(&document) {
        let request = request.replace("{project}", "default").replace("{name}", "web").replace("{id}", "web");
        let (method, path) = request.split_once(' ').unwrap();
        let answer = node.ask(method, &format!("{path}?none=1"), &[], b"");
        let body: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let message = body["message"].as_str().unwrap_or_default();
        let mut is_right = !operation["responses"][answer.status.to_string()].is_null()
            && !message.starts_with("there is nothing at")
            && !message.starts_with("there is no action");
        if body["details"][0]["field"] == "none" {
            let possible = message.split_once("use one of ").map(|(_, names)| names.split(", "));
            let possible: BTreeSet<&str> = possible.into_iter().flatten().collect();
            is_right &= possible == query_parameters(&document, operation);
            compared += 1;
        }
        wrong.extend((!is_right).then(|| format!("{request}: {} {message}", answer.status)));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(compared > 80, "the parameters of only {compared} operations were compared");
}

#[test]
fn the_table_of_rights_has_exactly_the_declared_endpoints() {
    let routes = declared();
    let of_table =
        TABLE.iter().flat_map(|(_, all)| all.iter().copied()).filter(|one| !one.contains("new-verb"));
    let unknown: Vec<_> =
        of_table.clone().filter(|request| !routes.iter().any(|route| fits(route, request))).collect();
    assert!(unknown.is_empty(), "not declared: {unknown:#?}");
    let missing: Vec<_> =
        routes.iter().filter(|route| !of_table.clone().any(|request| fits(route, request))).collect();
    assert!(missing.is_empty(), "not in the table: {missing:#?}");
}

#[test]
fn the_answer_to_an_unknown_verb_names_each_declared_one() {
    let node = Node::alone();
    let mut compared = 0;
    for (request, _) in operations(&node.get("/v1/openapi.json").json()) {
        let request = request.replace(['{', '}'], "");
        let (method, path) = request.split_once(' ').unwrap();
        let Some((object, verb)) = path.split_once(':') else { continue };
        let answer = node.ask(method, &format!("{object}:unknown"), &[], b"");
        assert_eq!(answer.status, 404, "{request}");
        if !answer.text().contains("there is nothing at") {
            assert!(answer.json()["suggestion"].as_str().unwrap().contains(&format!(":{verb}")), "{request}");
            compared += 1;
        }
    }
    assert!(compared > 35, "{compared}");
}
