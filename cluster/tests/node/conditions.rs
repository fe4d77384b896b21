//! `If-Match` on lists, and on the changes that the table in `changes.rs` cannot send.

use std::collections::BTreeSet;

use blixard_tests::sim_agent::Manner;
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};

use crate::common::registry::Registry;
use crate::common::three::{founder, free_address, join_token, leader_of, three, without_agents_with};
use crate::common::{Answer, Node, VMS, create};
use crate::repetitions::application;

const OUTDATED: &str = "999999";
const IMAGES: &str = "/v1/images?linearizable=true";

fn tag(node: &Node, path: &str) -> String {
    node.get(path).header("etag").unwrap()
}

fn post_if(node: &Node, path: &str, tag: &str, body: &Value) -> Answer {
    node.ask("POST", path, &[("If-Match", tag)], body.to_string().as_bytes())
}

fn count(node: &Node, list: &str) -> usize {
    node.get(list).json()["items"].as_array().unwrap().len()
}

#[test]
fn of_clients_that_have_seen_the_same_list_at_different_nodes_one_adds_a_vm() {
    let nodes = three();
    let list = format!("{VMS}?linearizable=true");
    let tags: Vec<String> = nodes.iter().map(|node| tag(node, &list)).collect();
    assert!(tags.iter().all(|tag| *tag == tags[0]), "{tags:?}");
    let add = |node: &Node, number: u128| {
        post_if(node, VMS, &tags[0], &create(number, &format!("web-{number}"))).status
    };
    let mut statuses: Vec<u16> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            nodes.iter().zip(1..).map(|(node, number)| scope.spawn(move || add(node, number))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    statuses.sort_unstable();
    assert_eq!(statuses, [201, 412, 412]);
    assert_eq!(count(&nodes[0], &list), 1);
}

#[test]
fn a_list_always_exists_and_its_first_page_has_the_version_of_all_members() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    assert_eq!(node.get(IMAGES).header("cache-control").as_deref(), Some("no-store"));
    assert_eq!(["0", "*"].map(|tag| post_if(&node, VMS, tag, &create(1, "a")).status), [412, 201]);
    let earlier = tag(&node, VMS);
    node.create(2, "b");
    let now = tag(&node, VMS);
    for query in ["limit=1", "label=no=vm"] {
        assert_eq!(tag(&node, &format!("{VMS}?{query}")), now, "{query}");
    }
    assert_eq!(node.get(&format!("{VMS}?cursor=after:a")).header("etag"), None);
    let dry_run = |tag: String| post_if(&node, &format!("{VMS}?dry_run=true"), &tag, &create(3, "c")).status;
    assert_eq!([earlier, now].map(dry_run), [412, 200]);
}

#[test]
fn a_prune_removes_nothing_from_a_list_that_has_changed_and_all_from_one_that_has_not() {
    let node = Node::alone();
    node.add_content();
    let earlier = tag(&node, IMAGES);
    assert_eq!(node.post("/v1/images/img:tag", &json!({"name": "new"})).status, 200);
    for (tag, status, left) in [(earlier, 412, 2), (tag(&node, IMAGES), 200, 0)] {
        let pruned = post_if(&node, "/v1/images:prune", &tag, &json!({"all": true}));
        assert_eq!((pruned.status, count(&node, IMAGES)), (status, left), "{}", pruned.text());
    }
}

#[test]
fn a_pull_is_refused_if_the_images_change_before_it_or_while_the_leader_downloads() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = registry.settings(folder.path());
    let nodes = without_agents_with(&["--config", settings.to_str().unwrap()]);
    let node = &nodes[(leader_of(&nodes) + 1) % 3];
    let body = json!({"reference": "registry.test/app"}).to_string();
    let pull = |tag: &str| {
        node.ask("POST", "/v1/images:pull", &[("If-Match", tag), ("Idempotency-Key", "k")], body.as_bytes())
    };
    let last = |answer: Answer| serde_json::from_str::<Value>(answer.text().lines().last().unwrap()).unwrap();
    assert_eq!((pull(OUTDATED).status, registry.asked("/manifests/")), (412, 0));

    let stored = || -> BTreeSet<String> {
        let folders = nodes.iter().map(|node| node.folder.path().join("state/blobs"));
        let files = folders.flat_map(|folder| std::fs::read_dir(folder).unwrap());
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.map(|name| format!("sha256:{name}")).collect()
    };
    let earlier = tag(node, IMAGES);
    registry.hold(true);
    let overtaken = std::thread::scope(|scope| {
        let thread = scope.spawn(|| pull(&earlier));
        node.until("the pull has begun", || registry.asked("/manifests/") > 0);
        let tagged = node.post("/v1/images/img:tag", &json!({"name": "new"}));
        registry.hold(false);
        assert_eq!(tagged.status, 200, "{}", tagged.text());
        thread.join().unwrap()
    });
    // The status is in the last line if the node has reported progress before.
    assert!(overtaken.text().contains("generation_mismatch"), "{}", overtaken.text());
    assert_eq!(count(node, IMAGES), 2);
    let left = stored();

    let now = tag(node, IMAGES);
    let first = last(pull(&now));
    assert_eq!(first["done"]["name"], "registry.test/app", "{first}");
    let digest = first["done"]["digest"].as_str().unwrap();
    assert!(stored().contains(digest) && !left.contains(digest), "the refused pull left its content");
    assert_eq!(last(pull(&now))["done"]["digest"], first["done"]["digest"]);
}

#[test]
fn a_reload_depends_on_the_version_of_its_node() {
    let file = NamedTempFile::new().unwrap();
    let node = Node::with_arguments(&["--config", file.path().to_str().unwrap()]);
    std::fs::write(&file, "limits.body-bytes = 1024").unwrap();
    let reload = |tag: &str| node.ask("POST", "/v1/config:reload", &[("If-Match", tag)], b"");
    let path = format!("/v1/nodes/{}", node.name());
    let earlier = tag(&node, &format!("{path}?linearizable=true"));
    assert_eq!(node.post(&format!("{path}:cordon"), &json!({})).status, 200);
    assert_eq!(reload(&earlier).status, 412);
    assert_eq!(reload(&tag(&node, &path)).json()["applied"], json!(["limits.body-bytes"]));
}

#[test]
fn init_and_join_depend_on_the_version_of_the_cluster_of_their_node() {
    let check = |node: &Node, path: &str, body: Value| {
        assert_eq!(post_if(node, path, OUTDATED, &body).status, 412, "{path}");
        assert!(node.get("/v1/cluster").json()["cluster"].is_null(), "{path}");
        let made = post_if(node, path, &tag(node, "/v1/cluster"), &body);
        assert_eq!(made.status, 200, "{path}: {}", made.text());
        node.until("it has restarted its parts", || {
            node.logged("api.sock").iter().filter(|line| line.contains("ready")).count() > 1
        });
    };
    let (one, two) = (Node::alone(), Node::named("two", &[], &[]));
    let address = free_address().to_string();
    check(&one, "/v1/cluster:init", json!({"address": address}));
    one.until("its address is known", || one.get("/v1/nodes/one").json()["address"] == *address);
    check(&two, "/v1/node:join", json!({"token": join_token(&one), "address": free_address()}));
}

#[test]
fn a_node_is_admitted_only_to_the_expected_version_of_the_cluster() {
    let one = founder("one");
    let (bearer, applicant) = application(&one);
    for (tag, status, nodes) in [(OUTDATED.to_owned(), 412, 1), (tag(&one, "/v1/cluster"), 200, 2)] {
        let headers = [("Authorization", bearer.as_str()), ("If-Match", tag.as_str())];
        let answer = one.ask("POST", "/v1/cluster:join", &headers, applicant.to_string().as_bytes());
        assert_eq!((answer.status, count(&one, "/v1/nodes")), (status, nodes), "{}", answer.text());
    }
}
