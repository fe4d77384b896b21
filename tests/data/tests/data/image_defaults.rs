//! Without options, no image reaches another project, is lost, or is deployed although it is stale.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::{fs, thread};

use serde_json::json;

use crate::harness::{Case, Cluster, case};
use crate::stand_in::VERSION_MARK;

pub const ALL: &[Case] = &[
    case!(1, an_import_belongs_to_its_project_unless_it_is_declared_common),
    case!(1, an_image_that_is_pulled_with_credentials_belongs_to_its_project),
    case!(1, a_prune_leaves_the_images_with_a_name),
    case!(1, compose_starts_no_stale_image_if_a_pull_fails),
];

/// `ann:secret` in base64.
const LOGIN: &str = "YW5uOnNlY3JldA==";

/// Serves the files of [`push`] as `localhost:5000/open`, and with [`LOGIN`] as `localhost:5000/closed`.
pub fn start_registry() {
    let listener = TcpListener::bind("127.0.0.1:5000").unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let is_refused = path.contains("/closed/") && !head.iter().any(|line| line.ends_with(LOGIN));
            let (status, body) = match fs::read(format!("registry/{}", path.rsplit('/').next().unwrap())) {
                _ if is_refused => ("401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"test\"", vec![]),
                Ok(body) => ("200 OK", body),
                Err(_) => ("404 Not Found", vec![]),
            };
            let head =
                format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
            stream.write_all(&[head.as_bytes(), &body].concat()).ok();
        }
    });
}

pub fn push(c: &Cluster, version: &str) {
    let store = |kind: &str| {
        let digest = format!("sha256:{}", c.good("sha256sum part | cut -c-64"));
        let size = fs::copy("part", format!("registry/{digest}")).unwrap();
        json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": size})
    };
    c.write("version", format!("{VERSION_MARK}{version}\n"));
    c.good("mkdir -p registry; tar -cf part version");
    let layer = store("layer.v1.tar");
    let config = json!({
        "architecture": "amd64", "os": "linux", "config": {"Cmd": ["serve"]},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    });
    c.write("part", config.to_string());
    let manifest = json!({
        "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": store("config.v1+json"), "layers": [layer],
    });
    c.write("registry/latest", manifest.to_string());
}

fn an_import_belongs_to_its_project_unless_it_is_declared_common(c: &Cluster) {
    let other = c.member("other", "user");
    for project in ["default", "shop"] {
        let admin = c.in_project(project);
        admin.image("billing", "confidential");
        admin.good("tar -c version | blixard load --name loaded");
        for name in ["billing", "loaded"] {
            other.fails(format!("blixard run -d --pull never {name} serve"), "no image");
        }
        admin.fails("blixard kernel import --from-image billing", "--common");
        admin.fails("tar -c version | blixard image import - --name boot --with-kernel", "--common");
    }
    assert_eq!(c.good("blixard image ls --common -q"), "img");
    other.fails("tar -c version | blixard image import - --name mine --common", "image:import");

    let shop = c.in_project("shop");
    shop.image("tool --common", "shared");
    shop.says("tar -c version | blixard image import - --name tool", "Other projects continue to use");
    assert_eq!(other.get("images/tool")["project"], json!(null));
    shop.good("blixard image rm --common tool; blixard image inspect tool");
    other.fails("blixard image inspect tool", "no image");
}

fn an_image_that_is_pulled_with_credentials_belongs_to_its_project(c: &Cluster) {
    push(c, "confidential");
    start_registry();
    let login = format!("DOCKER_AUTH_CONFIG='{}'", json!({"auths": {"localhost:5000": {"auth": LOGIN}}}));
    let (other, closed) = (c.member("other", "user"), "localhost:5000/closed");
    c.fails(format!("blixard pull {closed}"), "localhost:5000");
    c.good(format!("{login} blixard pull {closed}"));
    c.in_project("shop").good(format!("{login} blixard create -m 64M --disk 64M {closed}"));
    other.fails(format!("blixard run -d --pull never {closed}"), "no image");
    c.good(format!("{login} blixard pull --common {closed}"));
    other.run(format!("--name copy {closed}"));
    other.has("copy", "/version", "confidential");

    // A common image would take this name from the only copy of an import.
    let open = "localhost:5000/open";
    c.in_project("default").image(open, "own");
    c.in_project("shop").good(format!("blixard pull {open}"));
    c.run(format!("--name own {open} serve"));
    c.has("own", "/version", "own");
    c.good(format!("blixard tag {open} own; blixard rm -f --wait own; blixard image rm {open}"));
    c.good(format!("blixard pull {open}"));
    other.good(format!("blixard image inspect {open}"));
}

fn a_prune_leaves_the_images_with_a_name(c: &Cluster) {
    let user = c.in_project("default");
    user.image("release:1.0", "replaced");
    c.good("blixard create --name web -m 64M --disk 64M release:1.0 serve");
    let replaced = c.vm("web")["image_digest"].clone();
    user.image("release:1.0", "only copy");
    c.good("blixard rm --wait web");
    assert_eq!(c.good("blixard image prune -f"), replaced);
    assert_eq!(c.request("POST", "/v1/images:prune", b"{}")["items"], json!([]));
    assert_eq!(c.good("blixard image ls -q"), "img\nrelease:1.0");
    assert_eq!(c.good("blixard image prune -f --all"), "img\nrelease:1.0");
}

fn compose_starts_no_stale_image_if_a_pull_fails(c: &Cluster) {
    let write = |policy: &str| {
        let web = format!("image: 'localhost:5000/open', pull_policy: {policy}, mem_limit: 128M");
        c.write("compose.yaml", format!("{{name: shop, services: {{web: {{{web}}}}}}}"));
    };
    push(c, "old");
    start_registry();
    c.good("blixard pull localhost:5000/open; rm registry/latest");
    write("always");
    c.fails("blixard compose up -d", "localhost:5000");
    assert_eq!(c.good("blixard ps -aq"), "");
    write("missing");
    c.good("blixard compose up -d");
    c.has("shop-web-1", "/version", "old");
    push(c, "new");
    write("always");
    c.good("blixard compose up -d");
    c.has("shop-web-1", "/version", "new");
}
