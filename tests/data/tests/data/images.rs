//! Images can belong to a project.

use crate::harness::{Case, Cluster, case};
use crate::stand_in::VERSION_MARK;

pub const ALL: &[Case] = &[
    case!(1, a_project_cannot_use_the_image_of_another),
    case!(1, a_project_hides_a_common_image_and_cannot_change_it),
    case!(1, a_build_for_one_project_is_not_deployed_in_another),
    case!(1, the_images_of_a_project_stay_within_its_quota),
    case!(1, a_forbid_that_names_an_action_of_the_cluster_also_holds_in_projects),
];

fn a_project_cannot_use_the_image_of_another(c: &Cluster) {
    let (name, shop, tester) =
        ("registry.example/hidden:1", c.member("shop", "admin"), c.member("test", "admin"));
    shop.image(name, "secret");
    shop.run(format!("--name web {name} serve"));
    let digest = shop.vm("web")["image_digest"].as_str().unwrap().to_owned();
    for image in [name, &digest, &format!("'~shop/{name}'")] {
        for words in ["run -d --pull never", "image save -o saved.tar", "image rm", "image inspect"] {
            tester.fails(format!("blixard {words} {image}"), "no image");
        }
        tester.fails(format!("blixard image tag {image} mine"), "no image");
        c.fails(format!("blixard kernel import --from-image {image}"), "no image");
    }
    for words in ["image ls", "events --since 1h --until 0s", "audit"] {
        shop.until(format!("blixard {words} | grep hidden"));
        assert!(!tester.good(format!("blixard {words}")).contains("hidden"), "{words}");
    }
    // The same content in another project neither needs nor names the VM.
    tester.image(name, "secret");
    assert_eq!(tester.good("blixard image prune -af"), name);
    shop.fails(format!("blixard image rm {name}"), "web");
    c.restart("node", 1);
    shop.good(format!("blixard tag {name} next; blixard rmi {name}; blixard save next -o saved.tar"));
}

fn a_project_hides_a_common_image_and_cannot_change_it(c: &Cluster) {
    let shop = c.member("shop", "user");
    shop.fails("blixard image rm img", "image:delete");
    assert_eq!(shop.good("blixard image prune -af"), "");
    shop.image("img", "own");
    c.in_project("shop").image("img --common", "common");
    for (user, version) in [(&shop, "own"), (&c.in_project("test"), "common")] {
        user.run("--name web img:latest serve");
        user.has("web", "/version", version);
    }
    c.good("tar -c version | blixard image import - --name built");
    c.image("built", "imported");
    c.run("--name web built serve");
    c.has("web", "/version", "imported");
    assert!(c.list("image ls").iter().any(|image| image["project"] == "default"), "it stays without a name");
}

fn a_build_for_one_project_is_not_deployed_in_another(c: &Cluster) {
    c.write("compose.yaml", "{name: shop, services: {web: {build: ., command: serve}}}");
    c.write("docker", "#!/bin/sh\n[ $1 != save ] || tar -c version");
    let (prod, compose) = (c.member("prod", "user"), "chmod +x docker; PATH=$PWD:$PATH blixard compose");
    c.write("version", format!("{VERSION_MARK}released\n"));
    c.in_project("prod").good(format!("{compose} up -d"));
    c.write("version", format!("{VERSION_MARK}untested\n"));
    c.in_project("staging").good(format!("{compose} build"));
    prod.good(format!("{compose} up -d"));
    prod.has("shop-web-1", "/version", "released");
    prod.good(format!("{compose} up -d --build"));
    prod.has("shop-web-1", "/version", "untested");
    prod.good("blixard apply --rollback=shop");
    prod.has("shop-web-1", "/version", "released");
}

fn the_images_of_a_project_stay_within_its_quota(c: &Cluster) {
    let shop = c.member("shop", "user");
    let import = |name: &str| {
        format!("head -c 2M /dev/urandom >file; tar -c file | blixard image import - --name {name}")
    };
    c.good("blixard quota set -p shop --images 3M");
    assert_eq!(c.request("PUT", "/v1/projects/shop/quota", br#"{"vms": 5}"#)["images_limit_mib"], 3);
    shop.good(import("one"));
    shop.good(import("one"));
    shop.fails(import("two"), "may have 3 MiB of images");
    shop.fails("yes | head -c 40M >text; tar -cz text | blixard image import - --name two", "does not fit");
    shop.good("truncate -s 40M zeros; tar -cz zeros | blixard image import - --name holes");
    shop.says("blixard tag one same; blixard quota show", "3/3 MiB");
    shop.fails("blixard quota set --images 1G", "quota:set");
    c.fails("blixard quota set -p shop --images 1M", "already has 3");
    c.good("blixard quota rm -p shop");
    shop.good(import("two"));
    shop.fails(import(&format!("sha256:{:064}", 1)), "digest of another image");
    c.good("blixard quota set -p shop --disk 5M");
    shop.fails(import("three"), "may have 5 MiB of images");
}

fn a_forbid_that_names_an_action_of_the_cluster_also_holds_in_projects(c: &Cluster) {
    let (shop, tester) = (c.member("shop", "user"), c.member("test", "user"));
    let text = r#"forbid (principal, action in Action::"administer", resource);
        forbid (principal == Token::"shop-user", action, resource is Cluster)
        when { action in [Action::"image:import", Action::"kept-volume:list"] };"#;
    c.request("PUT", "/v1/policies/strict", serde_json::json!({ "text": text }).to_string().as_bytes());
    tester.image("own", "own");
    tester.good("blixard volume ls --kept");
    shop.fails("tar -c version | blixard image import - --name own", "forbids project-image:import");
    shop.fails("blixard volume ls --kept", "forbids kept-");
}
