//! Images with the same files and other settings are not confused.

use serde_json::{Value, json};

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, apply_and_its_rollback_follow_the_settings_of_an_image),
    case!(1, an_update_keeps_the_settings_of_the_image_unless_it_names_one),
    case!(1, an_update_publishes_no_port_of_another_image),
];

const APPLY: &str = "blixard apply -f shop.yaml";

/// All these images have the same files.
fn import_with(c: &Cluster, name: &str, config: &Value) {
    c.write(".blixard-image.json", json!({ "config": config }).to_string());
    c.good(format!(
        "touch file; tar -c --mtime=@0 .blixard-image.json file | blixard image import - --name {name}"
    ));
}

fn import(c: &Cluster, name: &str, mode: &str) {
    import_with(c, name, &json!({"Env": [format!("MODE={mode}")], "Cmd": ["serve"]}));
}

#[track_caller]
fn has_mode(c: &Cluster, vm: &str, mode: &str) {
    c.until_phase(vm, "running");
    assert_eq!(c.good(format!("blixard exec {vm} env MODE")), mode);
}

fn apply_and_its_rollback_follow_the_settings_of_an_image(c: &Cluster) {
    let write = |image: &str| {
        c.write(
            "shop.yaml",
            format!("{{name: shop, vms: {{web: {{image: '{image}', memory: 64M, disk: 64M}}}}}}"),
        );
    };
    for (name, mode) in [("app:1", "debug"), ("app:2", "production")] {
        import(c, name, mode);
        write(name);
        c.good(APPLY);
        has_mode(c, "web", mode);
        c.says(APPLY, "up to date");
    }
    c.good("blixard apply --rollback=shop");
    has_mode(c, "web", "debug");

    // The name gets other settings, and a further name keeps the earlier ones.
    c.good(format!("{APPLY}; blixard tag app:2 earlier"));
    import(c, "app:2", "test");
    c.good(APPLY);
    has_mode(c, "web", "test");
    c.good("blixard apply --rollback=shop");
    has_mode(c, "web", "production");

    c.good(APPLY);
    let check = json!({"Env": ["MODE=test"], "Cmd": ["serve"], "Healthcheck": {"Test": ["CMD", "check"]}});
    import_with(c, "app:2", &check);
    assert_eq!(c.vm("web")["image_differs"], true);
    c.good(APPLY);
    c.says(APPLY, "up to date");
    c.good("blixard wait --for healthy web");
    c.says("blixard apply --rollback=shop", "no longer has their earlier settings");
}

fn an_update_keeps_the_settings_of_the_image_unless_it_names_one(c: &Cluster) {
    import(c, "app:1", "debug");
    import(c, "app:2", "production");
    c.run("--name db app:2");
    c.good("blixard update --now db -e OTHER=1");
    has_mode(c, "db", "production");

    c.good("blixard tag app:2 stable");
    import(c, "app:2", "test");
    c.good("blixard update --now db -e OTHER=2");
    has_mode(c, "db", "production");
    assert_eq!(c.vm("db")["spec"]["image"], "stable");

    c.good("blixard image rm stable; blixard update db -l a=b; blixard restart db");
    has_mode(c, "db", "production");
    c.fails("blixard update --now db -e OTHER=3", "settings are gone");

    c.good("blixard update --now db --image app:2");
    has_mode(c, "db", "test");
    import(c, "app:2", "later");
    c.good("blixard update db --image app:2");
    assert_eq!(c.vm("db")["next_start"], json!(["spec.image"]));
    c.good("blixard restart db");
    has_mode(c, "db", "later");
}

fn an_update_publishes_no_port_of_another_image(c: &Cluster) {
    import_with(c, "app:1", &json!({"Cmd": ["serve"], "ExposedPorts": {"80/tcp": {}, "5005/tcp": {}}}));
    import_with(c, "app:2", &json!({"Cmd": ["serve"], "ExposedPorts": {"80/tcp": {}}}));
    c.run("--name web -P app:2");
    let ports = c.good("blixard port web");
    c.fails("blixard update web -l a=b", "blixard image rm app:1");
    c.good("blixard image rm app:1; blixard update web -l a=b");
    assert_eq!(c.good("blixard port web"), ports);
}
