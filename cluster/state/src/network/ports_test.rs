//! Published ports of VMs.

use blixard_api::image::ImageConfig;
use proptest::prelude::*;

use super::*;
use crate::testing::{Cluster, create, id, image, network};
use crate::{Command, ImageRecord, Outcome, invariants};

/// Creates a VM with these published ports.
fn with_ports(number: u128, ports: &[&str]) -> Command {
    let mut command = create(number, &format!("v{number}"));
    if let Command::CreateVm { attachments, .. } = &mut command {
        attachments.ports = ports.iter().map(|port| port.parse().unwrap()).collect();
    }
    command
}

fn in_shop(mut command: Command) -> Command {
    if let Command::CreateVm { project, .. } = &mut command {
        *project = "shop".into();
    }
    command
}

fn text(outcome: Outcome) -> String {
    outcome.map_or_else(|refusal| refusal.to_string(), |_| "accepted".into())
}

fn ports(vm: &VmRecord) -> Vec<String> {
    vm.attachments.ports.iter().map(ToString::to_string).collect()
}

#[test]
fn a_port_belongs_to_one_vm_until_nothing_of_it_is_left() {
    let mut cluster = Cluster::with_nodes(16, 2);
    cluster.run(with_ports(1, &["8000-8010:80-90"])).unwrap();
    for (wanted, answer) in [
        ("8005:80", "the port 8005/tcp belongs to the VM \"v1\""),
        ("127.0.0.1:8010:80", "the port 127.0.0.1:8010/tcp belongs to the VM \"v1\""),
        ("7990-8001:7990-8001", "the port 8000-8001/tcp belongs to the VM \"v1\""),
        ("1-65535:1-65535", "the port 8000-8010/tcp belongs to the VM \"v1\""),
    ] {
        assert_eq!(text(cluster.run(with_ports(2, &[wanted]))), answer, "{wanted}");
    }
    for (number, free) in [(3, "8005:80/udp"), (4, "7999:80"), (5, "8011:80")] {
        assert_eq!(text(cluster.run(with_ports(number, &[free]))), "accepted", "{free}");
    }
    cluster.run(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None }).unwrap();
    assert!(cluster.run(with_ports(2, &["8005:80"])).is_err(), "a stopped VM keeps its ports");
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    assert!(cluster.run(with_ports(2, &["8005:80"])).is_err(), "it may still run");
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    assert_eq!(text(cluster.run(with_ports(2, &["8005:80"]))), "accepted");
}

#[test]
fn two_vms_have_the_same_port_only_on_different_addresses() {
    let mut cluster = Cluster::new(16);
    cluster.run(with_ports(1, &["192.0.2.1:53:53/udp"])).unwrap();
    cluster.run(with_ports(2, &["192.0.2.2:53:53/udp", "[2001:db8::1]:53:53/udp"])).unwrap();
    assert_eq!(
        text(cluster.run(with_ports(3, &["192.0.2.2:53:53/udp"]))),
        "the port 192.0.2.2:53/udp belongs to the VM \"v2\""
    );
    assert!(text(cluster.run(with_ports(3, &["53:53/udp"]))).contains("belongs to the VM"));
    assert_eq!(text(cluster.run(with_ports(3, &["80:80", "80:81"]))), "the port 80/tcp is published twice");
}

#[test]
fn the_owner_in_another_project_is_named_with_its_project() {
    let mut cluster = Cluster::new(16);
    cluster.run(network("shop")).unwrap();
    cluster.run(in_shop(with_ports(1, &["80:80"]))).unwrap();
    let refused = text(cluster.run(with_ports(2, &["80:80"])));
    assert_eq!(refused, "the port 80/tcp belongs to the VM \"v1\" of the project \"shop\"");
}

#[test]
fn ports_without_a_host_port_get_free_ones_and_a_repeated_request_gets_the_same() {
    let mut cluster = Cluster::new(16);
    cluster.run(network("shop")).unwrap();
    cluster.run(in_shop(with_ports(3, &["30000-31000:1-1001/udp"]))).unwrap();
    let wanted = with_ports(1, &["80", "31001-32766:1-1766/udp", "127.0.0.1::443/udp"]);
    let vm = cluster.vm(wanted.clone());
    let [web, _, last] = vm.attachments.ports.as_slice() else { panic!("{vm:?}") };
    assert!((CHOICE.0..=CHOICE.1).contains(&web.host), "{web}");
    assert_eq!((last.host, last.vm), (32_767, 443), "the only one that is free");
    assert_eq!(cluster.vm(wanted), vm);
    assert_eq!(
        text(cluster.run(with_ports(2, &["9/udp"]))),
        "there are not 1 free ports in a row from 30000 to 32767"
    );
    assert!(cluster.run(with_ports(1, &["81"])).is_err(), "the id belongs to a VM with other ports");
    assert!(cluster.run(with_ports(1, &[])).is_err());
}

#[test]
fn a_port_from_a_range_is_the_first_free_one_and_stays_the_same() {
    let mut cluster = Cluster::new(16);
    cluster.run(with_ports(1, &["8001:80"])).unwrap();
    let wanted = with_ports(2, &["8000-8002:80", "8000-8002:81", "8000:82/udp"]);
    let vm = cluster.vm(wanted.clone());
    assert_eq!(ports(&vm), ["8000:80", "8002:81", "8000:82/udp"]);
    assert_eq!(cluster.vm(wanted), vm);
    assert_eq!(
        text(cluster.run(with_ports(3, &["8000-8002:80"]))),
        "there are not 1 free ports in a row from 8000 to 8002"
    );
}

#[test]
fn a_port_on_all_ipv4_addresses_is_still_free_for_ipv6() {
    let mut cluster = Cluster::new(16);
    cluster.run(with_ports(1, &["0.0.0.0:80:80"])).unwrap();
    for taken in ["80:80", "0.0.0.0:80:80", "127.0.0.1:80:80"] {
        assert!(cluster.run(with_ports(2, &[taken])).is_err(), "{taken}");
    }
    cluster.run(with_ports(2, &["[::]:80:80"])).unwrap();
    assert!(cluster.run(with_ports(3, &["[::1]:80:80"])).is_err());
}

#[test]
fn the_number_of_ports_of_a_project_is_limited() {
    let mut cluster = Cluster::new(16);
    cluster.run(network("shop")).unwrap();
    cluster.run(with_ports(1, &["1-16000:1-16000"])).unwrap();
    let refused = text(cluster.run(with_ports(2, &["16001-17000:1-1000"])));
    assert_eq!(refused, "a project can publish 16384 ports from 1 to 65535, and this would be more");
    cluster.run(in_shop(with_ports(2, &["16001-17000:1-1000"]))).unwrap();
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    cluster.run(with_ports(3, &["29999-31999:1-2001"])).unwrap();
    let refused = text(cluster.run(with_ports(4, &["80"])));
    assert_eq!(refused, "a project can publish 2000 ports from 30000 to 32767, and this would be more");
    cluster.run(in_shop(with_ports(4, &["80"]))).unwrap();
}

#[test]
fn exposed_ports_of_an_image_are_published_unless_the_user_has_published_them() {
    let mut cluster = Cluster::new(16);
    let exposed_ports = ["80/tcp", "443", "53/udp", "132/sctp"].map(str::to_owned).to_vec();
    let config = ImageConfig { exposed_ports, ..image("web").config };
    cluster.run(Command::PutImage(Box::new(ImageRecord { config, ..image("web") }))).unwrap();
    let mut command = with_ports(1, &["8080:80"]);
    if let Command::CreateVm { attachments, spec, .. } = &mut command {
        attachments.publish_exposed = true;
        spec.image = "web".into();
    }
    let vm = cluster.vm(command.clone());
    let [first, second, third] = vm.attachments.ports.as_slice() else { panic!("{:?}", ports(&vm)) };
    assert_eq!(first.to_string(), "8080:80");
    assert_eq!((second.vm, third.vm, third.protocol), (443, 53, Protocol::Udp));
    assert_eq!(cluster.vm(command), vm);
}

proptest! {
    #[test]
    fn no_port_ever_has_two_owners(
        wanted in proptest::collection::vec((1_u128..12, 0_u16..24, 1_u16..8, 0_u8..3, any::<bool>()), 1..40)
    ) {
        let mut cluster = Cluster::new(16);
        for (number, host, count, address, gone) in wanted {
            let address = (address > 0).then(|| IpAddr::from([192, 0, 2, address]));
            let mut command = create(number, &format!("v{number}"));
            if let Command::CreateVm { attachments, .. } = &mut command {
                let port = Port { address, host, ..Port::anywhere(80, count, Protocol::Tcp) };
                attachments.ports = vec![port];
            }
            let _ = cluster.run(command);
            if gone {
                let _ = cluster.run(Command::DeleteVm { id: id(number), force: true, if_generation: None });
                let _ = cluster.run(Command::ForgetVm { id: id(number), epoch: 1 });
            }
            prop_assert_eq!(invariants::broken(&cluster.state), [""; 0]);
        }
        let mut seen = std::collections::BTreeMap::<u16, Vec<Option<IpAddr>>>::new();
        for port in cluster.state.vms().flat_map(|vm| vm.attachments.ports.clone()) {
            for number in port.host..=port.last_host() {
                let owners = seen.entry(number).or_default();
                prop_assert!(!owners.iter().any(|other| meet(*other, port.address)));
                owners.push(port.address);
            }
        }
    }
}
