//! What the tests of pairs look at, beside the words of guests.

use crate::harness::{Cluster, until};

#[track_caller]
pub fn prints(c: &Cluster, script: &str, text: &str) {
    assert_eq!(c.good(script).replace('\n', " "), text);
}

/// Whether these VMs are on the host.
#[track_caller]
pub fn are_on(c: &Cluster, vms: &str, host: u32) {
    vms.split(' ').for_each(|vm| assert_eq!(c.host_of(vm), host, "the host of {vm}"));
}

/// Waits until exactly these VMs get the connections of a service.
#[track_caller]
pub fn serves(c: &Cluster, service: &str, vms: &str) {
    until(&format!("{service} leads to {vms:?}"), || {
        let backends = c.get(format!("services/{service}"))["backends"].take();
        let serving = backends.as_array().unwrap().iter().filter(|it| it["state"] == "serving");
        let mut names: Vec<_> = serving.map(|it| it["vm"].as_str().unwrap()).collect();
        names.sort_unstable();
        names.join(" ") == vms
    });
}

/// Waits until the address leads to this VM, and only the host of that VM answers for it.
#[track_caller]
pub fn leads_to(c: &Cluster, address: &str, vm: &str) {
    c.until(format!("blixard address ls | grep -F {address} | grep -w {vm} | grep -w active"));
    let holders = format!(
        "for net in ?/net; do nsenter --net=$net ip address | grep -qF {address} && dirname $net || :; done"
    );
    until("its host has the address", || c.quietly(&holders).out == c.host_of(vm).to_string());
}
