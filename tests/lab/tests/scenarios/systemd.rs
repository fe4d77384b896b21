//! Blixard as services of systemd: installation, reloads, restarts and removal.

use blixard_lab::{Cluster, Host, PROGRAMS, SOURCE, eventually};

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(a_vm_outlives_reload_restart_and_death_of_each_service).also_in_rig(),
    one_host!(an_installation_works_with_any_umask_and_no_removal_deletes_data).long(),
];

const SERVICES: [&str; 5] = ["netd", "names", "agent", "guard", "node"];

/// The `starts` or `panics` of a service, from the metrics of the node.
fn counted(host: Host, what: &str, service: &str) -> Option<u64> {
    let name = format!("blixard_service_{what}_total{{program=\"{service}\"}} ");
    host.metrics().lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
}

fn a_vm_outlives_reload_restart_and_death_of_each_service(host: Host) {
    let read_boot = ["exec", "steady", "cat", "/proc/sys/kernel/random/boot_id"];
    let systemctl = |words: &str, service: &str| host.enter(&format!("systemctl {words} blixard-{service}"));
    let pid = |service| systemctl("show -p MainPID --value", service);
    host.run_idle("steady", &[]);
    let boot = host.blixard(&read_boot).good();

    for service in SERVICES {
        let before = (pid(service), counted(host, "starts", service));
        systemctl("reload", service);
        assert_eq!(host.blixard(&read_boot).good(), boot);
        assert_eq!((pid(service), counted(host, "starts", service)), before, "the reload of {service}");
    }
    for service in SERVICES {
        systemctl("restart", service);
        let killed = pid(service);
        systemctl("kill -s KILL", service);
        eventually("the service has a new process", || pid(service), |now| *now != killed && now != "0");
        host.until(&format!("systemctl is-active blixard-{service}"));
        assert_eq!(host.retry(&read_boot), boot, "after the death of {service}");
    }
    let address = host.inspect("steady")["addresses"][0].take();
    host.shows("blixard exec steady nslookup -type=a steady.default", address.as_str().unwrap());

    for service in ["netd", "names", "agent", "guard"] {
        assert!(counted(host, "starts", service) >= Some(2), "{service}");
        assert_eq!(counted(host, "panics", service), Some(0), "{service}");
    }
    let starts = counted(host, "starts", "netd");
    systemctl("kill -s KILL", "netd");
    eventually("the next start is counted", || counted(host, "starts", "netd"), |now| *now > starts);
    host.remove("steady");
}

fn an_installation_works_with_any_umask_and_no_removal_deletes_data(host: Host) {
    let install = |argument| host.enter(&format!("umask 077; sh {SOURCE}/nix/systemd/install.sh {argument}"));
    // The host of a scenario has an installation already.
    let wipe = || {
        install("--remove");
        host.enter("rm -rf /var/lib/blixard");
        install("--purge");
    };
    wipe();
    install(PROGRAMS);
    let files = "/usr/libexec/blixard /usr/bin/blixard /usr/share/blixard /etc/blixard /etc/subuid";
    assert_eq!(host.enter(&format!("find {files} ! -perm -444")), "", "only root can read these");
    eventually("the node is up", || host.node(host), |node| node["status"] == "up");
    Cluster::here().import();
    host.run_idle("steady", &[]);

    install("--remove");
    host.enter("ls /var/lib/blixard/agent/volumes/*.img /etc/blixard/node.toml");
    assert!(install("--purge 2>&1").contains("stay in /var/lib/blixard"));
    host.enter("ls /var/lib/blixard/agent/volumes/*.img && id blixard && ! test -e /etc/blixard");
    wipe();
    assert_eq!(host.enter("find /etc /usr /var/lib -xdev -name '*blixard*'"), "");
    host.enter("! grep blixard /etc/passwd /etc/group /etc/subuid /etc/subgid");
}
