//! Rollouts whose client is killed, and what they cost the clients of an application.

use std::fs;

use blixard_lab::{Host, PROGRAMS};

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(a_repeated_apply_takes_back_what_an_interrupted_one_has_changed).long(),
    one_host!(a_repeated_apply_copies_the_files_that_an_interrupted_one_has_left),
    one_host!(a_rollout_loses_no_request_to_the_name_of_replicas).long(),
];

/// Runs today's `apply`, and kills it when the shell's condition holds.
fn interrupt_apply(host: Host, condition: &str) {
    let apply = format!("{PROGRAMS}/blixard apply -f shop.yaml");
    host.enter(&format!("{apply} & until {condition}; do kill -0 $! || exit; sleep .05; done; kill -9 $!"));
}

fn a_repeated_apply_takes_back_what_an_interrupted_one_has_changed(host: Host) {
    let write = |check: &str| {
        let health = format!("health: {{command: '{check}', interval: 1s, retries: 3}}");
        let app =
            format!("image: busybox, command: sleep 9999, replicas: 2, stop_grace_period: 1s, {health}");
        fs::write("shop.yaml", format!("name: shop\nvms: {{app: {{{app}}}}}")).unwrap();
    };
    let apply = || host.sh(&format!("{PROGRAMS}/blixard apply -f shop.yaml"));
    write("true");
    apply().good();
    host.enter("blixard wait --for healthy app-1 app-2");
    write("test -e /missing");
    interrupt_apply(host, "blixard inspect app-1 | grep -c /missing");
    apply().refused(1, &["app-1", "earlier configuration again"]);
    host.enter("blixard wait --for healthy app-1");
    assert_eq!(host.vm("app-2")["start"], 1);
}

fn a_repeated_apply_copies_the_files_that_an_interrupted_one_has_left(host: Host) {
    let web = "image: busybox, command: tail -f /site/page, volumes: ['./site:/site:ro,copy'], \
        stop_grace_period: 1s";
    fs::write("shop.yaml", format!("name: shop\nvms: {{web: {{{web}}}}}")).unwrap();
    host.enter("mkdir site && echo welcome >site/page");
    interrupt_apply(host, "blixard inspect web");
    host.enter("blixard apply -f shop.yaml && blixard diff --recreate -f shop.yaml");
    host.soon_shows("blixard logs web", "welcome");
    host.enter("echo changed >site/page && blixard apply -f shop.yaml && blixard diff -f shop.yaml");
    assert_eq!(host.exec("web", &["cat", "/site/page"]).trim(), "changed");
}

fn a_rollout_loses_no_request_to_the_name_of_replicas(host: Host) {
    let up = |release: u8| {
        // The server listens late, answers slowly, and ends at once when it is asked to.
        let web = format!(
            "image: busybox, command: [sh, -c, 'sleep 3; exec httpd -f -h /www'], volumes: ['./www:/www:ro'], \
             environment: {{RELEASE: '{release}'}}, deploy: {{replicas: 2}}, ports: ['8090-8091:80'], \
             stop_grace_period: 1s"
        );
        let client = "image: busybox, command: sleep 999";
        fs::write("compose.yaml", format!("name: site\nservices: {{web: {{{web}}}, client: {{{client}}}}}"))
            .unwrap();
        host.enter("blixard compose up -d");
    };
    let client = |script: &str| format!("blixard exec site-client-1 sh -c '{script}'");
    host.enter("mkdir -p www/cgi-bin; printf '#!/bin/sh\\nsleep .5; echo; echo answer\\n' >www/cgi-bin/page");
    host.enter("chmod +x www/cgi-bin/page");
    up(1);
    for vm in ["site-web-1", "site-web-2"] {
        host.until(&client(&format!("wget -qO- http://{vm}/cgi-bin/page")));
    }
    let ask = "until [ -e /done ]; do wget -qO- http://web/cgi-bin/page || echo lost; done; touch /ended";
    host.enter(&client(&format!("setsid sh -c \"{ask}\" </dev/null >/requests 2>&1 & sleep 1")));
    up(2);
    host.until(&client("touch /done; test -e /ended"));
    let requests = host.enter(&client("cat /requests"));
    assert!(requests.lines().count() > 5 && requests.lines().all(|line| line == "answer"), "{requests}");
}
