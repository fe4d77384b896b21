//! Images from registries.

use std::io::{BufRead, BufReader, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::port::{Port, token};
use crate::common::registry::Registry;
use crate::common::three::{free_address, leader_of, without_agents_with};
use crate::common::{Answer, Node, VMS, id, read_chunk, read_head};
use crate::settings::{configured, reload};

const PULL: &str = "/v1/images:pull";

/// A registry, and a node that uses it.
fn with_registry() -> (Registry, TempDir, Node) {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = registry.settings(folder.path());
    let node = Node::with_arguments(&["--config", settings.to_str().unwrap()]);
    (registry, folder, node)
}

/// The last line of a successful pull.
fn pulled(answer: &Answer) -> Value {
    assert_eq!(answer.status, 200, "{}", answer.text());
    let text = answer.text();
    let last: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    assert!(last["done"].is_object(), "{text}");
    last["done"].clone()
}

/// Files that imports have not removed.
fn left(node: &Node) -> usize {
    std::fs::read_dir(node.folder.path().join("state/spool")).unwrap().count()
}

#[test]
fn a_project_gets_no_layers_that_its_registry_does_not_offer() {
    let (registry, _folder, node) = with_registry();
    let pull = |project: &str, path: &str| {
        let body = json!({"reference": format!("{}/{path}", registry.address)});
        node.post(&format!("/v1/projects/{project}/images:pull"), &body)
    };
    assert_eq!(pulled(&pull("a", "app"))["project"], "a");
    // This repository has the same manifest.
    let refused = pull("b", "busy-layer/app").text();
    assert!(!refused.contains("\"done\""), "{refused}");
    pulled(&pull("a", "busy-layer/app"));
}

#[test]
fn the_users_of_a_project_get_a_mirror_only_if_the_settings_allow_it() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let (file, mirror) = (folder.path().join("node.toml"), format!("['http://{}']", registry.address));
    let unused = Registry::start();
    let [open, closed] = ["localhost", "127.0.0.1"].map(|host| format!("{host}:{}", unused.address.port()));
    let mirrors = format!("mirrors = {{ '{open}' = {mirror}, '{closed}' = {mirror} }}");
    std::fs::write(&file, format!("[registries]\nfor-projects = ['{open}']\n{mirrors}")).unwrap();
    let (node, _agent) = crate::common::three::founder_with_agent_and(&["--config", file.to_str().unwrap()]);
    let user = token(&node, "user", &json!({"role": "user", "projects": ["a"]}));
    let pull = |host: &str| {
        let body = json!({"reference": format!("{host}/app")}).to_string();
        Port::of(&node).ask(&user, "POST", "/v1/projects/a/images:pull", &body)
    };
    assert_eq!((pull(&closed).status, registry.asked("/v2/")), (422, 0));
    assert_eq!(pulled(&pull(&open))["project"], "a");
    assert_eq!(unused.asked("/v2/"), 0);
}

#[test]
fn three_clients_of_three_nodes_share_one_download() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = registry.settings(folder.path());
    let nodes = without_agents_with(&["--config", settings.to_str().unwrap()]);
    registry.hold(true);
    let body = json!({"reference": "registry.test/app"}).to_string();
    let mut pulls: Vec<_> = nodes
        .iter()
        .map(|node| {
            let mut stream = node.open("POST", PULL, &[], body.len());
            stream.write_all(body.as_bytes()).unwrap();
            BufReader::new(stream)
        })
        .collect();
    // Each of them is told how far the download is, before the registry has sent a layer.
    for pull in &mut pulls {
        let (status, head) = read_head(pull);
        assert_eq!(status, 200, "{head}");
        let line: Value = serde_json::from_slice(&read_chunk(pull).unwrap()).unwrap();
        assert!(line["progress"]["total_bytes"].as_u64() > Some(0), "{line}");
    }
    registry.hold(false);
    for pull in &mut pulls {
        let rest: Vec<u8> = std::iter::from_fn(|| read_chunk(pull)).flatten().collect();
        let last = String::from_utf8(rest).unwrap().lines().last().unwrap().to_owned();
        let last: Value = serde_json::from_str(&last).unwrap();
        assert_eq!(last["done"]["name"], "registry.test/app", "{last}");
    }
    assert_eq!(
        (registry.asked("/manifests/"), registry.asked("/blobs/")),
        (1, 2),
        "a layer and a configuration"
    );
    for node in &nodes {
        let image = node.get("/v1/images/registry.test%2Fapp:latest?linearizable=true").json();
        assert_eq!(image["source"]["reference"], "registry.test/app:latest", "{image}");
        assert_eq!(image["config"]["stop_signal"], "SIGQUIT");
        assert_eq!(left(node), 0, "{}", node.name());
    }
    let away = &nodes[(leader_of(&nodes) + 1) % 3];
    let agent = SimAgent::start(&away.agent_socket(), Manner::Prompt).unwrap();
    agent.want_blobs();
    let placement = json!({"constraints": [{"key": "node", "op": "equal", "value": away.name()}]});
    let spec = json!({"image": "registry.test/app", "placement": placement});
    let vm = away.post(VMS, &json!({"id": id(1), "name": "a", "spec": spec}));
    assert_eq!(vm.status, 201, "{}", vm.text());
    let runs = away.get(&format!("{VMS}/a?wait=ready&timeout_ms=30000"));
    assert_eq!(runs.status, 200, "the node gets the content from the one that pulled it: {}", runs.text());
}

#[test]
fn an_image_has_all_of_its_names_and_is_downloaded_again_only_if_it_changed() {
    let (registry, _folder, node) = with_registry();
    let _agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.add_content();
    let name = format!("{}/app", registry.address);
    let image = pulled(&node.post(PULL, &json!({"reference": format!("{name}:latest")})));
    assert_eq!(image["name"], *name);
    pulled(&node.post(PULL, &json!({"reference": name})));
    assert_eq!(registry.asked("/manifests/"), 1, "the cluster has it");
    pulled(&node.post(PULL, &json!({"reference": name, "always": true})));
    let next = pulled(&node.post(PULL, &json!({"reference": format!("{name}:Next_1")})));
    assert_eq!((&next["name"], &next["digest"]), (&json!(format!("{name}:Next_1")), &image["digest"]));
    assert_eq!((registry.asked("/manifests/"), registry.asked("/blobs/")), (3, 2), "the content is the same");

    let spec = json!({"id": id(1), "name": "a", "spec": {"image": format!("{name}:latest")}});
    let vm = node.post(VMS, &spec);
    assert_eq!((vm.status, &vm.json()["spec"]["image"]), (201, &json!(name)), "{}", vm.text());
    let path = |name: &str| format!("/v1/images/{}", name.replace('/', "%2F"));
    let tagged = node.post(&format!("{}:tag", path(&name)), &json!({"name": "docker.io/library/mine"}));
    assert_eq!((tagged.status, &tagged.json()["name"]), (200, &json!("mine")), "{}", tagged.text());
    assert_eq!(
        node.delete(&path(&format!("{name}:latest"))).status,
        200,
        "the VM has the content by other names"
    );
    assert_eq!(node.get(&path(&name)).status, 404);

    let names = |answer: &Answer| -> Vec<Value> {
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()["items"].as_array().unwrap().iter().map(|image| image["name"].clone()).collect()
    };
    for dry_run in [true, false] {
        let unused = node.post("/v1/images:prune", &json!({"all": true, "dry_run": dry_run}));
        assert_eq!(names(&unused), ["img"], "the VM uses the others");
    }
    assert_eq!(names(&node.get("/v1/images")), [format!("{name}:Next_1"), "mine".into()]);
}

/// Pulls an image that must fail within seconds, with this status, cause and advice, and leave nothing.
fn assert_fails(node: &Node, pull: &Value, status: u16, cause: &str, advice: &str) {
    assert_refused(node, pull, status, cause, advice);
    assert_eq!(left(node), 0, "{pull}");
}

/// Like [`assert_fails`], but does not look at the node's files.
fn assert_refused(node: &Node, pull: &Value, status: u16, cause: &str, advice: &str) {
    let begin = Instant::now();
    let answer = node.post(PULL, pull);
    assert!(begin.elapsed() < Duration::from_secs(8), "{pull}: {:?}", begin.elapsed());
    let text = answer.text();
    let (found, error) = if answer.status == 200 {
        let last: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        (last["failed"]["status"].clone(), last["failed"]["error"].clone())
    } else {
        (json!(answer.status), answer.json())
    };
    assert_eq!(found, json!(status), "{pull}: {text}");
    assert!(error["message"].as_str().unwrap().contains(cause), "{pull}: {text}");
    assert!(error["suggestion"].as_str().unwrap_or_default().contains(advice), "{pull}: {text}");
    assert_eq!(node.get("/v1/images").json()["items"], json!([]), "{pull}");
}

#[test]
fn a_pull_that_cannot_begin_fails_quickly_with_the_reason_and_leaves_nothing() {
    let (registry, _folder, node) = with_registry();
    let (here, away) = (registry.address, free_address());
    for (reference, status, cause, advice) in [
        (format!("{here}/none"), 404, "none:latest", "check the name"),
        (format!("{here}/app:none"), 404, "app:none", "check the name"),
        (format!("{here}/private/app"), 404, "log in", "docker login"),
        (format!("{here}/busy/app"), 429, "no more requests", "try again in 30 seconds"),
        (format!("{here}/arm/app"), 422, "linux/arm64", "linux/amd64"),
        (format!("{away}/app"), 503, "refused", "is running"),
        ("Not An Image".into(), 422, "reference", ""),
    ] {
        assert_fails(&node, &json!({"reference": reference}), status, cause, advice);
    }
    let credentials = json!({"password": {"username": "ann", "password": "wrong"}});
    let pull = json!({"reference": format!("{here}/private/app"), "credentials": credentials});
    assert_fails(&node, &pull, 422, "user name or password", "docker login");
    let pull = json!({"reference": format!("{here}/app"), "platform": "windows/arm64"});
    assert_fails(&node, &pull, 422, "windows/arm64", "--platform");
    assert_eq!(registry.asked("/blobs/"), 0);
}

#[test]
fn a_silent_registry_and_a_bad_layer_fail_quickly_with_the_reason_and_leave_nothing() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = registry.settings(folder.path());
    let limits = "answer-timeout-ms = 1000\nlayer-timeout-ms = 1000\n";
    std::fs::write(&settings, std::fs::read_to_string(&settings).unwrap() + limits).unwrap();
    let node = Node::with_arguments(&["--config", settings.to_str().unwrap()]);
    for (fault, status, cause, advice) in [
        ("silent", 503, "did not answer", "answer-timeout-ms"),
        ("silent-layer", 503, "stalled", "layer-timeout-ms"),
        ("slow", 503, "stalled", "layer-timeout-ms"),
        ("busy-layer", 429, "no more requests", "try again in 30 seconds"),
        ("damaged", 503, "announced digest", "push the image"),
        ("endless", 503, "longer than announced", "push the image"),
    ] {
        let pull = json!({"reference": format!("{}/{fault}/app", registry.address)});
        assert_fails(&node, &pull, status, cause, advice);
    }
}

#[test]
fn a_disk_that_fills_up_during_a_pull_ends_it_with_the_reason_and_leaves_nothing() {
    // Ubuntu's AppArmor rules allow this only to root.
    let tried = std::process::Command::new("unshare").args(["--map-root-user", "--mount", "true"]).output();
    if !tried.unwrap().status.success() {
        return blixard_needs::missing("user namespaces");
    }
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = registry.settings(folder.path());
    // The node gets a file system of its own, with 64 MiB more than it keeps free. `$3` is its state folder.
    // A reserve of holes takes none of them.
    let mount = r#"mkdir -p "$3" && mount -t tmpfs -o size=320m,mode=700 tmpfs "$3" &&
        truncate -s 256M "$3/blixard.reserve" && exec "$@""#;
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh"];
    let node = Node::named("one", &wrapper, &["--config", settings.to_str().unwrap()]);
    let state = format!("/proc/{}/root{}/state", node.pid(), node.folder.path().display());
    let pull = json!({"reference": format!("{}/app", registry.address)});
    registry.hold(true);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_refused(&node, &pull, 507, "MiB left", "blixard image prune"));
        node.until("the download begins", || registry.asked("/blobs/") > 0);
        std::fs::write(format!("{state}/ballast"), vec![0; 65 << 20]).unwrap();
        registry.hold(false);
    });
    assert_eq!(std::fs::read_dir(format!("{state}/spool")).unwrap().count(), 0);

    // The same bytes in the cache of layers do not stop an upload.
    std::fs::rename(format!("{state}/ballast"), format!("{state}/layers/ballast")).unwrap();
    node.add_content();
}

#[test]
fn a_repeated_pull_gets_its_first_result_at_any_node_and_does_not_bring_a_removed_image_back() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = registry.settings(folder.path());
    let nodes = without_agents_with(&["--config", settings.to_str().unwrap()]);
    let follower = &nodes[(leader_of(&nodes) + 1) % 3];
    let pull = |node: &Node, key: &str, always: bool| {
        let body = json!({"reference": "registry.test/app", "always": always}).to_string();
        node.ask("POST", PULL, &[("Idempotency-Key", key)], body.as_bytes())
    };
    // Only the first of them changes the state. The second finds the name, and the third the digest.
    let pulls = [("new", false), ("known", false), ("unchanged", true)];
    let first = pulls.map(|(key, always)| pulled(&pull(follower, key, always)));
    let image = "/v1/images/registry.test%2Fapp";
    assert_eq!(follower.delete(image).status, 200);
    let asked = registry.asked("/manifests/");
    for node in &nodes {
        assert_eq!(pulls.map(|(key, always)| pulled(&pull(node, key, always))), first);
    }
    assert_eq!(registry.asked("/manifests/"), asked);
    assert_eq!(follower.get(&format!("{image}?linearizable=true")).status, 404);
    assert_eq!(pull(follower, "new", true).status, 409, "the key belongs to another request");
}

#[test]
fn a_reload_applies_the_timeouts_and_the_mirrors_of_registries() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let (node, file) = configured("");
    let settings = std::fs::read_to_string(registry.settings(folder.path())).unwrap();
    let reloaded = reload(&node, &file, &format!("{settings}answer-timeout-ms = 300\n")).json();
    assert!(reloaded["applied"].to_string().contains("registries.answer-timeout-ms"), "{reloaded}");
    let pull = |fault: &str| json!({"reference": format!("{}/{fault}/app", registry.address)});
    assert_fails(&node, &pull("silent"), 503, "within 0.3 seconds", "answer-timeout-ms");
    assert_eq!(reload(&node, &file, &format!("{settings}layer-timeout-ms = 1000\n")).status, 200);
    assert_fails(&node, &pull("silent-layer"), 503, "stalled", "layer-timeout-ms");
    pulled(&node.post(PULL, &json!({"reference": "registry.test/app"})));
}

#[test]
fn a_pull_repeats_requests_only_if_the_retry_policy_has_more_than_one_try() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = std::fs::read_to_string(registry.settings(folder.path())).unwrap();
    let (node, file) = configured(&format!("{settings}[retry]\ntries = 1"));
    let fail = |fault: &str| {
        let pull = json!({"reference": format!("{}/{fault}/app", registry.address)});
        assert_fails(&node, &pull, 503, "answered 503", "");
    };
    fail("failing");
    assert_eq!(registry.asked("/failing/"), 1);
    fail("failing-layer");
    assert_eq!(registry.asked("/blobs/"), 2, "the configuration and the layer, once each");
    assert_eq!(reload(&node, &file, &format!("{settings}[retry]\ntries = 2")).status, 200);
    fail("failing");
    assert!(registry.asked("/failing/") > 2);
}

/// Files in the cache of layers.
fn cached(node: &Node) -> usize {
    std::fs::read_dir(node.folder.path().join("state/layers")).unwrap().count()
}

#[test]
fn downloads_are_reused_after_a_failure_and_a_restart_until_the_cache_is_turned_off() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = std::fs::read_to_string(registry.settings(folder.path())).unwrap();
    let (mut node, file) = configured(&settings);
    let failing = json!({"reference": format!("{}/damaged/app", registry.address)});
    assert_fails(&node, &failing, 503, "announced digest", "");
    let downloads = |node: &Node| {
        pulled(&node.post(PULL, &json!({"reference": "registry.test/app"})));
        assert_eq!(node.delete("/v1/images/registry.test%2Fapp").status, 200);
        (registry.asked("GET /v2/app/manifests/"), registry.asked("GET /v2/app/blobs/"))
    };
    assert_eq!(downloads(&node), (1, 1), "the failed pull has left the configuration");
    node.kill();
    node.start();
    assert_eq!(downloads(&node), (1, 1));
    assert_eq!(reload(&node, &file, &format!("{settings}cache-mib = 0\n")).status, 200);
    node.until("the cache is empty", || cached(&node) == 0);
    assert_eq!((downloads(&node), cached(&node)), ((2, 3), 0));
}

#[test]
fn a_prune_at_any_node_empties_the_cache_of_the_leader() {
    let (registry, folder) = (Registry::start(), TempDir::new().unwrap());
    let settings = registry.settings(folder.path());
    let nodes = without_agents_with(&["--config", settings.to_str().unwrap()]);
    let leader = leader_of(&nodes);
    assert_eq!(nodes[leader].delete("/v1/images/img").status, 200);
    for node in [&nodes[leader], &nodes[(leader + 1) % 3]] {
        for (prune, images, stays) in [
            (json!({"all": true, "dry_run": true}), 1, true),
            (json!({"cache_only": true}), 0, false),
            (json!({}), 0, false),
            (json!({"all": true}), 1, false),
        ] {
            pulled(&node.post(PULL, &json!({"reference": "registry.test/app", "always": true})));
            let listed = node.post("/v1/images:prune", &prune).json()["items"].as_array().unwrap().len();
            assert_eq!((listed, nodes.iter().any(|node| cached(node) > 0)), (images, stays), "{prune}");
        }
    }
}

#[test]
fn a_reload_with_the_same_settings_reads_the_certificate_authorities_again() {
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap());
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(blixard_tls::provider());
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![own.cert.der().clone()], key.into()).unwrap());
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let pull = json!({"reference": format!("{}/app", listener.local_addr().unwrap())});
    std::thread::spawn(move || {
        for tcp in listener.incoming().map_while(Result::ok) {
            let mut tls =
                rustls::StreamOwned::new(rustls::ServerConnection::new(Arc::clone(&config)).unwrap(), tcp);
            if BufReader::new(&mut tls).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                tls.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").unwrap();
            }
        }
    });
    let trusted = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trusted, own.cert.pem()).unwrap();
    let settings = format!("[registries]\nca-files = [{:?}]\n", trusted.path());
    let (node, file) = configured(&settings);
    assert_fails(&node, &pull, 404, "has no image", "");
    std::fs::write(&trusted, other.cert.pem()).unwrap();
    assert_eq!(reload(&node, &file, &settings).status, 200);
    assert_fails(&node, &pull, 503, "not trusted", "ca-files");
}
