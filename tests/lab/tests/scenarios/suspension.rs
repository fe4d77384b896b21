//! VMs that are paused, suspended or asleep.

use blixard_lab::{Cluster, Host, eventually};

use crate::moves::{SMALL, boot_id, until_empty};
use crate::scenario::{Scenario, one_host, three_hosts};
use crate::workers::only_on;

pub const ALL: &[Scenario] = &[
    three_hosts!(a_vm_is_paused_and_suspended_and_resumes_on_another_host).also_in_rig(),
    one_host!(an_idle_vm_sleeps_and_answers_its_first_packet_and_exec).also_in_rig(),
];

const SERVER: [&str; 3] = ["sh", "-c", "echo memory >/dev/shm/page; exec httpd -f -h /dev/shm"];

fn a_vm_is_paused_and_suspended_and_resumes_on_another_host(cluster: &Cluster) {
    let [first, second, third] = cluster.hosts();
    let options =
        [&SMALL[..], &["-v", "data:/data:size=64M", "-p", "8080:80", "--restart", "always"]].concat();
    only_on(cluster, second, || first.run("web", &options, "busybox", &SERVER));
    first.exec("web", &["sh", "-c", "echo volume >/data/file"]);
    let (boot, before) = (boot_id(first, "web"), first.vm("web"));

    first.blixard(&["pause", "web"]).good();
    second.sh("systemctl restart blixard-agent").good();
    assert!(cluster.stands_still(second, "web"));
    assert_eq!(first.vm("web")["phase"], "paused");
    first.blixard(&["unpause", "web"]).good();
    assert_eq!(boot_id(first, "web"), boot);

    first.blixard(&["suspend", "web"]).good();
    assert_eq!(first.vm("web")["phase"], "suspended");
    second.until(&format!("! grep -qs . {}/cgroup.procs", cluster.cgroup("web")));
    assert!(first.blixard(&["exec", "web", "true"]).err.contains("blixard resume"));
    let other = first.blixard(&["run", "--rm", "-v", "data:/data", "busybox", "true"]);
    assert!(other.code != 0 && other.err.contains("web"), "the volume must stay with its VM: {other:?}");

    first.blixard(&["resume", "web", "--on", &third.name()]).good();
    assert_eq!(cluster.place("web"), Some(third));
    assert_eq!(boot_id(first, "web"), boot);
    assert_eq!(first.exec("web", &["cat", "/data/file"]), "volume\n");
    assert_eq!(first.until(&format!("curl -fsS -m 5 {}:8080/page", third.ip())), "memory\n");
    for field in ["id", "start", "addresses"] {
        assert_eq!(first.vm("web")[field], before[field], "{field}");
    }
    until_empty(second);
}

fn an_idle_vm_sleeps_and_answers_its_first_packet_and_exec(host: Host) {
    host.run("web", &[&SMALL[..], &["-p", "8080:80", "--idle-suspend", "2s"]].concat(), "busybox", &SERVER);
    let boot = boot_id(host, "web");
    let until_asleep = || {
        eventually("the VM sleeps", || host.vm("web"), |vm| vm["asleep"] == true);
        host.until("! pgrep -x blixard-vmm");
    };
    let page = || host.sh("curl -fsS -m 120 127.0.0.1:8080/page").good();
    until_asleep();
    assert!(host.blixard(&["ps"]).good().contains("sleeping"));
    assert_eq!(page(), "memory\n");
    until_asleep();
    assert_eq!(host.exec("web", &["cat", "/proc/sys/kernel/random/boot_id"]), boot);
    until_asleep();
    host.sh("systemctl restart blixard-netd blixard-agent").good();
    assert_eq!(page(), "memory\n");
    assert_eq!(boot_id(host, "web"), boot);
}
