//! Queries of a VM with outbound rules. The test takes the place of the node, to see what is admitted.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;

use blixard_api::outbound::Admission;
use domain::base::iana::{Class, Rcode};
use domain::base::{Message, MessageBuilder, Name, Rtype, Ttl};
use domain::rdata::{A, Cname};
use serde_json::json;

use crate::WEB;
use crate::support::{Program, Upstream, addresses, ask, query, rcode};

/// Two aliases in reverse order, their address, and the address of another name.
fn with_aliases(query: &[u8]) -> Vec<u8> {
    let name = |text: &str| Name::vec_from_str(text).unwrap();
    let (query, ttl) = (Message::from_octets(query).unwrap(), Ttl::from_secs(1));
    let mut response = MessageBuilder::new_vec().start_answer(&query, Rcode::NOERROR).unwrap();
    for (alias, target) in [("cdn.example", "Edge.example"), ("www.a.test", "cdn.example")] {
        response.push((name(alias), Class::IN, ttl, Cname::new(name(target)))).unwrap();
    }
    for (owner, last) in [("edge.example", 1), ("other.example", 2)] {
        response.push((name(owner), Class::IN, ttl, A::from_octets(192, 0, 2, last))).unwrap();
    }
    response.finish()
}

#[test]
fn only_allowed_names_are_forwarded_and_their_addresses_are_admitted_first() {
    let upstream = Upstream::start(|query, _| Some(with_aliases(query)));
    let vm = json!({"id": format!("{:026}", 1), "project": "shop", "name": "web", "network": "default",
        "addresses": [WEB], "outbound": {"project": ["*.test"], "own": ["*.a.test:443", "b.example"]}});
    let program = Program::start(&json!([vm]), &[&upstream]);
    let a = |name: &str| ask(WEB, program.udp(), &query(name, Rtype::A, None)).unwrap();
    for name in ["a.test", "b.example", "www\\.a.test", "www.a.test.example", "db", "db.internal"] {
        assert_eq!(rcode(&a(name)), Rcode::NXDOMAIN, "{name}");
    }
    assert_eq!(addresses(&a("web")), [WEB]);
    assert!(upstream.queries().is_empty());
    assert_eq!(rcode(&a("www.a.test")), Rcode::SERVFAIL, "the node is away");

    let listener = UnixListener::bind(program.file("node.sock")).unwrap();
    let node = std::thread::spawn(move || {
        listener.incoming().find_map(|stream| {
            let mut stream = BufReader::new(stream.unwrap());
            stream.fill_buf().unwrap().starts_with(b"POST").then_some(())?;
            (&mut stream).lines().find(|line| line.as_ref().unwrap().is_empty())?.unwrap();
            let admission =
                serde_json::Deserializer::from_reader(&mut stream).into_iter::<Admission>().next();
            stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
            admission
        })
    });
    assert_eq!(addresses(&a("WWW.a.test")), ["192.0.2.1", "192.0.2.2"]);
    let expected = json!({"vm": vm["id"], "domain": "*.a.test", "addresses": ["192.0.2.1"], "seconds": 300});
    assert_eq!(json!(node.join().unwrap().unwrap().unwrap()), expected);
}

#[test]
fn an_isolated_vm_learns_no_names_of_other_vms() {
    let upstream = Upstream::start(|query, _| Some(with_aliases(query)));
    let vm = |number: u8, name: &str, address: String| {
        json!({"id": format!("{number:026}"), "project": "shop", "name": name, "network": "default",
            "addresses": [address], "outbound": {"isolated": true}})
    };
    let vms = json!([vm(1, "web", WEB.to_string()), vm(2, "db", "10.88.0.9".into())]);
    let program = Program::start(&vms, &[&upstream]);
    let answer = |name: &str, kind| ask(WEB, program.udp(), &query(name, kind, None)).unwrap();
    assert_eq!(rcode(&answer("db.shop.internal", Rtype::A)), Rcode::NXDOMAIN);
    answer("9.0.88.10.in-addr.arpa", Rtype::PTR);
    assert_eq!(upstream.queries().len(), 1, "the address of another VM is like any other");
    assert_eq!(addresses(&answer("web", Rtype::A)), [WEB]);
    assert_eq!(addresses(&answer("www.a.test", Rtype::A)), ["192.0.2.1", "192.0.2.2"]);
}
