//! The secrets of a compose file are secrets of the project, and no files on a disk.

use serde_json::json;

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[case!(1, a_secret_is_not_copied_and_follows_changes_and_rollbacks)];

const UP: &str = "blixard compose up -d";
const DB: &str = "shop-db-1";

fn a_secret_is_not_copied_and_follows_changes_and_rollbacks(c: &Cluster) {
    c.write(
        "compose.yaml",
        "name: shop
services: {db: {image: img, command: serve, mem_limit: 64M, secrets: [key]}}
secrets: {key: {file: ./key}}",
    );
    let (stored, used) = (|| c.list("secret ls").len(), || c.vm(DB)["secrets"][0]["name"].take());
    c.fails(format!("mkdir key; {UP}"), "is a folder");
    c.fails(format!("rmdir key; head -c 65537 /dev/zero >key; {UP}"), "more than 65536 bytes");
    assert_eq!(stored(), 0);

    c.good(format!("echo first-Zq7x >key; chmod 640 key; {UP}; blixard compose -p other up -d"));
    let first = c.vm(DB);
    assert!(first["attachments"]["copies"].is_null(), "{first}");
    assert_eq!([&first["secrets"][0]["file"], &first["secrets"][0]["mode"]], [&json!("key"), &json!(0o640)]);
    c.good("! grep -rqaF --exclude=blixard.reserve first-Zq7x 1/node");
    let digest = |vm: &str| c.vm(vm)["secrets"][0]["name"].to_string().rsplit('.').next().map(str::to_owned);
    assert_ne!(digest(DB), digest("other-db-1"), "a digest without a key would be the same");
    c.good(format!("blixard compose -p other down; blixard secret rotate-key; {UP}"));
    assert_eq!((c.vm(DB)["id"].take(), stored()), (first["id"].clone(), 1));
    c.member("default", "viewer").says("blixard diff -f compose.yaml 2>&1", "not compared");

    c.fails("echo second >key; blixard diff -f compose.yaml", "db");
    assert_eq!(stored(), 1);
    c.good(UP);
    assert_ne!(c.vm(DB)["id"], first["id"]);
    c.good("blixard apply --rollback=shop");
    assert_eq!(used(), first["secrets"][0]["name"]);
    c.good("for value in 1 2 3 4 5 6; do echo $value >key; blixard compose create; done");
    assert_eq!(stored(), c.get("applications/shop")["revisions"].as_array().unwrap().len());

    c.good("echo own | blixard secret set shop.key; blixard compose down");
    assert_eq!(c.good("blixard -q secret ls"), "shop.key");
}
