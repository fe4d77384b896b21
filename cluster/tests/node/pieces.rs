//! Images that travel in pieces between real nodes, and the zones of voters.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use serde_json::json;

use crate::common::three::{founder, free_address, join_token, three_vote};
use crate::common::{Node, tar};
use crate::doctor::finding;

fn join(first: &Node, name: &str, zone: &str) -> Node {
    let (address, label) = (free_address().to_string(), format!("zone={zone}"));
    Node::named(name, &[], &["--address", &address, "--label", &label, "--join", &join_token(first)])
}

fn file(node: &Node, folder: &str, digest: &str) -> PathBuf {
    node.folder.path().join("state").join(folder).join(digest.trim_start_matches("sha256:"))
}

/// Lets the node fetch the image `large` for the `nth` time, unless it does so by itself. Returns the senders
/// and their numbers of pieces, such as `one:2,two:4`.
fn fetch(node: &Node, nth: usize) -> String {
    let lines = || node.logged("content fetched");
    node.until("it has the image", || node.get("/v1/images:save?name=large").status == 200);
    node.until("it is logged", || lines().len() == nth);
    let line = lines().pop().unwrap();
    line.split("pieces=").nth(1).unwrap().split(' ').next().unwrap().trim_matches('"').to_owned()
}

#[test]
fn a_copy_continues_after_a_restart_stays_in_its_zone_and_avoids_a_damaged_holder() {
    let one = founder("a");
    let (mut two, mut three) = (join(&one, "two", "b"), join(&one, "three", "b"));
    one.until("all vote", || three_vote(&one));
    let warning = finding(&one, "zones of voters").unwrap();
    assert_eq!(warning["state"], "warning");
    assert!(warning["found"].as_str().unwrap().starts_with("zone b has 2 of 3 voters"), "{warning}");

    let data: Vec<u8> = (0..=250).cycle().take((5 << 20) + 5000).collect();
    let image = one.ask("POST", "/v1/images?name=large", &[], &tar(&[("data", &data)])).json();
    let digest = image["digest"].as_str().unwrap();
    let whole = std::fs::read(file(&one, "blobs", digest)).unwrap();
    assert_eq!(whole.len().div_ceil(1 << 20), 6);
    for node in [&two, &three] {
        fetch(node, 1);
    }

    // What a crash leaves: two pieces, and the beginning of a third.
    three.kill();
    std::fs::remove_file(file(&three, "blobs", digest)).unwrap();
    std::fs::write(file(&three, "partial", digest), &whole[..5 << 19]).unwrap();
    three.start();
    assert_eq!(fetch(&three, 2), "two:4");
    assert!(std::fs::read(file(&three, "blobs", digest)).unwrap() == whole);

    // After its restart, the damaged holder computes a list that fits its damage.
    two.kill();
    let damaged = std::fs::File::options().write(true).open(file(&two, "blobs", digest)).unwrap();
    damaged.write_all_at(b"damage", 3 << 20).unwrap();
    two.start();
    std::fs::remove_file(file(&three, "blobs", digest)).unwrap();
    assert!(fetch(&three, 3).starts_with("one:"));
    assert!(std::fs::read(file(&three, "blobs", digest)).unwrap() == whole);

    // The remains of a copy go with the image.
    let remains = file(&three, "partial", digest);
    assert!(!remains.exists());
    std::fs::write(&remains, b"half").unwrap();
    assert_eq!(three.delete("/v1/images/large").status, 200);
    three.until("the remains are gone", || !remains.exists());
}

#[test]
fn doctor_says_nothing_about_one_zone_and_accepts_three() {
    let one = founder("a");
    let others = [join(&one, "two", "a"), join(&one, "three", "a")];
    one.until("all vote", || three_vote(&one));
    assert_eq!(finding(&one, "zones of voters"), None);
    for node in &others {
        let labels = json!({"labels": {"zone": node.name()}}).to_string();
        let set = one.ask("PUT", &format!("/v1/nodes/{}/policy", node.name()), &[], labels.as_bytes());
        assert_eq!(set.status, 200, "{}", set.text());
    }
    let found = finding(&one, "zones of voters").unwrap();
    assert_eq!((&found["state"], &found["found"]), (&json!("ok"), &json!("3 voters in 3 zones")));
}
