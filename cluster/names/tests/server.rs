//! The program on loopback sockets. VMs have addresses of this machine, so that the test can ask as a VM. The
//! node is away all the time.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a failed test panics and shows what was logged"
)]

#[path = "server/outbound.rs"]
mod outbound;
mod support;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use domain::base::iana::Rcode;
use domain::base::{Message, Rtype};
use domain::rdata::Ptr;
use serde_json::json;
use support::{Program, Upstream, addresses, ask, query, rcode, respond, size};

const WEB: &str = "127.0.0.2";
const BLOG: &str = "127.0.0.3";

fn program(upstreams: &[&Upstream]) -> Program {
    let vm = |id: u32, project: &str, name: &str, addresses: &[&str]| {
        json!({"id": format!("{id:026}"), "project": project, "name": name, "aliases": ["all"],
            "network": "default", "addresses": addresses, "serves": true})
    };
    Program::start(
        &json!([
            vm(1, "shop", "web", &[WEB]),
            vm(2, "shop", "db", &["10.77.0.2", "fd00::2"]),
            vm(3, "blog", "web", &[BLOG]),
        ]),
        upstreams,
    )
}

#[test]
fn vms_find_each_other_by_each_form_of_their_names() {
    let program = program(&[]);
    let a = |from, name| addresses(&ask(from, program.udp(), &query(name, Rtype::A, None)).unwrap());
    for name in ["db", "db.internal", "DB.shop", "db.shop.internal"] {
        assert_eq!(a(WEB, name), ["10.77.0.2"], "{name}");
    }
    assert_eq!(a(BLOG, "db.shop"), ["10.77.0.2"]);
    assert_eq!((a(WEB, "web"), a(BLOG, "web")), (vec![WEB.to_owned()], vec![BLOG.to_owned()]));
    let six = ask(WEB, program.udp(), &query("db.internal", Rtype::AAAA, None)).unwrap();
    assert_eq!(addresses(&six), ["fd00::2"]);
    // Several VMs have this alias, and their order varies between responses.
    let orders: BTreeSet<Vec<String>> = (0..64).map(|_| a(WEB, "all")).collect();
    assert_eq!(orders.len(), 2, "{orders:?}");
}

#[test]
fn a_vm_cannot_take_over_an_internet_domain_for_other_projects() {
    let upstream = Upstream::start(|query, _| Some(respond(query, 1)));
    let program = program(&[&upstream]);
    let a = |from, name| addresses(&ask(from, program.udp(), &query(name, Rtype::A, None)).unwrap());
    assert_eq!(a(BLOG, "db.shop"), ["192.0.2.0"]);
    assert_eq!(
        (a(BLOG, "db.shop.internal"), a(WEB, "db.shop")),
        (vec!["10.77.0.2".into()], vec!["10.77.0.2".into()])
    );
}

#[test]
fn a_name_of_another_project_resolves_during_an_outage_if_the_internet_did_not_have_it() {
    let manner = Arc::new(Mutex::new(None));
    let upstream = Upstream::start({
        let manner = Arc::clone(&manner);
        move |query, _| manner.lock().unwrap().map(|rcode| support::error(query, rcode))
    });
    let program = program(&[&upstream]);
    let finds = |name, outside: Option<Rcode>| {
        *manner.lock().unwrap() = outside;
        !addresses(&ask(BLOG, program.udp(), &query(name, Rtype::A, None)).unwrap()).is_empty()
    };
    assert!(finds("db.shop", Some(Rcode::NXDOMAIN)));
    for outage in [Some(Rcode::REFUSED), Some(Rcode::SERVFAIL), None] {
        let begun = Instant::now();
        assert!(finds("DB.shop", outage) && finds("web.shop.internal", outage), "{outage:?}");
        assert!(begun.elapsed() < Duration::from_secs(4));
        assert!(!finds("web.shop", outage), "the internet may have this name");
    }
    // The internet gets the name.
    assert!(!finds("db.shop", Some(Rcode::NOERROR)) && !finds("db.shop", Some(Rcode::SERVFAIL)));
}

#[test]
fn a_missing_address_differs_from_a_missing_name_and_neither_is_cached() {
    let program = program(&[]);
    for (name, kind, expected) in [
        ("web.internal", Rtype::AAAA, Rcode::NOERROR),
        ("db.internal", Rtype::MX, Rcode::NOERROR),
        ("none.shop.internal", Rtype::A, Rcode::NXDOMAIN),
    ] {
        let response = ask(WEB, program.udp(), &query(name, kind, Some(1232))).unwrap();
        let message = Message::from_octets(response.as_slice()).unwrap();
        assert_eq!((message.header().rcode(), message.header().aa()), (expected, true), "{name}");
        let soa = message.authority().unwrap().next().unwrap().unwrap();
        assert_eq!((soa.rtype(), soa.ttl().as_secs()), (Rtype::SOA, 0));
        assert!(message.opt().is_some());
    }
    let response = ask(WEB, program.udp(), &query("2.0.77.10.in-addr.arpa", Rtype::PTR, None)).unwrap();
    let message = Message::from_octets(response.as_slice()).unwrap();
    let pointer = message.answer().unwrap().limit_to_in::<Ptr<_>>().next().unwrap().unwrap();
    assert_eq!(pointer.data().ptrdname().to_string(), "db.shop.internal");
}

#[test]
fn only_vms_get_answers() {
    let upstream = Upstream::start(|query, _| Some(respond(query, 1)));
    let program = program(&[&upstream]);
    for name in ["db.shop", "example.org"] {
        let response = ask("127.0.0.9", program.udp(), &query(name, Rtype::A, None)).unwrap();
        assert_eq!(rcode(&response), Rcode::REFUSED);
    }
    assert!(upstream.queries().is_empty());
}

#[test]
fn other_names_are_forwarded_to_the_servers_of_the_host_with_unpredictable_ids() {
    let upstream = Upstream::start(|query, _| Some(respond(query, 1)));
    let program = program(&[&upstream]);
    for _ in 0..8 {
        let response = ask(WEB, program.udp(), &query("example.org", Rtype::A, Some(1400))).unwrap();
        assert_eq!(addresses(&response), ["192.0.2.0"]);
    }
    let queries = upstream.queries();
    let ids: BTreeSet<&[u8]> = queries.iter().map(|(query, _)| &query[..2]).collect();
    let ports: BTreeSet<u16> = queries.iter().map(|(_, from)| from.port()).collect();
    assert!(ids.len() > 6 && ports.len() > 2, "{ids:?} {ports:?}");
    let message = Message::from_octets(queries[0].0.as_slice()).unwrap();
    assert_eq!(message.opt().unwrap().udp_payload_size(), 1400);
}

#[test]
fn names_resolve_on_a_host_whose_name_server_has_ipv6_only() {
    let upstream = Upstream::start_at("[::1]:0", |query, _| Some(respond(query, 1)));
    let program = program(&[&upstream]);
    let response = ask(WEB, program.udp(), &query("example.org", Rtype::A, None)).unwrap();
    assert_eq!(addresses(&response), ["192.0.2.0"]);
}

#[test]
fn sighup_applies_other_resolvers_and_an_empty_list_follows_the_node_again() {
    let program = program(&[]);
    // The node's file cannot name a port, so the test sends no query while that server is in use.
    std::fs::write(program.file("resolv.conf"), "nameserver 127.0.0.9\n").unwrap();
    program.until_it_uses("127.0.0.9:53");
    for count in [1, 2] {
        let upstream = Upstream::start(move |query, _| Some(respond(query, count)));
        program.reload(&format!("resolvers = ['{}']", upstream.address));
        program.until_it_uses(&upstream.address.to_string());
        let response = ask(WEB, program.udp(), &query("example.org", Rtype::A, None)).unwrap();
        assert_eq!(addresses(&response).len(), usize::from(count));
    }
    program.reload("resolvers = []");
    program.until_it_uses("127.0.0.9:53");
}

#[test]
fn negative_answers_for_possible_names_of_vms_are_cached_only_briefly() {
    // The company has a private zone below `internal`.
    let upstream = Upstream::start(|query, _| {
        let is_wiki = query.windows(5).any(|part| part == b"\x04wiki");
        Some(if is_wiki { respond(query, 1) } else { support::error(query, Rcode::NXDOMAIN) })
    });
    let program = program(&[&upstream]);
    assert_eq!(
        addresses(&ask(WEB, program.udp(), &query("wiki.internal", Rtype::A, None)).unwrap()).len(),
        1
    );
    for (name, is_ours) in [("new.internal", true), ("new", true), ("new.shop", true), ("new.example", false)]
    {
        let response = ask(WEB, program.udp(), &query(name, Rtype::A, None)).unwrap();
        assert_eq!(rcode(&response), Rcode::NXDOMAIN);
        let message = Message::from_octets(response.as_slice()).unwrap();
        let soa = message.authority().unwrap().next().map(|record| record.unwrap().ttl().as_secs());
        assert_eq!(soa, is_ours.then_some(0), "{name}");
    }
}

#[test]
fn a_silent_upstream_server_delays_other_names_only_briefly_and_names_of_vms_not_at_all() {
    let (silent, good) = (Upstream::start(|_, _| None), Upstream::start(|query, _| Some(respond(query, 1))));
    let program_ = program(&[&silent, &good]);
    let begun = Instant::now();
    assert_eq!(addresses(&ask(WEB, program_.udp(), &query("a.example", Rtype::A, None)).unwrap()).len(), 1);
    assert!(begun.elapsed() < Duration::from_secs(4));
    // The server that responded is asked first from now on.
    let before = silent.queries().len();
    ask(WEB, program_.udp(), &query("b.example", Rtype::A, None)).unwrap();
    assert_eq!(silent.queries().len(), before);

    let alone = program(&[&silent]);
    let waiting = std::thread::spawn({
        let to = alone.udp();
        move || ask(WEB, to, &query("c.example", Rtype::A, None)).map(|response| rcode(&response))
    });
    assert_eq!(addresses(&ask(WEB, alone.udp(), &query("db", Rtype::A, None)).unwrap()).len(), 1);
    assert!(!waiting.is_finished());
    assert_eq!(waiting.join().unwrap(), Some(Rcode::SERVFAIL));
}

#[test]
fn large_answers_come_over_tcp_and_a_connection_serves_several_queries() {
    let upstream = Upstream::start(|query, is_tcp| {
        Some(if is_tcp { respond(query, 3000) } else { support::cut(query) })
    });
    let program = program(&[&upstream]);
    let query = query("big.example", Rtype::A, None);
    let response = ask(WEB, program.udp(), &query).unwrap();
    assert!(Message::from_octets(response.as_slice()).unwrap().header().tc());
    let mut stream = program.connect(WEB);
    for _ in 0..2 {
        stream.write_all(&[&size(&query)[..], &query].concat()).unwrap();
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut response = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut response).unwrap();
        assert_eq!(addresses(&response).len(), 3000);
    }
}

#[test]
fn malformed_messages_get_an_error_or_no_response() {
    let program = program(&[]);
    let good = query("db", Rtype::A, None);
    let mut two = good.clone();
    two[5] = 2;
    assert_eq!(rcode(&ask(WEB, program.udp(), &two).unwrap()), Rcode::FORMERR);
    assert_eq!(rcode(&ask(WEB, program.udp(), &good[..good.len() - 3]).unwrap()), Rcode::FORMERR);
    let mut update = good.clone();
    update[2] = 5 << 3;
    assert_eq!(rcode(&ask(WEB, program.udp(), &update).unwrap()), Rcode::NOTIMP);
    // A response to a response could cause an endless exchange.
    let mut response = good.clone();
    response[2] |= 0x80;
    for ignored in [&b""[..], b"x", &response] {
        support::send(WEB, program.udp(), ignored);
    }
    let mut stream: TcpStream = program.connect(WEB);
    stream.write_all(&[0xff, 0xff, 1, 2, 3]).unwrap();
    drop(stream);
    assert_eq!(addresses(&ask(WEB, program.udp(), &good).unwrap()), ["10.77.0.2"]);
}

/// Set for the part of the test below that runs in namespaces of its own.
const INSIDE: &str = "BLIXARD_NAMES_INSIDE";

#[test]
fn the_resolvers_of_musl_and_glibc_find_vms_with_the_search_domain() {
    if std::env::var_os(INSIDE).is_some() {
        for name in ["db", "db.shop", "db.shop.internal"] {
            // This test is linked with musl.
            let found: Vec<IpAddr> = (name, 80).to_socket_addrs().unwrap().map(|found| found.ip()).collect();
            assert_eq!(found, [IpAddr::from([10, 77, 0, 2])], "{name}");
            let glibc = Command::new("getent").args(["hosts", name]).output().unwrap();
            assert!(glibc.stdout.starts_with(b"10.77.0.2 "), "{name}: {glibc:?}");
        }
        assert!(("none", 80).to_socket_addrs().is_err());
        let back = Command::new("getent").args(["hosts", "10.77.0.2"]).output().unwrap();
        assert!(back.stdout.ends_with(b" db.shop.internal\n"), "{back:?}");
        return;
    }
    // This needs port 53 and /etc/resolv.conf.
    let script = r#"
        set -e
        ip link set lo up
        printf 'nameserver 127.0.0.1\nsearch internal\n' >"$1/resolv.conf"
        printf 'hosts: dns\n' >"$1/nsswitch.conf"
        mount --bind "$1/resolv.conf" /etc/resolv.conf
        mount --bind "$1/nsswitch.conf" /etc/nsswitch.conf
        "$2" --node "$1" --state "$1/names.json" --listen 127.0.0.1:53 --resolver 127.0.0.1:9 &
        trap "kill $!" EXIT
        until getent hosts db >/dev/null; do sleep 0.05; done
        "$3" --exact the_resolvers_of_musl_and_glibc_find_vms_with_the_search_domain --nocapture
    "#;
    let folder = tempfile::tempdir().unwrap();
    let vm = |id: u32, name: &str, address: &str| {
        json!({"id": format!("{id:026}"), "project": "shop", "name": name, "network": "default",
            "addresses": [address]})
    };
    let vms = json!({"vms": [vm(1, "web", "127.0.0.1"), vm(2, "db", "10.77.0.2")]});
    std::fs::write(folder.path().join("names.json"), vms.to_string()).unwrap();
    let output = Command::new("unshare")
        .args(["--mount", "--net", "timeout", "30", "sh", "-c", script, "sh"])
        .arg(folder.path())
        .arg(env!("CARGO_BIN_EXE_blixard-names"))
        .arg(std::env::current_exe().unwrap())
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    if errors.contains("unshare failed") {
        blixard_needs::missing("root with namespaces");
        return;
    }
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("1 passed"), "{said}{errors}");
}

#[test]
fn a_vm_without_ipv6_names_has_no_aaaa_record_but_its_address_has_a_name() {
    let db = json!({"id": format!("{:026}", 1), "project": "shop", "name": "db", "network": "default",
        "addresses": [WEB, "fd00::2"], "ipv4_names_only": true});
    let program = Program::start(&json!([db]), &[]);
    let answer = |name: &str, kind| ask(WEB, program.udp(), &query(name, kind, None)).unwrap();
    let six = answer("db", Rtype::AAAA);
    assert_eq!((rcode(&six), addresses(&six).len()), (Rcode::NOERROR, 0));
    assert_eq!(addresses(&answer("db", Rtype::ANY)), [WEB]);
    let pointer = answer(&format!("2.{}d.f.ip6.arpa", "0.".repeat(29)), Rtype::PTR);
    assert_eq!(Message::from_octets(pointer).unwrap().header_counts().ancount(), 1);
}
