//! What a token may do, and what happens after its end.

use serde_json::json;

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, all_rights_for_ever_must_be_asked_for),
    case!(1, a_token_is_replaced_only_on_request),
    case!(1, a_restore_takes_the_revocations_from_the_log_or_suspends_all_tokens),
    case!(1, a_forced_new_cluster_revives_no_token),
    case!(1, a_replica_is_replaced_with_the_rights_that_a_revoked_token_had),
];

const RESTORE: &str = "blixard-node --state $PWD/1/node --restore";

fn all_rights_for_ever_must_be_asked_for(c: &Cluster) {
    for (options, lacking) in [
        ("", "--role or --project"),
        ("--ttl never", "--role or --project"),
        ("--role admin", "needs --ttl"),
        ("--role operator", "needs --ttl"),
    ] {
        c.fails(format!("blixard token create {options} wide"), lacking);
    }
    assert!(c.list("token ls").is_empty());
    c.good(
        "blixard token create --role admin --ttl never a; blixard token create --role admin --ttl 1h b
        blixard token create --project shop c; blixard token create --role viewer d",
    );
    let expires: Vec<_> = c.list("token ls").iter().map(|token| token["expires_at_ms"].is_u64()).collect();
    assert_eq!(expires, [false, true, false, false]);
}

fn a_token_is_replaced_only_on_request(c: &Cluster) {
    let holder = c.member("shop", "user");
    c.fails("blixard token create --role viewer shop-user", "--replace");
    holder.good("blixard ps");
    c.good("blixard token create --replace --role viewer shop-user");
    holder.fails("blixard ps", "token");
}

fn a_restore_takes_the_revocations_from_the_log_or_suspends_all_tokens(c: &Cluster) {
    let restore = |script: &str| {
        c.kill("node", 1);
        c.good(script);
        c.start("node", 1);
        c.until_serves(1);
    };
    let [kept, early, late, lost] = ["kept", "early", "late", "lost"].map(|it| c.member(it, "user"));
    c.good("blixard cluster token create; blixard cluster backup create");
    let before = c.good("date -u +%Y-%m-%dT%H:%M:%S.%3NZ; sleep 0.01");
    c.good("blixard token rm early-user; blixard cluster backup create; cp -a 1/node/state-backups saved");
    c.good("blixard token rm late-user; blixard cluster token rm $(blixard -q cluster token ls)");
    let from_saved =
        format!("rm -r 1/node/state-backups; cp -a saved 1/node/state-backups; {RESTORE} --at {before}");
    restore(&from_saved);
    kept.until("blixard ps");
    for holder in [&early, &late] {
        holder.fails("blixard ps", "token");
    }
    assert!(c.list("cluster token ls").is_empty());

    c.good("blixard token rm lost-user");
    restore(&format!("rm -r 1/node/raft; {from_saved}"));
    assert_eq!(c.good("blixard -q token ls"), "kept-user\nlate-user\nlost-user");
    c.says("blixard cluster restore status", "blixard token resume kept-user");
    c.until("blixard cluster restore finish");
    for holder in [&kept, &early, &late, &lost] {
        holder.fails("blixard ps", "token");
    }
    c.good("blixard token resume kept-user");
    kept.good("blixard ps");
    lost.fails("blixard ps", "token");
    c.says("blixard token ls", "suspended");
}

fn a_forced_new_cluster_revives_no_token(c: &Cluster) {
    let [kept, revoked] = ["kept", "revoked"].map(|project| c.member(project, "user"));
    c.good("blixard cluster token create");
    c.back_up();
    c.good("blixard token rm revoked-user; blixard cluster backup create");
    c.restore_backup(|| ());
    kept.fails("blixard ps", "token");
    c.fails("blixard token resume kept-user revoked-user", "no token \"revoked-user\"");
    kept.good("blixard ps");
    revoked.fails("blixard ps", "token");
    assert!(c.list("cluster token ls").is_empty());
}

fn a_replica_is_replaced_with_the_rights_that_a_revoked_token_had(c: &Cluster) {
    let web = "{image: img, command: serve, replicas: 2, memory: 64M, disk: 64M}";
    c.write("app.yaml", format!("name: app\nvms: {{web: {web}}}"));
    let projects = ["shop", "limited"];
    projects.iter().for_each(|project| drop(c.member(project, "user").good("blixard apply -f app.yaml")));
    let forbid = r#"forbid (principal == Token::"limited-user", action == Action::"vm:create", resource);"#;
    let policy = json!({ "text": forbid }).to_string();
    assert!(c.request("PUT", "/v1/projects/limited/policies/own", policy.as_bytes())["error"].is_null());
    // Another token with its name gives the application nothing, and takes nothing away.
    c.good("blixard token rm limited-user; blixard token create --replace --role viewer shop-user");
    let [shop, limited] = projects.map(|project| c.in_project(project));
    shop.good("blixard rm -f web-2");
    limited.good("blixard rm -f web-2");

    shop.until("blixard wait --for ready web-2");
    let error = || limited.get("applications/app:rollout")["repair_error"].to_string();
    until("the policy refuses the replacement", || error().contains("vm:create"));
    assert_eq!(limited.good("blixard -o name ps -a"), "web-1");
}
