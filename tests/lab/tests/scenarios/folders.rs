//! Folders of ordinary users, on a host that has only the package.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use blixard_lab::{Answer, Host, eventually};
use serde_json::json;

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(a_member_shares_a_folder_in_both_directions_and_a_watcher_fires),
    one_host!(postgresql_keeps_its_data_in_the_folder).with_postgres(),
    one_host!(a_vm_reaches_no_file_that_its_user_cannot_read).also_in_rig().long(),
    one_host!(a_writable_folder_of_a_remote_client_is_refused).long(),
];

/// A member of the group `blixard`, who works in the home folder.
#[derive(Clone, Copy)]
struct Member(Host, &'static str);

impl Member {
    fn new(host: Host, name: &'static str) -> Self {
        host.enter(&format!("useradd -m -s /bin/bash -G blixard {name} && chmod 700 /home/{name}"));
        Self(host, name)
    }

    fn line(self, script: &str) -> String {
        let script = format!("set -e; cd; {script}").replace('\'', r"'\''");
        format!("exec setpriv --reuid {0} --regid {0} --init-groups --reset-env bash -c '{script}'", self.1)
    }

    fn sh(self, script: &str) -> Answer {
        self.0.sh(&self.line(script))
    }

    /// The words that a script prints.
    #[track_caller]
    fn words(self, script: &str) -> String {
        self.sh(script).good().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn soon(self, script: &str, words: &str) {
        let has_words = |it: &Answer| it.out.split_whitespace().eq(words.split(' '));
        eventually(&format!("`{script}` prints {words:?}"), || self.sh(script), has_words);
    }

    #[track_caller]
    fn fails(self, script: &str, text: &str) {
        self.0.fails(&self.line(script), text);
    }
}

fn a_member_shares_a_folder_in_both_directions_and_a_watcher_fires(host: Host) {
    let ann = Member::new(host, "ann");
    let run = "blixard run --rm -v ./a:/a -v ./conf:/conf:ro busybox";
    ann.words(&format!("echo first >conf; {run} sh -ec 'cp /conf /a/from-run; ! echo x >/conf'"));
    assert_eq!(ann.words("cat a/from-run conf; stat -c %U a a/from-run"), "first first ann ann");

    let app =
        "{image: busybox, command: sleep 9999, stop_grace_period: 1s, volumes: [./a:/a, ./conf:/conf:ro]}";
    ann.words(&format!(
        "echo '{{name: dev, services: {{app: {app}}}}}' >compose.yaml; blixard compose up -d"
    ));
    let exec = "blixard compose exec -T app";
    assert_eq!(
        ann.words(&format!("{exec} sh -ec 'cat /a/from-run; echo guest >/a/page'; cat a/page")),
        "first guest"
    );

    let mut watch = host.script(&ann.line("exec timeout 600 blixard file watch dev-app-1:/a 2>&1"));
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut events = BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    // Its first line says that it watches.
    events.next().unwrap();
    ann.words("echo edited >a/page; echo second >>conf");
    assert!(events.any(|event| event.ends_with(" page")), "the watcher has not fired");
    ann.soon(&format!("{exec} cat /a/page /conf"), "edited first second");

    host.shows(&ann.line("blixard compose up -d"), "up to date");
    assert_eq!(ann.words("blixard compose down -v >&2; blixard volume ls -q; cat a/page"), "edited");
    watch.wait().unwrap();
}

fn postgresql_keeps_its_data_in_the_folder(host: Host) {
    host.import("postgres");
    let ann = Member::new(host, "ann");
    let db = "{image: postgres, command: /start, stop_signal: SIGINT, stop_grace_period: 5m, \
        volumes: [./pgdata:/pgdata]}";
    ann.words(&format!("mkdir shop; echo '{{services: {{db: {db}}}}}' >shop/compose.yaml"));
    let sql = |text: &str| format!("blixard compose exec -T db psql -h /tmp -U postgres -qAtc \"{text}\"");
    let up = |folder: &str| {
        ann.words(&format!("cd {folder}; blixard compose up -d"));
        // An emulated guest needs minutes for initdb.
        let runs = "blixard compose exec -T db true";
        ann.words(&format!(
            "cd {folder}; until {}; do {runs} || {{ blixard compose logs; exit 1; }}; sleep 5; done",
            sql("SELECT 1")
        ));
    };
    up("shop");
    ann.words(&format!("cd shop; {}", sql("CREATE TABLE orders AS SELECT 'forty-two-apples' AS item")));
    assert_eq!(ann.words("cd shop; blixard compose down -v >&2; blixard volume ls -q; blixard ps -aq"), "");
    ann.words("grep -rq forty-two-apples shop/pgdata/base; test ! -e shop/pgdata/postmaster.pid");
    assert_eq!(ann.words("find shop ! -user ann"), "");

    // The folder is all that another project needs.
    ann.words("cp -a shop copy; rm -r shop");
    up("copy");
    assert_eq!(ann.words(&format!("cd copy; {}", sql("TABLE orders"))), "forty-two-apples");
}

fn a_vm_reaches_no_file_that_its_user_cannot_read(host: Host) {
    let (ann, bob) = (Member::new(host, "ann"), Member::new(host, "bob"));
    let idle = "-d --stop-timeout 1";
    bob.words(&format!(
        "mkdir own; echo bobs >own/secret; blixard run {idle} --name bob -v ./own:/own busybox sleep 9999"
    ));
    host.enter("mkdir -m 777 /srv/open; cd /srv/open; echo public >public; (umask 077; echo roots >secret)");
    ann.words(
        "cd /srv/open; ln -s /home/bob/own folder; ln -s /etc/shadow shadow; ln -s ../../etc/shadow up",
    );

    for path in ["/home/bob/own", "/srv/open/folder", "/srv/open/shadow", "/srv/open/secret", "/root"] {
        for option in ["ro", "rw"] {
            let script = "find /in -type f -exec cat {} +";
            let answer = ann.sh(&format!("blixard run --rm -v {path}:/in:{option} busybox {script}"));
            assert!(answer.code != 0 && answer.out.is_empty(), "{path}: {answer:?}");
        }
    }
    ann.words(&format!("blixard run {idle} --name ann -v /srv/open:/in busybox sleep 9999"));
    let read = "cd /in; for file in public secret folder/secret shadow up ../../srv/open/secret; do
        cat $file 2>/dev/null || :; done; chmod 666 secret; chown 0 secret; ln secret link; cat secret link
        echo changed >public; :";
    assert_eq!(ann.words(&format!("blixard exec ann sh -c '{read}'")), "public");
    assert_eq!(host.enter("cd /srv/open; stat -c %a secret; cat public"), "600\npublic");

    for words in ["exec bob cat /own/secret", "cp bob:/own/secret .", "update bob --health-cmd true"] {
        ann.fails(&format!("blixard {words}"), "only that user or root");
    }
    assert_eq!(host.exec("bob", &["cat", "/own/secret"]), "bobs\n");
    // The node refuses Bob's offer, and the agent refuses it under Ann's number.
    let mut mount = host.vm("bob")["attachments"]["shares"][0].take();
    let patch = |mount: &serde_json::Value| {
        let body = json!({"attachments": {"shares": [mount]}});
        let url = "http://node/v1/projects/default/vms/ann";
        let options = "-sS --unix-socket /run/blixard/node.sock -X PATCH -H content-type:application/json";
        ann.words(&format!("curl {options} -d '{body}' {url}"))
    };
    assert!(patch(&mount).contains("only that user or root"));
    mount["offer"]["uid"] = host.vm("ann")["attachments"]["shares"][0]["offer"]["uid"].take();
    assert!(patch(&mount).contains("/own"));
    ann.fails("blixard restart ann", "does not offer it");
    ann.words("blixard ps | grep bob; blixard stop bob; blixard rm bob");
    assert_eq!(bob.words("cat own/secret"), "bobs");
}

fn a_writable_folder_of_a_remote_client_is_refused(host: Host) {
    host.enter(&format!("blixard cluster init --address {}:7440", host.ip()));
    let token = host.enter("blixard -q token create --role user --project default laptop");
    let remote = format!("BLIXARD_TOKEN={token} blixard -H https://{}:7440", host.ip());
    host.enter("mkdir a; echo local >a/file");
    host.fails(&format!("{remote} run -v ./a:/a busybox true"), "./a:/a:copy");
    assert_eq!(host.enter("blixard ps -aq; blixard volume ls -q"), "");
    assert_eq!(host.enter(&format!("{remote} run --rm -v ./a:/a:ro busybox cat /a/file")), "local");
}
