//! What was applied of applications.

use blixard_tests::sim_agent::Manner;
use serde_json::json;

use crate::common::Node;

#[test]
fn revisions_of_an_application_are_kept_in_its_project_until_they_are_removed() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let path = "/v1/projects/shop/applications/web";
    let put = |body: serde_json::Value| node.ask("PUT", path, &[], body.to_string().as_bytes());
    for content in ["1", "2"] {
        let kept = put(json!({ "content": content, "complete": true }));
        assert_eq!(kept.status, 200, "{}", kept.text());
    }
    let contents = |path: &str| {
        let application = node.get(path).json();
        let revisions = application["revisions"].as_array().unwrap().clone();
        revisions.into_iter().map(|revision| revision["content"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(contents(path), ["2", "1"]);
    assert!(contents("/v1/projects/other/applications/web").is_empty());
    let long = put(json!({ "content": "x".repeat(blixard_api::application::CONTENT_BYTES_MAX + 1) }));
    assert_eq!((long.status, long.text().contains("content")), (422, true), "{}", long.text());
    assert_eq!(node.get("/v1/projects/shop/applications/no_name").status, 422);
    assert_eq!(node.delete(path).status, 200);
    assert!(contents(path).is_empty());
}

#[test]
fn a_rollout_begins_once_for_a_key_and_only_after_the_expected_one() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let path = |verb: &str| format!("/v1/projects/shop/applications/web:{verb}");
    let post = |verb: &str, key: &str, tag: &str, body: &serde_json::Value| {
        node.ask(
            "POST",
            &path(verb),
            &[("Idempotency-Key", key), ("If-Match", tag)],
            body.to_string().as_bytes(),
        )
    };
    let order = json!({ "goal": "apply", "application": { "name": "web", "services": [] } });
    let [first, again, other] = ["a", "a", "b"].map(|key| post("rollout", key, "0", &order));
    assert_eq!([first.status, again.status, other.status], [202, 202, 412], "{}", first.text());
    assert_eq!(first.json()["id"], again.json()["id"]);

    node.until("it ends", || node.get(&path("rollout")).json()["ended_at_ms"].is_u64());
    let tag = node.get(&path("rollout")).header("etag").unwrap();
    let seen = json!({ "id": first.json()["id"], "steps": 0 });
    let [late, first, again] = ["1", &tag, &tag].map(|tag| post("acknowledge", "c", tag, &seen));
    assert_eq!((late.status, first.status, first.revision()), (412, 200, again.revision()));
    assert_eq!(post("rollout", "d", &tag, &order).status, 202);
}
