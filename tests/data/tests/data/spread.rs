//! Applications on several hosts keep their data, and published ports keep their scope.

use serde_json::{Value, json};

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(3, an_application_spreads_unless_it_shares_files),
    case!(3, vms_of_a_lost_node_do_not_wait_for_linked_ones).long(),
    case!(1, ports_keep_their_scope),
];

const USUAL: &str = "image: img, command: '${RUN:-serve}', mem_limit: 128m";
const UP: &str = "blixard compose up -d";

fn write(c: &Cluster, services: &[(&str, &str)]) {
    let lines = Vec::from_iter(services.iter().map(|(name, more)| format!("  {name}: {{{USUAL}, {more}}}")));
    c.write("compose.yaml", format!("name: s\nvolumes: {{a: , b: }}\nservices:\n{}", lines.join("\n")));
}

fn an_application_spreads_unless_it_shares_files(c: &Cluster) {
    c.without_mesh();
    let user = c.member("test", "user");
    write(c, &[("old", "scale: 2")]);
    user.good(UP);
    assert_eq!(user.host_of("s-old-1"), user.host_of("s-old-2"));
    // Two nodes form a mesh, but the application is on the third.
    let home = user.host_of("s-old-1");
    c.good(format!(
        "for n in 1 2 3; do [ $n = {home} ] || nsenter --net=$n/net ip addr del 10.47.0.1/32 dev lo; done"
    ));
    c.until("[ $(blixard -o name cluster mesh | wc -l) = 2 ]");
    write(c, &[("old", "scale: 3")]);
    user.good(UP);
    assert_eq!(user.host_of("s-old-3"), home);
    let away = format!("x-blixard: {{constraints: ['node!=n{home}']}}");
    write(c, &[("old", "scale: 3"), ("away", &away)]);
    c.in_project("test").says(UP, "other nodes do not reach s-old-1");
    c.with_mesh(3);
    user.says(UP, "up to date");

    write(
        c,
        &[
            ("web", "scale: 3"),
            ("a", "volumes: ['a:/a:ro']"),
            ("b", "volumes: ['b:/b:ro']"),
            ("both", "volumes: ['a:/a:ro', 'b:/b:ro'], depends_on: [a, b]"),
            ("db", "volumes: [/rows], scale: 2"),
            ("local", "ports: ['127.0.0.1::80'], scale: 2, depends_on: [a]"),
        ],
    );
    user.good(format!("{UP} --remove-orphans; blixard exec s-db-2 put /rows/file orders"));
    let names = ["s-web-1", "s-web-2", "s-web-3", "s-db-1", "s-db-2", "s-a-1", "s-b-1"];
    let hosts = names.map(|vm| user.host_of(vm));
    assert!((1..=3).all(|host| hosts[..3].contains(&host)), "{hosts:?}");
    assert!(hosts[3] != hosts[4] && hosts[5] == hosts[6], "{hosts:?}");
    user.says(UP, "up to date");
    user.good("blixard compose run -d --no-deps --name once both");
    assert_eq!(user.host_of("once"), hosts[5]);
    assert_eq!(["s-local-1", "s-local-2"].map(|vm| user.host_of(vm)), [hosts[5]; 2]);

    user.good(format!("RUN=other {UP} db"));
    user.has("s-db-2", "/rows/file", "orders");
    let web = names[hosts.iter().position(|host| *host == hosts[4]).unwrap()];
    c.good(format!("blixard node drain n{}", hosts[4]));
    until("the replicas have moved", || has_left(c, web, hosts[4]) && has_left(c, "s-db-2", hosts[4]));
    user.until("blixard exec s-db-2 get /rows/file | grep orders");
}

fn has_left(c: &Cluster, vm: &str, host: u32) -> bool {
    let vm = c.in_project("test").vm(vm);
    vm["phase"] == "running" && vm["node"] != format!("n{host}")
}

fn vms_of_a_lost_node_do_not_wait_for_linked_ones(c: &Cluster) {
    c.without_mesh();
    let user = c.member("test", "user");
    c.good("blixard node cordon n1 n2");
    let (db, bound) = (("db", "volumes: ['a:/a']"), ("bound", "depends_on: [db], x-on_node_loss: restart"));
    write(c, &[db, bound]);
    user.good(UP);
    c.with_mesh(3);
    write(c, &[db, bound, ("free", "depends_on: [db], x-on_node_loss: restart")]);
    user.good(UP);
    c.good("blixard node uncordon n1 n2");
    c.power_off(&[3]);
    c.declare_down(3);
    until("both have moved", || has_left(c, "s-free-1", 3) && has_left(c, "s-bound-1", 3));
    assert_eq!(user.host_of("s-db-1"), 3);
}

fn scopes(object: &Value) -> String {
    let ports = object["attachments"]["ports"].as_array().unwrap().iter();
    Vec::from_iter(ports.map(|port| port["scope"].as_str().unwrap_or("-"))).join(" ")
}

fn ports_keep_their_scope(c: &Cluster) {
    let of = |vm: &str| scopes(&c.vm(vm));
    let web = |ports: &str, more: &str| write(c, &[("web", &format!("ports: [{ports}], {more}"))]);
    let (old, probe) = (
        "{published: 9080, target: 80, mode: ingress}, '81', {target: 82, mode: host}",
        "x-blixard: {health: {http: 80/up}}",
    );
    let job = |command: &str, port: &str| {
        let job = format!("image: img, command: {command}, schedule: '@yearly', ports: [{port}]");
        c.write("job.yaml", format!("name: j\nvms: {{yearly: {{{job}}}}}"));
        c.good("blixard apply -f job.yaml");
        scopes(&c.get("jobs/yearly"))
    };
    c.run("--name one -p 9090:90 --publish-scope host img serve");
    web("{published: 9080, target: 80, mode: host}, {target: 81, mode: host}, {target: 82, mode: host}", "");
    c.good(UP);
    job("serve", "{published: 9070, target: 70, mode: host}");

    web(old, "");
    c.says(UP, "up to date");
    assert_eq!(job("other", "'9070:70'"), "-");
    c.good("blixard update one -p 9090:90 -p 9091:90 -p 127.0.0.1:9093:90; blixard restart one");
    assert_eq!(of("one"), "host cluster host");
    c.says("blixard port one 2>&1", "Only on the node of the VM: 9090->90/tcp.");
    for scope in ["host", "cluster"] {
        c.good(format!("blixard update one --publish-scope {scope}"));
        assert_eq!(of("one"), format!("{scope} {scope} {scope}"));
    }

    web(&format!("{old}, '83'"), probe);
    c.good(format!("{UP} --force-recreate --wait"));
    assert_eq!(of("s-web-1"), "host host host cluster");
    web("{published: 9080, target: 80, mode: cluster}", probe);
    c.fails(format!("RUN=sick {UP}"), "earlier configuration again");
    assert_eq!(of("s-web-1"), "host host host cluster");
    c.good(UP);
    assert_eq!(of("s-web-1"), "cluster");
    web("{target: 84, mode: host}", "");
    c.good(UP);
    web("'84'", "scale: 2");
    c.good(UP);
    assert_eq!(of("s-web-2"), "host");
    for (ports, more, reason) in [
        ("{target: 80, mode: all}", "", "use host"),
        ("", "x-blixard: {health: {htpp: 80}}", "\"http\""),
        ("", "x-blixard: {health: {http: 80, tcp: 80}}", "only one"),
        ("", "x-blixard: {health: {http: 'http://localhost/'}}", "8080/health"),
    ] {
        web(ports, more);
        c.fails(UP, reason);
    }

    c.back_up();
    c.good("blixard update one --now -p 9090:90 -p 9092:90 --kernel default --health-http /up");
    c.restore_backup(|| ());
    until("the VM is adopted", || of("one") == "cluster cluster");
    assert_eq!(c.vm("one")["spec"]["health"]["http"], json!({"port": 80, "path": "/up"}));
}
