//! Several networks on one host.

use blixard_lab::Host;

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[one_host!(vms_of_two_networks_and_two_projects_restart).warm()];

/// The first VMs of all networks have the same hardware address, and so the same link-local address.
fn vms_of_two_networks_and_two_projects_restart(host: Host) {
    let vms = [
        ("default", "default", "web", 8080),
        ("default", "back", "db", 8081),
        ("shop", "default", "web", 8082),
    ];
    host.enter("blixard network create back");
    for (project, network, name, port) in vms {
        // Each start adds a line to the page.
        host.enter(&format!(
            "blixard --project {project} run -d --wait ready --name {name} --network {network} -p {port}:80 \
            busybox sh -c 'echo {name}.{project} >>/index.html; exec httpd -f -h /'"
        ));
        host.until(&format!("curl -fsS -m 60 http://127.0.0.1:{port}/"));
    }
    for (project, _, name, _) in vms.into_iter().rev() {
        host.enter(&format!("blixard --project {project} restart {name}"));
    }
    for (project, _, name, port) in vms {
        let ipv6 =
            host.enter(&format!("blixard --project {project} inspect {name} | jq -r '.[0].addresses[1]'"));
        for server in [format!("127.0.0.1:{port}"), format!("[{ipv6}]")] {
            let page = host.until(&format!("curl -fgsS -m 60 'http://{server}/'"));
            assert_eq!(page, format!("{name}.{project}\n").repeat(2));
        }
    }
}
