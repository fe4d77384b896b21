//! A folder of the client is shared, copied on request, or refused, and only its owner enters its VM.

use serde_json::json;

use crate::backups::add_target;
use crate::compose_data::{DB, UP, VOLUMES, WRITE, sees, write};
use crate::harness::{Case, Cluster, case};
use crate::older;

pub const ALL: &[Case] = &[
    case!(1, a_writable_folder_of_a_remote_client_is_refused_before_anything_exists),
    case!(1, local_folders_are_shared_once_and_never_copied_instead),
    case!(1, a_folder_on_a_volume_keeps_its_data_until_the_user_removes_it),
    case!(1, root_inherits_no_offer_that_only_claims_its_path),
    case!(1, an_application_of_an_older_version_gets_no_new_copy_unasked),
    case!(2, only_its_owner_enters_or_changes_a_vm_with_a_folder),
];

/// Lets the command line find the agent's socket beside that of the node, as on an installed host. Until
/// then it counts as the client of another computer.
pub fn make_local(c: &Cluster, host: u32) {
    c.good(format!("ln -s run/folders.sock {host}/folders.sock"));
}

const MACHINE: &str = "name: app\nvms: {db: {image: img, command: serve, volumes: ['./rows:/rows']}}";

fn a_writable_folder_of_a_remote_client_is_refused_before_anything_exists(c: &Cluster) {
    make_local(c, 1);
    let user = c.member("default", "user");
    user.run("--name old img serve");
    write(c, "db", "volumes: ['./rows:/rows', 'named:/named']");
    c.good("echo 'volumes: {named: }' >>compose.yaml");
    c.write("app.yaml", MACHINE);
    for words in [
        "run -d -v new:/new -v ./rows:/rows img serve",
        "create --mount type=bind,src=.,dst=/rows img",
        "run --schedule @yearly -v ./rows:/rows img",
        "update old -v ./rows:/rows",
        "compose up -d",
        "compose run db",
        "apply -f app.yaml",
    ] {
        let answer = user.shell(format!("blixard {words}"));
        let choices = [":/rows:ro", ":/rows:copy", "a volume", "--share"];
        assert!(!answer.is_good && choices.iter().all(|it| answer.all.contains(it)), "{words}");
    }
    assert_eq!(
        c.good("blixard ps -a -o name; blixard volume ls -q; blixard job ls -q; test ! -e rows"),
        "old"
    );
    c.good("mkdir rows; echo local >rows/a");
    for option in ["ro", "copy"] {
        user.run(format!("--name {option} -v ./rows:/rows:{option} img serve"));
        assert_eq!(c.vm(option)["attachments"]["copies"][0]["path"], "/rows");
    }
}

fn local_folders_are_shared_once_and_never_copied_instead(c: &Cluster) {
    make_local(c, 1);
    let many: Vec<String> = (0..20).map(|number| format!("'./many/{number}:/m{number}'")).collect();
    write(c, "db", &format!("volumes: ['./rows:/rows', './conf:/conf:ro', {}]", many.join(", ")));
    let job = "{image: img, command: work, x-schedule: '@yearly', volumes: ['./rows:/rows']}";
    c.good(format!("echo one >conf; echo \"  report: {job}\" >>compose.yaml"));
    c.write("app.yaml", MACHINE);
    c.fails("blixard diff -f compose.yaml", "shop-db-1");
    c.good(format!("test ! -e rows; {UP}; test -d rows -a -d many/19; blixard apply -f app.yaml"));
    for (vm, count) in [(c.vm(DB), 22), (c.vm("db"), 1), (c.get("jobs/shop-report"), 1)] {
        let all = &vm["attachments"];
        assert!(all["shares"].as_array().unwrap().len() == count && all["copies"].is_null(), "{vm}");
    }
    c.good("echo two >conf; touch rows/new; blixard diff -f compose.yaml; blixard diff -f app.yaml");
    c.says(UP, "up to date");
    c.says("blixard apply -f app.yaml", "up to date");
    assert_eq!(c.good("blixard volume ls -q"), "");

    c.run("--name copy -v ./rows:/rows:copy img serve");
    for option in ["rw", "ro"] {
        c.fails(format!("blixard update copy -v ./rows:/rows:{option}"), "its own copy");
    }
    c.run("--name sealed --read-only img serve");
    c.good("blixard update sealed -v ./conf:/conf:ro");
    assert_eq!(c.vm("sealed")["attachments"]["shares"][0]["path"], "/conf");
    write(c, "db", "volumes: ['./data:/data:copy', './data/inner:/inner']");
    c.fails(UP, "add :copy to all");
    c.stop("agent", 1);
    c.good("touch 1/run/folders.sock");
    c.fails("blixard create --name late -v ./conf:/conf:ro img", "cannot share");
    c.fails("blixard inspect late", "no VM");
}

fn a_folder_on_a_volume_keeps_its_data_until_the_user_removes_it(c: &Cluster) {
    // The last release has stored the same for a file without the option.
    write(c, "db", VOLUMES);
    c.good(format!("{UP}; {WRITE}"));
    write(c, "db", &VOLUMES.replace(":copy", ""));
    c.member("default", "user").says(UP, "up to date");
    make_local(c, 1);
    c.says(format!("blixard compose down; {UP}"), "blixard volume rm shop.dir.rows");
    sees(c, DB, "- rows -");
    c.good(format!("blixard compose down; blixard volume rm shop.dir.rows; {UP}"));
    assert_eq!(c.vm(DB)["attachments"]["shares"][0]["path"], "/rows");
}

fn root_inherits_no_offer_that_only_claims_its_path(c: &Cluster) {
    make_local(c, 1);
    write(c, "db", "volumes: ['./rows:/rows']");
    c.good(format!("{UP}; blixard stop {DB}"));
    let own = c.vm(DB)["attachments"]["shares"].take();
    let mut claimed = own.clone();
    (claimed[0]["share"], claimed[0]["offer"]["uid"]) = (json!("folder-of-another-user"), json!(1000));
    let (path, patch) =
        (format!("/v1/projects/default/vms/{DB}"), json!({"attachments": {"shares": claimed}}));
    assert_eq!(c.request("PATCH", &path, patch.to_string().as_bytes())["attachments"]["shares"], claimed);
    c.good(UP);
    assert_eq!(c.vm(DB)["attachments"]["shares"], own);
}

fn an_application_of_an_older_version_gets_no_new_copy_unasked(c: &Cluster) {
    older::up(c, "shop", vec![older::entry("db", DB, json!({}))]);
    let user = c.member("default", "user");
    let text = r#"forbid (principal, action == Action::"volume:list", resource);"#;
    c.request("PUT", "/v1/policies/blind", json!({ "text": text }).to_string().as_bytes());
    write(c, "db", "volumes: ['./rows:/rows']");
    user.fails(format!("mkdir rows; {UP}"), "./rows cannot be shared");
}

fn only_its_owner_enters_or_changes_a_vm_with_a_folder(c: &Cluster) {
    make_local(c, 1);
    make_local(c, 2);
    c.write("app.yaml", MACHINE);
    c.good("blixard apply -f app.yaml; blixard snapshot db own; blixard exec db sync");
    c.good("blixard run --pull never --name job --schedule @yearly -v ./rows:/rows img work");
    c.run("--name plain img serve");
    let shares = json!({"shares": c.vm("db")["attachments"]["shares"]});
    let spec = json!({"image": "img", "command": ["serve"]});
    let application =
        json!({"name": "evil", "services": [{"name": "a", "vms": [], "spec": spec, "attachments": shares}]});
    let new = json!({"id": "01KAJXG0RG0000000000000001", "name": "new", "spec": spec, "attachments": shares});
    // Root of another host has all rights in the cluster, and none in this folder.
    for (method, path, body) in [
        ("POST", "vms", new.clone()),
        ("POST", "jobs", new),
        ("PATCH", "vms/plain", json!({"attachments": shares})),
        ("PUT", "jobs/job", json!({"id": "01KAJXG0RG0000000000000002", "spec": spec})),
        ("POST", "applications/evil:rollout", json!({"goal": "apply", "application": application})),
    ] {
        let answer =
            c.on(2).request(method, &format!("/v1/projects/default/{path}"), body.to_string().as_bytes());
        assert!(answer.to_string().contains("only that user or root"), "{path}: {answer}");
    }
    for other in [c.on(2), c.member("default", "admin")] {
        for words in [
            "exec db sync",
            "attach db </dev/null",
            "cp db:/rows out",
            "file ls db:/rows",
            "update db --health-cmd check",
            "update db --clear volumes",
            "fork db child",
            "snapshot db other",
            "restore --stop db own",
        ] {
            other.fails(format!("blixard {words}"), "only that user or root");
        }
        other.good("blixard ps; blixard logs db; blixard exec plain sync; blixard restart db");
    }
    add_target(c);
    c.good("blixard backup create vm:db");
    c.on(2).fails("blixard backup restore vm:db --replace", "only that user or root");
    c.on(2).says("blixard backup restore vm:db --as copy", "lacks the folder at /rows");
    assert!(c.vm("copy")["attachments"]["shares"].is_null() && c.vm("copy")["desired"] == "stopped");
    c.on(2).fails("blixard update db -v ./rows:/other", "is on node n1");
    c.member("default", "user").good("blixard stop db; blixard delete -f app.yaml; blixard job rm job");
}
