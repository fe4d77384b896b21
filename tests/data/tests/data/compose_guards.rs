//! No command lets a compose service start without its data, unless the user asks for that.

use serde_json::{Value, json};

use crate::compose_data::{DB, UP, VOLUMES, WRITE, create_older, sees, write};
use crate::harness::{Case, Cluster, case, until};
use crate::older;

pub const ALL: &[Case] = &[
    case!(1, a_name_that_the_release_did_not_read_starts_no_second_application),
    case!(1, older_data_moves_although_its_missing_folder_has_appeared),
    case!(1, a_renamed_folder_vm_or_application_does_not_begin_empty),
    case!(1, older_data_comes_back_after_an_interrupted_down),
    case!(1, a_user_who_cannot_read_images_replaces_no_vm),
    case!(1, an_old_snapshot_does_not_come_back_after_a_later_down),
    case!(1, a_user_who_cannot_list_volumes_still_applies_a_file_with_folders),
    case!(1, a_moved_folder_is_recognised_and_a_copy_is_not),
    case!(1, two_projects_do_not_split_one_folder_unasked),
    case!(1, older_data_outlasts_a_renamed_service_and_a_full_quota),
    case!(1, an_image_with_only_new_settings_replaces_the_vm_once),
    case!(1, a_failed_change_of_only_the_settings_of_an_image_is_reported_and_can_be_corrected),
];

fn an_image_with_only_new_settings_replaces_the_vm_once(c: &Cluster) {
    let import = |value: &str, command: &str| {
        import_with(c, &json!({"Env": [format!("MODE={value}")]}));
        c.good(command);
        let vm = c.vm(DB);
        (vm["image_digest"].clone(), vm["id"].clone())
    };
    write(c, "db", VOLUMES);
    let first = import("one", UP);
    c.good(WRITE);
    assert_eq!(import("one", UP), first);
    let second = import("two", UP);
    assert!(second.0 == first.0 && second.1 != first.1, "{first:?} and {second:?}");
    assert_eq!(import("two", UP), second);
    sees(c, DB, "- rows cache");

    write(c, "db", &format!("{VOLUMES}, labels: {{a: b}}"));
    c.good(UP);
    let before = c.vm(DB)["id"].clone();
    import("three", "blixard apply --rollback -f compose.yaml");
    assert!(c.vm(DB)["id"] == before && c.vm(DB)["image_differs"] == true, "a rollback does not go forward");
}

fn a_failed_change_of_only_the_settings_of_an_image_is_reported_and_can_be_corrected(c: &Cluster) {
    c.write(
        "compose.yaml",
        "name: shop\nservices:\n  db: {image: img, mem_limit: 128m, healthcheck: {test: check}}",
    );
    import_with(c, &json!({"Cmd": ["serve"]}));
    c.good(UP);
    import_with(c, &json!({"Cmd": ["sick"]}));
    c.fails(UP, "with the present settings of its image");
    import_with(c, &json!({"Cmd": ["serve"]}));
    c.good(UP);
    c.until_phase(DB, "running");
    c.says(UP, "up to date");
}

/// All these images have the same files.
fn import_with(c: &Cluster, config: &Value) {
    c.write(".blixard-image.json", json!({ "config": config }).to_string());
    c.good("touch file; tar -c --mtime=@0 .blixard-image.json file | blixard image import - --name img");
}

fn a_name_that_the_release_did_not_read_starts_no_second_application(c: &Cluster) {
    write(c, "db", VOLUMES);
    c.good(format!("{UP}; {WRITE}; echo 'name: other' >more.yaml; mkdir sub"));
    for change in [
        "cd sub; echo COMPOSE_PROJECT_NAME=other >.env",
        "echo COMPOSE_FILE=compose.yaml:more.yaml >.env",
        "rm .env; blixard compose down; (echo ---; cat more.yaml) >>compose.yaml",
    ] {
        c.fails(format!("{change}; {UP}"), "use -p shop");
    }
    c.good(format!("blixard compose -p shop up -d; blixard compose -p other up -d; {UP}"));
    sees(c, DB, "- rows -");
}

fn older_data_moves_although_its_missing_folder_has_appeared(c: &Cluster) {
    write(c, "db", VOLUMES);
    older::up(c, "shop", vec![older::entry("db", DB, json!({"data_on_disk": "folder"}))]);
    c.good(format!("{WRITE}; mkdir rows; touch rows/.gitkeep"));
    c.good(UP);
    sees(c, DB, "- rows cache");
    c.fails("blixard rm -f shop-db-1; blixard apply --rollback=shop", "older than the volume shop.dir.rows");
}

fn a_renamed_folder_vm_or_application_does_not_begin_empty(c: &Cluster) {
    let follow = |up: &str, first: &str, volumes: &str| {
        let clone = format!("{first}blixard volume clone {volumes}");
        c.fails(up, &clone);
        c.good(format!("blixard stop $(blixard ps -q); {clone}; {up} --remove-orphans"));
    };
    write(c, "db", VOLUMES);
    c.good(format!("mkdir rows; {UP}; {WRITE}; mv rows tables"));
    let volumes = VOLUMES.replace("./rows", "./tables");
    write(c, "db", &volumes);
    follow(UP, "", "shop.dir.rows shop.dir.tables");
    write(c, "db", &format!("{volumes}, container_name: db"));
    follow(UP, "", "shop-db-1.anonymous db.anonymous");
    c.good("blixard compose -p store up -d --take-over");
    follow(
        "blixard compose -p store up -d",
        "blixard volume rm store.dir.tables; ",
        "shop.dir.tables store.dir.tables",
    );
    sees(c, "db", "- rows cache");
}

fn older_data_comes_back_after_an_interrupted_down(c: &Cluster) {
    write(c, "db", VOLUMES);
    create_older(c, "db", 1);
    c.good(WRITE);
    c.stop("agent", 1);
    let client = c.spawn("blixard compose down");
    until("the removal has begun", || c.vm(DB)["desired"] == "stopped");
    drop(client);
    c.fails(UP, "still being removed");
    c.start("agent", 1);
    c.good(format!("blixard rollout status shop; {UP}"));
    sees(c, DB, "- rows cache");
}

fn a_user_who_cannot_read_images_replaces_no_vm(c: &Cluster) {
    write(c, "db", VOLUMES);
    let user = c.member("default", "user");
    c.good(format!("{UP}; {WRITE}"));
    let text = r#"forbid (principal == Token::"default-user", action == Action::"image:read", resource);"#;
    c.request("PUT", "/v1/policies/blind", json!({ "text": text }).to_string().as_bytes());
    user.good(format!("RUN=other {UP}"));
    sees(c, DB, "root rows cache");
}

fn an_old_snapshot_does_not_come_back_after_a_later_down(c: &Cluster) {
    write(c, "db", VOLUMES);
    c.good(format!("{UP}; {WRITE}; blixard snapshot {DB} removed-1; blixard compose down; {UP}"));
    sees(c, DB, "- rows -");
}

fn a_user_who_cannot_list_volumes_still_applies_a_file_with_folders(c: &Cluster) {
    write(c, "db", VOLUMES);
    create_older(c, "db", 1);
    c.good(WRITE);
    let user = c.member("default", "user");
    let text = r#"forbid (principal == Token::"default-user", action == Action::"volume:list", resource);"#;
    c.request("PUT", "/v1/policies/blind", json!({ "text": text }).to_string().as_bytes());
    user.says(UP, "ask for the right volume:list");
    sees(c, DB, "root rows cache");
    c.good(UP);
    user.good(format!("RUN=other {UP}"));
    sees(c, DB, "- rows cache");

    for (name, actions) in [("no-list", "list"), ("no-create", "create"), ("no-right", "list read create")] {
        let rules: String = actions.split(' ').map(|action| text.replace("list", action)).collect();
        c.request("PUT", "/v1/policies/blind", json!({ "text": rules }).to_string().as_bytes());
        let put = WRITE.replace("shop", name);
        user.good(format!("export COMPOSE_PROJECT_NAME={name}; {UP}; {put}; blixard compose down; {UP}"));
        c.has(&format!("{name}-db-1"), "/rows/a", "rows");
    }
}

/// Runs the commands that the refusal of `up` in `folder` prints after `choice`, and then `up` again.
#[track_caller]
fn choose(c: &Cluster, folder: &str, choice: &str) {
    let answer = c.shell(format!("cd {folder}; {UP}"));
    assert!(!answer.is_good && answer.all.contains("nothing was changed"));
    let line = answer.all.split_once(choice).unwrap().1.lines().next().unwrap();
    c.good(format!("cd {folder}; {}; {UP}", line.split("; to ").next().unwrap()));
}

fn a_moved_folder_is_recognised_and_a_copy_is_not(c: &Cluster) {
    const KEEP: &str = "to use that data: ";
    write(c, "db", "volumes: ['./rows:/rows:copy']");
    c.good(format!("mkdir shop; sed 1d compose.yaml >shop/compose.yaml; cd shop; {UP}; {WRITE}"));
    c.good(format!("cp -a shop copy; cd copy; {UP}"));
    c.says("cd shop; blixard compose -p test up -d", "That is on the volume shop.dir.rows");
    c.good(format!("mkdir ci; cp -a shop ci; cd ci/shop; blixard compose down; {UP}"));
    sees(c, DB, "- rows -");

    c.good("mv shop store; mkdir store/rows");
    choose(c, "store", KEEP);
    sees(c, "store-db-1", "- rows -");
    c.good("blixard exec store-db-1 put /rows/a newer; mv store shop");
    choose(c, "shop", KEEP);
    sees(c, DB, "- newer -");
    c.good("blixard exec shop-db-1 put /rows/a newest");
    c.good(r"cd shop; blixard compose down; mv rows tables; sed -i 's,\./rows,./tables,' compose.yaml");
    choose(c, "shop", KEEP);
    sees(c, DB, "- newest -");
}

fn two_projects_do_not_split_one_folder_unasked(c: &Cluster) {
    write(c, "db", "volumes: ['${ROWS:-../media/rows}:/rows:copy']");
    c.good("mkdir -p shop blog media/rows; cp compose.yaml shop; sed 1d compose.yaml >blog/compose.yaml");
    c.good(format!("cd shop; {UP}; {WRITE}"));
    for folder in ["media", "media/rows", "media/rows/new"] {
        c.fails(format!("export ROWS=$PWD/{folder}; cd blog; {UP}"), "belongs to the application shop");
    }
    assert_eq!(c.good("blixard ps -aq").lines().count(), 1);
    c.good("cd shop; blixard compose -p test up -d");
    choose(c, "blog", "to go on without it: ");
    sees(c, "blog-db-1", "- - -");
    c.says(format!("cd shop; {UP}"), "up to date");
}

fn older_data_outlasts_a_renamed_service_and_a_full_quota(c: &Cluster) {
    write(c, "db", VOLUMES);
    create_older(c, "db", 1);
    c.good(format!("{WRITE}; blixard quota set --disk {}M", c.vm(DB)["spec"]["disk_mib"]));
    c.fails("blixard compose down", "nothing was removed");
    write(c, "store", VOLUMES);
    c.fails(format!("blixard quota set --disk 100G; {UP} --remove-orphans"), "on the disk of shop-db-1");
    sees(c, DB, "root rows cache");
    c.fails(format!("blixard compose down --remove-orphans; {UP}"), "on the disk of shop-db-1");
    for name in ["db", "store"] {
        write(c, name, VOLUMES);
        c.good(format!("{UP} --remove-orphans"));
    }
    sees(c, "shop-store-1", "- rows -");
}
