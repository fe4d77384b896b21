//! A command covers what its name says, and its exit code says whether that happened.

use serde_json::json;

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(2, a_snapshot_has_the_volumes_of_its_vm_from_one_instant),
    case!(1, a_restore_takes_all_volumes_back_or_changes_nothing),
    case!(1, an_update_changes_one_mount_and_one_port),
    case!(1, words_after_the_image_reach_the_program),
    case!(1, a_start_succeeds_only_if_the_program_has_started),
    case!(1, a_start_says_what_it_waits_for),
    case!(1, failures_name_the_exit_code_of_the_program),
];

const RUN: &str = "blixard run -d --pull never -m 64M --disk 64M";
const FILES: &str = "/schema /data/rows /log/rows";

fn put(c: &Cluster, word: &str) {
    c.good(format!("blixard exec db put /schema {word} + put /data/rows {word} + put /log/rows {word}"));
}

fn a_snapshot_has_the_volumes_of_its_vm_from_one_instant(c: &Cluster) {
    c.run("--name db --constraint node=n2 -v data:/data:size=16M -v log:/log:size=16M img serve");
    put(c, "old");
    c.good("blixard snapshot db before");
    let disk = c.get("volumes/db@before");
    for volume in ["data", "log"] {
        let part = c.get(format!("volumes/{volume}@{}", disk["id"].as_str().unwrap()));
        assert_eq!(part["created_at_ms"], disk["created_at_ms"]);
    }
    c.until("blixard audit | grep db@before");
    put(c, "new");
    c.good("blixard restore --stop db before");
    c.has("db", FILES, "old\nold\nold");
    c.good("blixard volume clone db@before files; blixard volume rm files");

    // The console and other clients of the API get the same.
    let body =
        json!({"id": "01KAJXG0RG0000000000000001", "name": "api", "snapshot": true, "copy_of": {"vm": "db"}});
    for _repeated in 0..2 {
        let taken = c.request("POST", "/v1/projects/default/volumes", body.to_string().as_bytes());
        assert_eq!(taken["labels"]["blixard.parts"], "data log", "{taken}");
    }
    c.get("volumes/db@api?wait=exists");
    c.good("blixard stop db");
    let answer = c.request("POST", "/v1/projects/default/volumes/db@api:restore", br#"{"vm":"db"}"#);
    assert!(answer.to_string().contains("would leave out the data on data, log"), "{answer}");
    c.request("DELETE", "/v1/projects/default/volumes/db@api", b"");
    c.good("blixard snapshot rm db@before");
    assert_eq!(c.good("blixard snapshot ls -q"), "");
}

fn a_restore_takes_all_volumes_back_or_changes_nothing(c: &Cluster) {
    c.run("--name db -v data:/data:size=16M -v log:/log:size=16M img serve");
    put(c, "old");
    // There is room for the first part only.
    c.good("blixard quota set --disk 120M");
    c.fails("blixard snapshot db whole", "quota");
    assert_eq!(c.good("blixard snapshot ls -q"), "");
    c.good("blixard quota set --disk 10G; blixard snapshot db whole; blixard snapshot --disk-only db disk");
    put(c, "new");
    c.fails("blixard restore --stop db disk", "nothing was changed: db has its data on data, log");
    c.good("blixard stop db");
    c.run("--name reader -v log:/log:ro img serve");
    c.fails("blixard restore db whole", "nothing was changed: the VM \"reader\"");
    c.good("blixard rm -f reader; blixard start db");
    c.has("db", FILES, "new\nnew\nnew");
    c.good("blixard restore --stop --disk-only db disk");
    c.has("db", FILES, "old\nnew\nnew");
}

fn an_update_changes_one_mount_and_one_port(c: &Cluster) {
    c.run("--name db -v data:/data -p 8080:80 img serve");
    c.good("blixard exec db put /data/file orders; blixard stop db");
    c.good("blixard update db -v logs:/logs -p 8443:443; blixard start db");
    c.has("db", "/data/file", "orders");
    c.says("blixard port db 80", ":8080");
    c.says("blixard port db 443", ":8443");
    c.good("blixard stop db; blixard update db --clear volumes -v logs:/logs; blixard start db");
    c.has("db", "/data/file", "-");
}

fn words_after_the_image_reach_the_program(c: &Cluster) {
    c.run("--name db --entrypoint serve img -p 6380");
    c.good("blixard create --pull never -m 64M --name later --entrypoint serve img -p 6380");
    for vm in [c.vm("db"), c.vm("later")] {
        assert_eq!(vm["spec"]["command"], json!(["-p", "6380"]));
        assert!(vm["attachments"]["ports"].is_null(), "{vm}");
    }
}

fn a_start_succeeds_only_if_the_program_has_started(c: &Cluster) {
    let code = |command: String| c.good(format!("{command} >/dev/null || echo $?"));
    for (program, wanted) in [("missing", "127"), ("unexecutable", "126"), ("exit 3", "")] {
        assert_eq!(code(format!("{RUN} --name once img {program}")), wanted);
        for verb in ["start", "restart"] {
            assert_eq!(code(format!("blixard {verb} once")), wanted, "{verb} with {program}");
        }
        c.good("blixard rm -f once");
    }
    c.good(format!("{RUN} --rm img exit 0; {RUN} --wait none img missing"));
    c.good(format!("{RUN} --name web img serve"));
    assert_eq!(c.vm("web")["phase"], "running");
}

fn a_start_says_what_it_waits_for(c: &Cluster) {
    c.good("blixard create --pull never -m 64M --name web img serve");
    c.stop("agent", 1);
    c.fails("blixard start --timeout 7s web", "web waits for the node n1");
}

fn failures_name_the_exit_code_of_the_program(c: &Cluster) {
    let up = |command: &str| {
        let web = json!({"image": "img", "command": command, "mem_limit": "128M"});
        c.write("compose.yaml", json!({"name": "shop", "services": {"web": web}}).to_string());
        "blixard compose up -d"
    };
    c.good(up("serve"));
    c.fails(up("exit 42"), "exit code 42");
    c.run("--name brief img exit 43");
    c.fails("blixard wait --for ready brief", "exit code 43");
}
