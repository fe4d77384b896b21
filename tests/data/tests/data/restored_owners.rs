//! A restore returns things as what they were, with their owner and their lifetime.

use serde_json::{Value, json};

use crate::backups::add_target;
use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, sandboxes_come_back_to_their_clients_with_their_ids),
    case!(1, vms_keep_their_lifetimes_and_builders_and_attempts_stay_away).long(),
    case!(1, a_restored_application_replaces_a_lost_replica).long(),
];

fn names(c: &Cluster) -> Vec<String> {
    let items = c.get("vms")["items"].as_array().unwrap().clone();
    items.iter().map(|vm| vm["name"].as_str().unwrap().to_owned()).collect()
}

fn sandboxes_come_back_to_their_clients_with_their_ids(c: &Cluster) {
    add_target(c);
    let key = c.member("default", "user").token.unwrap();
    let _gateway = c.spawn("blixard --host https://127.0.0.1:7441 sandbox serve --memory 64M --disk 64M");
    let curl = format!("curl -sS --fail-with-body -m 60 -H 'X-API-Key: {key}' http://127.0.0.1:7450");
    c.until(format!("{curl}/health"));
    let call =
        |words: &str| serde_json::from_str::<Value>(&c.good(format!("{curl}{words}"))).unwrap_or_default();
    let create =
        || call(r#"/sandboxes --json '{"templateID": "img", "timeout": 900, "metadata": {"a": "b"}}'"#);
    let [running, paused] = [create(), create()].map(|made| made["sandboxID"].as_str().unwrap().to_owned());
    c.good(format!("blixard exec sandbox-{paused} put /file work + sync"));
    call(&format!("/sandboxes/{paused}/pause --json '{{}}'"));
    let listed = || {
        let all = call("/v2/sandboxes").as_array().unwrap().clone();
        let mut found =
            Vec::from_iter(all.iter().map(|it| json!([it["state"], it["sandboxID"], it["metadata"]])));
        found.sort_by_key(Value::to_string);
        found
    };
    let (before, kill) = (listed(), |id: &str| drop(call(&format!("/sandboxes/{id} -X DELETE"))));
    assert_eq!(before, [json!(["paused", paused, {"a": "b"}]), json!(["running", running, {"a": "b"}])]);
    c.good("blixard backup create project");
    kill(&running);
    kill(&paused);
    until("they are gone", || names(c).is_empty());

    c.good("blixard backup restore project");
    assert_eq!(listed(), before);
    let expires = |id: &str| c.vm(&format!("sandbox-{id}"))["expires_at_ms"].is_u64();
    assert_eq!([expires(&running), expires(&paused)], [true, false]);
    let connection = call(&format!("/sandboxes/{paused}/connect --json '{{\"timeout\": 900}}'"));
    assert!(connection["sandboxID"] == paused.as_str() && expires(&paused), "{connection}");
    c.has(&format!("sandbox-{paused}"), "/file", "work");
    let token = connection["envdAccessToken"].as_str().unwrap();
    let headers =
        format!("-H 'E2b-Sandbox-Id: {paused}' -H 'E2b-Sandbox-Port: 49983' -H 'X-Access-Token: {token}'");
    c.good(format!("curl -fsS -m 60 {headers} http://127.0.0.1:7450/health"));

    kill(&running);
    kill(&paused);
    until("their client has ended them", || names(c).is_empty());
}

fn vms_keep_their_lifetimes_and_builders_and_attempts_stay_away(c: &Cluster) {
    add_target(c);
    c.run("--name once --rm img serve");
    c.run("--name brief --ttl 1h -v /cache img serve");
    c.run("--name builder -l blixard.builder=true -v layers:/cache:size=32M img serve");
    c.good("blixard run -d --pull never -m 64M --disk 64M --name pay --retries 1 img work");
    c.until("blixard exec pay-1 sync");
    c.good("blixard exec brief put /cache/file kept + sync; blixard backup create project");
    let before = ["once", "brief"].map(|name| json!([c.vm(name)["spec"], c.vm(name)["attachments"]]));
    c.good("blixard exec pay-1 exit 0 || :; blixard rm -f -v once brief builder");
    until("they are gone", || names(c).is_empty());

    c.fails("blixard backup restore vm:builder --skip-existing", "is a builder");
    c.good("blixard backup restore project --skip-existing --no-start");
    assert_eq!(names(c), ["brief", "once"]);
    assert_eq!(["once", "brief"].map(|name| json!([c.vm(name)["spec"], c.vm(name)["attachments"]])), before);
    assert!(c.vm("brief")["expires_at_ms"].is_null(), "its time begins with its start");
    c.good("blixard start once brief");
    c.has("brief", "/cache/file", "kept");
    assert!(c.vm("brief")["expires_at_ms"].is_u64());
    c.until_phase("once", "running");
    c.good("blixard exec once exit 0 || :");
    until("it is removed at its end", || names(c) == ["brief"]);

    c.says("blixard backup restore vm:brief --as copy", "the copy does not expire");
    assert!(c.vm("copy")["spec"]["expiry"].is_null());

    c.good("blixard update brief --ttl never; blixard stop brief; blixard backup restore vm:brief --replace");
    assert!(c.vm("brief")["spec"]["expiry"].is_null());
}

fn a_restored_application_replaces_a_lost_replica(c: &Cluster) {
    add_target(c);
    let service = "{image: img, command: serve, memory: 64M, disk: 64M, replicas: 2}";
    c.write("app.yaml", format!("name: site\nvms:\n  site: {service}"));
    c.good("blixard apply -f app.yaml; blixard backup create app:site; blixard delete -f app.yaml");
    until("it is gone", || names(c).is_empty());
    c.good("blixard backup restore app:site");
    c.until("blixard exec site-1 sync; blixard exec site-2 sync");
    c.good("blixard rm -f site-2");
    c.until("blixard exec site-2 sync");
    c.says("blixard apply -f app.yaml", "up to date");
    c.good("blixard delete -f app.yaml");
    until("its file has ended it", || names(c).is_empty());
}
