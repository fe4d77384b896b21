//! VMs and applications keep their networks and addresses.

use serde_json::json;

use crate::harness::{Case, Cluster, case};
use crate::older;

pub const ALL: &[Case] = &[
    case!(1, a_vm_keeps_its_addresses_through_changes_and_a_restore),
    case!(1, applications_share_networks_by_the_names_of_docker),
    case!(1, services_that_shared_a_network_get_their_own),
    case!(1, isolation_follows_the_file_and_the_option_without_a_restart),
];

/// The networks of a VM, each with its IPv4 address.
fn nics(c: &Cluster, vm: &str) -> String {
    let nics = c.vm(vm)["nics"].as_array().unwrap().clone();
    let all: Vec<_> = nics.iter().map(|nic| format!("{}={}", nic["network"], nic["addresses"][0])).collect();
    all.join(" ").replace('"', "")
}

fn a_vm_keeps_its_addresses_through_changes_and_a_restore(c: &Cluster) {
    c.good("blixard network create --subnet 172.28.0.0/24 --ip-range 172.28.0.64/26 a");
    c.run("--name My_Db --net a img serve");
    c.back_up();
    c.good("blixard network create -d bridge --internal --subnet 172.29.0.0/24 --gateway 172.29.0.254 b");
    c.fails("blixard network connect b My_Db", "blixard stop");
    c.good("blixard stop My_Db; blixard network connect --ip 172.29.0.5 b My_Db; blixard start My_Db");
    c.restore_backup(|| ());
    c.until("blixard network inspect b | grep 'internal.*true'");
    assert_eq!(nics(c, "My_Db"), "a=172.28.0.64 b=172.29.0.5");
    c.fails("blixard network rm b", "My_Db");
    let run = "blixard run -d --pull never";
    c.fails(format!("{run} --net a --net name=b,ip=172.29.0.5 img serve"), "belongs to");
    c.fails(format!("{run} --net a --net a img serve"), "twice");
    c.fails(format!("{run} -p '[::1]:8080:80' img serve"), "127.0.0.1");
    c.run("--name both -p '[::1]:8080:80' -p 127.0.0.1:8080:80 img serve");
    assert_eq!(c.good("blixard port both 80").trim(), "127.0.0.1:8080");
    c.fails(format!("{run} --name {} img serve", c.vm("My_Db")["id"]), "form of an id");
    c.good(
        "blixard stop My_Db; blixard network disconnect a My_Db; blixard network rm a; blixard start My_Db",
    );
    assert_eq!(nics(c, "My_Db"), "b=172.29.0.5");

    c.run("--name store --net bridge -e MODE=live -p 5432 img serve");
    c.run("--name client --link store:db img serve");
    let env = &c.vm("client")["spec"]["env"];
    assert_eq!(env["DB_PORT_5432_TCP_ADDR"], c.vm("store")["addresses"][0]);
    assert_eq!(env["DB_ENV_MODE"], "live");
}

const SHOP: &str = "name: my_shop
services:
  db: {image: img, command: serve, container_name: shop_db, networks: [back]}
  web:
    image: img
    command: serve
    depends_on: [db]
    networks: {back: {ipv4_address: 172.29.0.2}, proxy: }
networks:
  back: {internal: true, ipam: {config: [{subnet: 172.29.0.0/24}]}}
  proxy: {name: edge_net, ipam: {config: [{subnet: 172.28.0.0/24}]}}
";
const BLOG: &str = "name: blog
services:
  web: {image: img, command: serve, networks: {edge: , my_shop_back: {gw_priority: 1}}}
networks: {edge: {name: edge_net}, my_shop_back: {external: true}}
";

fn applications_share_networks_by_the_names_of_docker(c: &Cluster) {
    let (shop, blog) = ("blixard compose -f shop.yaml", "blixard compose -f blog.yaml");
    for (right, wrong, reason) in [
        ("172.29.0.2}", "172.30.0.2}", "no host of"),
        ("172.28.0.0/24", "172.29.0.0/16", "overlap"),
        ("internal: true", "driver: macvlan", "publish ports"),
        ("edge_net", "edge/net", "networks.proxy"),
        ("container_name: shop_db", "hostname: a b", "hostname"),
        ("container_name: shop_db", "ports: ['[::1]:80:80']", "127.0.0.1"),
    ] {
        c.write("shop.yaml", SHOP.replace(right, wrong));
        c.fails(format!("{shop} config"), reason);
    }
    c.write("shop.yaml", SHOP);
    c.write("blog.yaml", BLOG);
    c.fails(format!("{blog} up -d"), "my_shop_back");
    c.good(format!("{shop} up -d; {blog} up -d; blixard logs shop_db"));
    assert_eq!(nics(c, "shop_db"), "my-shop-back=172.29.0.128");
    assert_eq!(nics(c, "my_shop-web-1"), "edge_net=172.28.0.2 my-shop-back=172.29.0.2");
    assert_eq!(nics(c, "blog-web-1"), "my-shop-back=172.29.0.129 edge_net=172.28.0.3");
    for compose in [shop, blog] {
        c.says(format!("{compose} up -d"), "up to date");
    }
    assert_eq!(c.get("networks/my-shop-back")["internal"], true);
    c.write("shop.yaml", SHOP.replace("internal: true, ", ""));
    c.says(format!("{shop} up -d"), "changed network my-shop-back");
    assert!(c.get("networks/my-shop-back")["internal"].is_null());
    c.good(format!("{blog} down; blixard network inspect edge_net; {shop} down"));
    assert_eq!(c.list("network ls").len(), 1);
}

fn services_that_shared_a_network_get_their_own(c: &Cluster) {
    c.write("compose.yaml", SHOP.replace("{ipv4_address: 172.29.0.2}", ""));
    let spec = json!({"memory_mib": 512, "health": null});
    let db = older::entry("db", "shop-db", json!({ "spec": spec }));
    let web = json!({"spec": spec, "after": [{"service": "db", "until": "ready"}]});
    older::up(c, "my-shop", vec![db, older::entry("web", "my-shop-web-1", web)]);
    c.good("blixard compose run -d --no-deps --name once -p 8081:80 web");
    let once = c.vm("once");
    assert!(once["spec"]["network"] == "my-shop" && once["attachments"]["aliases"][0].is_null(), "{once}");
    c.says("blixard port once; blixard rm -f once", "8081");
    for (service, vm) in [("db", "shop-db"), ("web", "my-shop-web-1")] {
        c.says(format!("blixard compose up -d --no-deps {service}"), "common network");
        assert_eq!(c.vm(vm)["spec"]["network"], "my-shop");
    }
    c.good("blixard compose up -d");
    assert_eq!(nics(c, "shop-db"), "my-shop-back=172.29.0.2");
    assert_eq!(nics(c, "my-shop-web-1"), "edge_net=172.28.0.2 my-shop-back=172.29.0.3");
    c.good("blixard compose down; ! blixard network inspect my-shop");
}

fn isolation_follows_the_file_and_the_option_without_a_restart(c: &Cluster) {
    let up = |fields: &str| {
        crate::compose_data::write(c, "db", fields);
        c.good("blixard compose up -d");
    };
    up("x-blixard: {isolated: true}");
    let first = c.vm("shop-db-1");
    let check = |is_isolated: bool| {
        let vm = c.vm("shop-db-1");
        assert_eq!(vm["attachments"]["isolated"] == true, is_isolated);
        assert_eq!((&vm["id"], &vm["start"]), (&first["id"], &first["start"]));
    };
    check(true);
    up("");
    check(false);
    for (option, is_isolated) in [("--isolated", true), ("-l a=b", true), ("--isolated=false", false)] {
        c.good(format!("blixard update {option} shop-db-1"));
        check(is_isolated);
    }
}
