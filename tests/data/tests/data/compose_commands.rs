//! The commands of `compose` change only the services that they name, in the order of the dependencies.

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, services_start_stop_and_go_in_the_order_of_their_dependencies),
    case!(1, up_in_the_foreground_runs_ended_work_again_and_returns_its_exit_code),
    case!(1, a_one_off_vm_has_the_volumes_of_its_service_and_is_no_replica),
    case!(1, up_creates_no_vm_if_a_later_one_would_be_refused),
    case!(1, only_a_required_dependency_keeps_a_service_from_starting),
    case!(1, an_anonymous_volume_has_its_options),
    case!(1, a_health_check_without_any_command_is_ignored),
    case!(1, delete_removes_an_application_whose_file_is_refused),
];

const SHOP: &str = "
name: shop
services:
  app:
    image: img
    command: work
    environment: {VERSION: '${VERSION:-1}'}
    volumes: ['uploads:/uploads']
    depends_on: {db: {condition: service_started, restart: true}}
  db: {image: img, command: work, volumes: ['rows:/rows'], ports: ['8080:80']}
  test: {image: img, command: 'exit ${CODE:-0}', profiles: [tools], attach: false, depends_on: [db]}
volumes: {rows: , uploads: }
";

/// The lines that a command prints on standard output, joined with commas.
fn compose(c: &Cluster, words: &str) -> String {
    c.good(format!("blixard compose {words}")).lines().collect::<Vec<_>>().join(", ")
}

fn states(c: &Cluster) -> String {
    compose(c, "ps -a --format '{{.Service}} {{.State}}'")
}

fn services_start_stop_and_go_in_the_order_of_their_dependencies(c: &Cluster) {
    c.write("compose.yaml", SHOP);
    compose(c, "create");
    assert_eq!(states(c), "app created, db created");
    assert_eq!(compose(c, "start app"), "shop-db-1, shop-app-1");
    compose(c, "exec --interactive=false db put /rows/file orders");
    assert_eq!(compose(c, "port db 80"), "0.0.0.0:8080");
    assert_eq!(compose(c, "restart db"), "shop-db-1, shop-app-1");
    assert_eq!(compose(c, "restart --no-deps db"), "shop-db-1");
    assert_eq!(compose(c, "stop"), "shop-app-1, shop-db-1");
    assert!(c.vm("shop-app-1")["ended_at_ms"].as_u64() <= c.vm("shop-db-1")["ended_at_ms"].as_u64());

    c.good("VERSION=2 blixard compose up -d --no-deps --no-recreate app");
    assert_eq!(compose(c, "exec --interactive=false --index 1 app env VERSION"), "1");
    assert_eq!(compose(c, "ps --services --status exited"), "db");
    c.says("blixard compose ls -a", "exited(1), running(1)");
    c.fails("blixard compose rm", "rm -f");
    assert_eq!(compose(c, "rm -fv"), "removed shop-db-1");
    compose(c, "up -d");
    assert_eq!(compose(c, "down -v app"), "removed shop-app-1, removed volume shop-uploads");
    c.has("shop-db-1", "/rows/file", "orders");

    compose(c, "up -d");
    assert_eq!(compose(c, "down db"), "removed shop-db-1");
    compose(c, "up -d");
    c.good("rm compose.yaml");
    assert_eq!(
        compose(c, "-p shop down -t 1"),
        "removed shop-app-1, removed shop-db-1, removed network shop"
    );
}

fn up_in_the_foreground_runs_ended_work_again_and_returns_its_exit_code(c: &Cluster) {
    c.write("compose.yaml", SHOP);
    for start in 1..=2 {
        c.says("blixard compose up test", "shop-test-1 exited with code 0");
        assert_eq!(c.vm("shop-test-1")["start"], start);
    }
    assert_eq!(states(c), "db running, test exited");
    c.says("CODE=5 blixard compose up --abort-on-container-failure test || echo result $?", "result 5");
    c.says("CODE=7 blixard compose up --exit-code-from test test || echo result $?", "result 7");
    assert_eq!(states(c), "db exited, test exited");
    c.says("blixard compose wait --down-project test || echo result $?", "result 7");
    assert_eq!(states(c), "");
}

fn a_one_off_vm_has_the_volumes_of_its_service_and_is_no_replica(c: &Cluster) {
    c.write("compose.yaml", SHOP);
    c.write(".env", "TOWN=Ulm");
    c.write("more.env", "VERSION=8\nPLACE=\"in $TOWN\"");
    let variables = "-e VERSION=9 -e TOWN --env-from-file more.env";
    assert_eq!(compose(c, &format!("run -d --name once {variables} -p 8081:80 app work -e x")), "once");
    assert_eq!(c.vm("once")["spec"]["env"]["PLACE"], "in Ulm");
    assert_eq!(states(c), "app running, db running");
    assert_eq!(c.vm("once")["spec"]["command"], serde_json::json!(["work", "-e", "x"]));
    c.says("blixard exec once put /uploads/file photo + env VERSION", "9");
    c.fails("blixard compose run -d --name once test", "exists already");
    c.fails("blixard compose run --rm db", "compose exec");
    assert_eq!(compose(c, "up -d --remove-orphans db"), "");

    c.good("blixard stop once");
    assert_eq!(compose(c, "up -d"), "created shop-app-1");
    c.has("shop-app-1", "/uploads/file", "photo");
    let before = c.get("/v1/projects/default/applications/shop");
    compose(c, "run -d --rm --no-deps --name brief test");
    c.until("! blixard inspect brief");
    assert_eq!(c.get("/v1/projects/default/applications/shop"), before);
    compose(c, "down -v");
    assert_eq!(states(c), "");
}

fn up_creates_no_vm_if_a_later_one_would_be_refused(c: &Cluster) {
    let with =
        |field: &str| c.write("compose.yaml", SHOP.replace("  app:\n", &format!("  app:\n    {field}\n")));
    with("ports: ['127.0.0.1:8080:81']");
    c.fails("blixard compose config -q", "both have the port 8080/tcp");
    with("pull_policy: sometimes");
    c.fails("blixard compose config", "pull_policy");
    with("ports: [{published: 9090, target: 80, mode: host}]");
    c.fails("blixard compose up -d --scale app=2", "replicas need a range");
    with("ports: ['9090:80']");
    c.run("--name other -p 9090:80 img serve");
    c.fails("blixard compose up -d", "9090");
    c.write("compose.yaml", "name: shop\nservices: {app: {image: img, mem_limit: 64M, ports: ['9090:80']}}");
    c.fails("blixard compose up -d --scale app=2", "9090");
    c.write("compose.yaml", SHOP.replace("    image: img", "    image: absent"));
    c.fails("blixard compose up -d --pull never", "may not pull");
    assert_eq!(states(c), "");
}

fn only_a_required_dependency_keeps_a_service_from_starting(c: &Cluster) {
    let file = "
name: shop
services:
  seed: {image: img, command: exit 3}
  app:
    image: img
    command: work
    depends_on: {seed: {condition: service_completed_successfully, required: true}}";
    c.write("compose.yaml", file);
    c.fails("blixard compose up -d", "shop-seed-1");
    assert_eq!(states(c), "seed exited");
    c.write("compose.yaml", file.replace("true", "false"));
    c.says("blixard compose up -d 2>&1", "optional dependency seed");
    assert_eq!(states(c), "app running, seed exited");
    c.says("blixard compose stop; blixard compose start 2>&1", "optional dependency seed");
    assert_eq!(states(c), "app running, seed exited");
}

fn an_anonymous_volume_has_its_options(c: &Cluster) {
    let volume = "{type: volume, target: /bare, read_only: true, volume: {nocopy: true}}";
    c.write("compose.yaml", SHOP.replace("'rows:/rows'", volume));
    compose(c, "up -d db");
    let vm = c.vm("shop-db-1");
    let mounts = vm["attachments"]["mounts"].as_array().unwrap();
    let mount = mounts.iter().find(|mount| mount["path"] == "/bare").unwrap();
    assert!(mount["read_only"] == true && mount["no_copy"] == true, "{mount}");
    assert_eq!(compose(c, "up -d db"), "");
    compose(c, "run -d --name once db");
    let options = serde_json::json!({"/bare": {"read_only": true, "no_copy": true}});
    assert_eq!(c.vm("once")["attachments"]["anonymous_options"], options);
}

fn a_health_check_without_any_command_is_ignored(c: &Cluster) {
    c.write("compose.yaml", SHOP.replace("db: {image: img,", "db: {image: img, healthcheck: {retries: 2},"));
    compose(c, "up --wait");
    assert_eq!(compose(c, "up -d"), "");
}

fn delete_removes_an_application_whose_file_is_refused(c: &Cluster) {
    c.write("compose.yaml", SHOP);
    compose(c, "up -d");
    let refused = SHOP.replace("  app:\n", "  app:\n    logging: {driver: syslog}\n");
    c.write("other.yaml", refused.replace("  app:", "  other:"));
    c.good("blixard delete -f other.yaml");
    assert!(states(c).starts_with("app ") && !states(c).contains("db"), "only services of the file go");
    c.write("same.yaml", refused);
    c.good("blixard delete -f same.yaml");
    assert_eq!(states(c), "");
}
