//! `compose logs --follow` prints each line once, through restarts and replacements.

use std::fs;

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, following_continues_after_a_crash_a_restart_and_a_replacement),
    case!(1, following_the_last_lines_brings_no_older_ones_after_a_restart),
];

const FILE: &str = "
name: shop
services:
  app:
    {image: img, command: talker, restart: always, mem_limit: 64M, healthcheck: {test: check},
    environment: {V: '${V:-1}'}}
";

/// Waits until a file has these words equally often. Lines of different VMs come in any order.
#[track_caller]
fn shows(file: &str, words: &str) {
    let counts = |text: &str| ["begin", "same", "last", "end"].map(|word| text.matches(word).count());
    until(&format!("{file} has: {words}"), || {
        let shown = fs::read_to_string(file).unwrap_or_default();
        assert!(counts(&shown).into_iter().zip(counts(words)).all(|(has, most)| has <= most), "{shown}");
        counts(&shown) == counts(words)
    });
}

fn say(c: &Cluster, words: &str) {
    c.good(format!("blixard exec shop-app-1 say {words}"));
}

fn following_continues_after_a_crash_a_restart_and_a_replacement(c: &Cluster) {
    c.write("compose.yaml", FILE);
    c.good("blixard compose up -d");
    say(c, "same same");
    let mut follower = c.spawn("blixard compose logs -f --no-log-prefix >seen");
    // Each start leaves a line unfinished, which the next one continues.
    shows("seen", "begin same same");
    c.shell("blixard exec shop-app-1 exit 1");
    shows("seen", "begin same same end begin");
    c.until_phase("shop-app-1", "running");
    c.good("blixard scale app=2");
    shows("seen", "begin same same end begin begin");
    c.good("blixard stop shop-app-1");
    shows("seen", "begin same same end begin begin end");
    c.good("blixard start shop-app-1");
    shows("seen", "begin same same end begin begin end begin");
    c.good("blixard scale app=1");
    let so_far = "begin same same end begin begin end begin end";
    shows("seen", so_far);

    c.good("V=2 blixard compose up -d");
    shows("seen", &format!("{so_far} end begin"));
    say(c, "last");
    c.good("blixard compose stop");
    until("the follower ends", || follower.0.try_wait().unwrap().is_some());
    assert!(follower.0.wait().unwrap().success());
    shows("seen", &format!("{so_far} end begin last end"));
}

fn following_the_last_lines_brings_no_older_ones_after_a_restart(c: &Cluster) {
    c.write("compose.yaml", FILE);
    c.good("blixard compose up -d");
    say(c, "same same same");
    let _follower = c.spawn("blixard compose logs -f --tail 2 app >seen");
    shows("seen", "same same");
    c.shell("blixard exec shop-app-1 exit 1");
    shows("seen", "same same end begin");
    c.until_phase("shop-app-1", "running");
    c.good("blixard compose stop");
    assert_eq!(c.good("blixard compose logs -f --tail 0"), "");
    assert_eq!(c.good("blixard compose logs -f --tail 1"), "shop-app-1 | end");
}
