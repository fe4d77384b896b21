//! Services follow their VMs, and ports pass between the services and the VMs of an application.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, a_service_follows_its_vms_and_refuses_wrong_settings),
    case!(1, replicas_keep_their_port_through_scaling_updates_and_a_rollback),
];

fn states(c: &Cluster, service: &str) -> String {
    let backends = c.get(format!("services/{service}"))["backends"].as_array().unwrap().clone();
    backends.iter().map(|it| it["state"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

fn a_service_follows_its_vms_and_refuses_wrong_settings(c: &Cluster) {
    c.says("blixard service create web --selector app=web --drain 45s", "No VM");
    c.run("--name a -l app=web img serve");
    c.run("--name b -l app=web -p 9090:80 --health-cmd true img sick");
    until("one serves", || states(c, "web") == "serving unhealthy");
    c.says("blixard service update web -p 8080:80; blixard service ls", "8080->80/tcp");
    c.fails("blixard rename a web", "there is a service");
    c.fails("blixard update -p 8080:80 a", "the service \"web\"");
    for (words, reason) in [
        ("a", "a VM has the name"),
        ("x -p 9090:80", "the VM \"b\""),
        ("x --network back", "no network"),
        ("x --drain 1h", "45 s"),
        ("x --selector app=db", "two values"),
    ] {
        c.fails(format!("blixard service create --selector app=web {words}"), reason);
    }

    let _stop = c.spawn("blixard stop a");
    until("it leaves", || states(c, "web") == "leaving unhealthy");
    c.good("sleep 1; blixard exec a sync");
    let begin = Instant::now();
    c.good("blixard stop -t 0 a");
    assert!(begin.elapsed() < Duration::from_secs(30));

    c.write("no.cedar", r#"forbid (principal, action == Action::"vm:update", resource);"#);
    c.good("blixard policy put no.cedar");
    let operator = c.member("default", "operator");
    operator.good("blixard service create inner --selector app=web");
    operator.fails("blixard service update inner -p 7070:80", "vm:update");
    operator.fails("blixard service update inner --alias A", "vm:update");
    operator.fails("blixard service create ssh --selector a=b -p 22:22", "SSH");
    c.good("blixard service update web --clear ports; blixard update -p 8080:80 a; blixard service rm web");
    c.says("blixard audit", "port 8080:80");
    c.says("blixard events --filter type=service", "removed");
}

/// The services and VMs that have ports.
fn owners(c: &Cluster) -> String {
    let all = [c.list("service ls"), c.list("ps -a")].concat();
    let owner = |it: &Value| {
        let port = it.pointer("/spec/ports/0/host").or(it.pointer("/attachments/ports/0/host"))?;
        Some(format!("{}:{port}", it["name"].as_str()?))
    };
    all.iter().filter_map(owner).collect::<Vec<_>>().join(" ")
}

fn replicas_keep_their_port_through_scaling_updates_and_a_rollback(c: &Cluster) {
    let write = |web: &str, api: &str| {
        let common = "image: img, command: serve, mem_limit: 64M, healthcheck: {test: [CMD, ok]}";
        c.write(
            "compose.yaml",
            format!("name: shop\nservices:\n  web: {{{common}, {web}}}\n  api: {{{common}, {api}}}"),
        );
    };
    write("scale: 3, ports: ['8080:80']", "scale: 2");
    c.good("blixard compose up -d --scale web=1");
    assert_eq!((owners(c).as_str(), c.list("service ls").len()), ("shop-web-1:8080", 0));
    c.good("blixard scale web=2; blixard scale web=1");
    assert_eq!(owners(c), "shop-web:8080");
    c.says("blixard compose port web 80", ":8080");
    c.good("blixard compose up -d --scale web=1");
    assert_eq!((owners(c).as_str(), c.vm("shop-web-1")["start"].as_u64()), ("shop-web-1:8080", Some(1)));

    let quick = "scale: 2, x-blixard: {service: {drain: 10ms}}";
    let with = |port: u16| format!("{quick}, ports: ['{port}:80']");
    write(&with(8080), &with(9090));
    c.good("blixard compose up -d --wait; blixard diff -f compose.yaml");
    let addresses = c.get("services/shop-web")["addresses"].clone();
    write(&format!("{}, environment: [A=b]", with(9090)), &with(8080));
    let mut update = c.spawn("blixard compose up -d");
    until("the update ends", || {
        assert!(states(c, "shop-web").contains("serving"));
        update.0.try_wait().unwrap().is_some()
    });
    assert_eq!(owners(c), "shop-api:8080 shop-web:9090");
    c.good("blixard apply --rollback=shop");
    assert_eq!(owners(c), "shop-api:9090 shop-web:8080");
    assert_eq!(c.get("services/shop-web")["addresses"], addresses);
    c.good("blixard compose down api");
    assert_eq!(owners(c), "shop-web:8080");
    c.says("blixard compose down", "removed network");
}
