//! The first hour of a Docker user: ports, names, files, and what VMs use and do.

use std::io::Write;
use std::process::Stdio;

use blixard_lab::{Host, is_lab};

use super::{UPLINK, page, page_inside};
use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(a_web_server_publishes_a_port_and_gets_new_files),
    one_host!(another_vm_reaches_a_server_by_name_and_through_its_published_port).long(),
    one_host!(a_published_udp_port_answers).long(),
    one_host!(a_vm_gets_the_address_and_the_names_that_the_user_chooses).long(),
    one_host!(ps_stats_top_and_events_show_what_vms_do).long(),
];

fn run_web(host: Host) {
    host.enter("mkdir site && echo hello >site/index.html");
    host.enter("blixard run -d --wait ready --name web -p 8080:80 -v ./site:/www busybox httpd -f -h /www");
    assert_eq!(page(host, "127.0.0.1", 8080), "hello");
}

fn a_web_server_publishes_a_port_and_gets_new_files(host: Host) {
    run_web(host);
    assert_eq!(page(host, UPLINK, 8080), "hello");
    assert_eq!(host.enter("blixard port web"), "80/tcp -> 0.0.0.0:8080");
    host.fails("blixard run -d --name thief -p 8080:80 busybox sleep 1", "8080");

    host.enter("echo new >index.html && blixard cp index.html web:/www/index.html");
    assert_eq!(page(host, "127.0.0.1", 8080), "new");
    host.enter("blixard cp web:/www copy");
    assert_eq!(host.enter("cat copy/index.html"), "new");
}

fn another_vm_reaches_a_server_by_name_and_through_its_published_port(host: Host) {
    run_web(host);
    host.import("debian");
    host.run("client", &[], "debian", &["sleep", "100000"]);
    for (server, port) in [("web", 80), ("web.default.internal", 80), (UPLINK, 8080)] {
        assert_eq!(page_inside(host, "client", server, port), "hello", "{server}");
    }
}

fn a_published_udp_port_answers(host: Host) {
    // This busybox has no server for UDP.
    let server = r#"$socket = IO::Socket::INET->new(LocalPort => 7, Proto => "udp") or die $!;
        $socket->send(uc $text) while $socket->recv($text, 100)"#;
    host.import("debian");
    host.run("echo", &["-p", "8007:7/udp"], "debian", &["perl", "-MIO::Socket::INET", "-e", server]);
    assert_eq!(host.enter("blixard port echo 7/udp"), "0.0.0.0:8007");
    let ping = |address| format!("exec 3<>/dev/udp/{address}/8007; echo ping >&3; timeout 20 head -n 1 <&3");
    host.until(&ping("127.0.0.1"));
    assert_eq!(host.enter(&ping("127.0.0.1")), "PING");
    assert_eq!(host.enter(&ping(UPLINK)), "PING");
}

fn a_vm_gets_the_address_and_the_names_that_the_user_chooses(host: Host) {
    host.enter("blixard network create --subnet 10.123.0.0/24 own");
    host.enter(
        "blixard run -d --wait ready --name one --network own --ip 10.123.0.9 --hostname first \
        --network-alias pages --add-host old:192.0.2.7 -p 8081:80 busybox \
        sh -c 'echo one >/index.html; exec httpd -f -h /'",
    );
    assert_eq!(host.enter("blixard exec one hostname"), "first");
    host.shows("blixard exec one cat /etc/hosts", "192.0.2.7");
    host.soon_shows("blixard exec one nslookup -type=a pages.default.internal", "10.123.0.9");
    host.soon_shows("blixard exec one nslookup -type=a pages. 127.0.0.11", "10.123.0.9");
    host.shows("blixard run --rm --dns 192.0.2.53 busybox cat /etc/resolv.conf", "nameserver 192.0.2.53");
    assert_eq!(page(host, "127.0.0.1", 8081), "one");
    host.enter("blixard update one --clear ports");
    host.until("! curl -sS -m 10 http://127.0.0.1:8081/");
    host.remove("one");
    host.until("blixard network rm own");
}

fn ps_stats_top_and_events_show_what_vms_do(host: Host) {
    host.run_idle("web", &[]);
    host.run_idle("client", &[]);
    assert_eq!(host.enter("blixard ps --filter status=running --sort name -o name"), "client\nweb");
    host.shows("blixard stats --no-stream", "web");

    // `top` needs a terminal, which `script` provides.
    host.fails("blixard top", "blixard stats --no-stream");
    let mut top = host.script("exec timeout 600 script -qfec 'blixard top' screen >/dev/null");
    let mut top = top.stdin(Stdio::piped()).spawn().unwrap();
    let mut keys = top.stdin.take().unwrap();
    // The cgroups of the lab do not count memory.
    let used = if is_lab() { "-" } else { "[0-9.]+ [KM]iB" };
    host.until(&format!("tail screen; grep -Eq '^web +[^ ]+ +[0-9.]+% +{used} / 256 MiB' screen"));
    keys.write_all(b"q").unwrap();
    assert!(top.wait().unwrap().success());

    host.shows("blixard events --since 10m --filter vm=web", "ready");
    let mut events = host.script("exec blixard events -f --filter vm=web >followed 2>&1").spawn().unwrap();
    host.soon_shows("cat followed", "web ready");
    host.enter("blixard rm -f web client");
    host.soon_shows("cat followed", "web removed");
    assert_eq!(events.try_wait().unwrap(), None, "`events -f` must not end by itself");
    events.kill().unwrap();
    events.wait().unwrap();
    host.enter("! grep client followed");
}
