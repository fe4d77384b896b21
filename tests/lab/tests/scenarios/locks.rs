//! Locks, mappings and watchers on files that VMs share with each other and with the host. The guests run the
//! host's `flock` and Python.

use blixard_lab::{Host, eventually, until};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(two_vms_and_the_host_lose_no_increment_and_no_row).long(),
    one_host!(a_wait_for_a_lock_ends_with_a_signal_or_with_the_holder).long(),
    one_host!(watchers_in_a_guest_see_the_changes_of_others).long(),
];

/// The folder of the host that guests have at `/data`.
const DATA: &str = "/srv/app/data";

/// Copies programs of the host to a folder that guests have at `/tools`.
pub fn copy_tools(host: Host, folder: &str, programs: &str) {
    let script = format!(
        r#"set -e; mkdir -p {folder}/lib; cd {folder}
        for name in {programs}; do
            cp -L /usr/bin/$name $(ldd /usr/bin/$name | grep -o '/[^ ]*') lib
            load='PYTHONHOME=/tools exec /tools/lib/ld-linux-x86-64.so.2 --library-path /tools/lib'
            printf '#!/bin/sh\n%s /tools/lib/%s "$@"\n' "$load" $name >$name
            chmod 755 $name
        done"#
    );
    host.sh(&script).good();
}

/// Starts VMs with the folder, the tools, and a shared volume at `/files`.
fn start(host: Host, vms: &[&str]) {
    copy_tools(host, "/srv/app/tools", "flock python3");
    std::fs::write("/srv/app/tools/locks.py", include_str!("locks.py")).unwrap();
    let script = "set -e; cd /srv/app; mkdir -m 777 data; mkdir -p outer/inner; echo 1 >conf
        cp -a /usr/lib/python3.* tools/lib
        cp -L $(ldd tools/lib/python3.*/lib-dynload/_{sqlite3,ctypes}.* | grep -o '=> /[^ ]*' | cut -c4- | sort -u) tools/lib
        chown -hR 1234:1234 .";
    host.sh(script).good();
    host.blixard(&["share", "add", "/srv/app"]).good();
    host.blixard(&["volume", "create", "--shared", "--size", "16M", "files"]).good();
    let parts = ["data:/data", "tools:/tools:ro", "outer:/outer", "outer/inner:/inner", "conf:/conf"];
    let shares = parts.map(|part| format!("--share=app/{part}"));
    for vm in vms {
        host.run_idle(vm, &[&["-v", "files:/files"][..], &shares.each_ref().map(String::as_str)].concat());
    }
}

#[track_caller]
fn inside(host: Host, vm: &str, script: &str) -> String {
    host.exec(vm, &["sh", "-ec", script])
}

/// A command of the host that calls a function of `locks.py`. `who` is a VM or `host`.
fn python(who: &str, call: &str) -> String {
    match who {
        "host" => format!("python3 /srv/app/tools/locks.py {}", call.replace("/data", DATA)),
        vm => format!("blixard exec {vm} /tools/python3 -S /tools/locks.py {call}"),
    }
}

fn together(host: Host, parties: &[&str], call: &str) {
    std::thread::scope(|scope| {
        for who in parties {
            let script = python(who, &format!("{call} {who} {}", parties.len()));
            scope.spawn(move || host.sh(&script).good());
        }
    });
}

fn two_vms_and_the_host_lose_no_increment_and_no_row(host: Host) {
    start(host, &["a", "b"]);
    together(host, &["a", "b", "host"], "count /data/count");
    let counts = host.sh(&format!("cd {DATA}; echo $(cat count.fcntl count.flock count.renamed)")).good();
    assert_eq!(counts, "90 90 90\n");
    together(host, &["a", "b"], "count /files/count");
    let counts = "cd /files; echo $(/tools/flock count.lock cat count.fcntl count.flock count.renamed)";
    assert_eq!(inside(host, "a", counts), "60 60 60\n");

    together(host, &["a", "b", "host"], "insert /data/journal.db");
    assert_eq!(host.sh(&python("host", "check /data/journal.db")).good(), "ok 60\n");

    // A write-ahead log needs shared memory, so it has the connections of one machine.
    inside(
        host,
        "a",
        "setsid /tools/python3 -S /tools/locks.py log_ahead /data/wal.db 9999 >/dev/null 2>&1 &",
    );
    host.until(&format!("test -e {DATA}/wal.db.open"));
    for who in ["b", "host"] {
        host.sh(&python(who, "log_ahead /data/wal.db 0")).refused(1, &["sqlite3.OperationalError"]);
    }

    inside(host, "a", "echo text >/files/mapped; setsid sleep 9999 <>/files/mapped >/dev/null 2>&1 &");
    until("a has the file open", || inside(host, "a", "ls -l /proc/[0-9]*/fd/0 || :").contains("mapped"));
    assert_eq!(host.sh(&python("b", "map_file /files/mapped rb")).good(), "text\n");
    host.sh(&python("b", "map_file /files/mapped r+b")).refused(1, &["No such device"]);
    assert_eq!(inside(host, "b", "cat <>/files/mapped"), "text\n");

    host.blixard(&["kill", "a"]).good();
    host.until(&python("b", "log_ahead /data/wal.db 0"));
    assert_eq!(host.sh(&python("host", "check /data/wal.db")).good(), "ok 3\n");
}

fn a_wait_for_a_lock_ends_with_a_signal_or_with_the_holder(host: Host) {
    start(host, &["a", "b"]);
    let is_free = || host.sh(&format!("flock -n {DATA}/lock true")).code == 0;
    inside(host, "a", "exec 3<>/data/lock; /tools/flock 3; setsid sleep 9999 >/dev/null 2>&1 &");
    assert!(!is_free());
    assert_eq!(inside(host, "b", "/tools/flock -w 1 -E 42 /data/lock true || echo $?"), "42\n");
    let waits = "until grep -q request_wait /proc/$!/wchan && ls -l /proc/$!/fd | grep -q data/lock; do sleep .1; done";
    let killed = format!("/tools/flock /data/lock true & {waits}; sleep 1; kill -9 $!; wait $! || echo $?");
    assert_eq!(inside(host, "b", &killed), "137\n");

    // A stop interrupts the wait too, which must then continue.
    let waiter = format!(
        "setsid /tools/flock /data/lock touch /data/got >/dev/null 2>&1 & {waits}; sleep 1; kill -STOP $!
        until grep -q 'State:.T' /proc/$!/status; do sleep .1; done; kill -CONT $!; {waits}"
    );
    inside(host, "b", &waiter);
    host.blixard(&["suspend", "b"]).refused(1, &["a wait for a lock"]);
    host.blixard(&["suspend", "a"]).refused(1, &["holds a lock"]);
    host.sh(&format!("test ! -e {DATA}/got")).good();
    host.blixard(&["kill", "a"]).good();
    host.until(&format!("test -e {DATA}/got"));
    until("b has given the lock up", is_free);

    // A database would show another holder, so its lock survives a suspension.
    inside(host, "b", "setsid /tools/python3 -S /tools/locks.py hold /data/db 9999 >/dev/null 2>&1 &");
    host.until(&format!("test -s {DATA}/db"));
    let can_lock = || host.sh(&python("host", "hold /data/db 0")).code == 0;
    assert!(!can_lock());
    host.blixard(&["suspend", "b"]).good();
    until("the daemon has ended", can_lock);
    host.blixard(&["resume", "b"]).good();
    assert!(!can_lock());
    host.blixard(&["suspend", "b"]).good();
    host.sh(&format!("echo host >>{DATA}/db")).good();
    let answer = host.blixard(&["resume", "b"]);
    assert!(answer.code != 0 && answer.err.contains("the file db open, which has changed"), "{answer:?}");
}

fn watchers_in_a_guest_see_the_changes_of_others(host: Host) {
    start(host, &["a", "b"]);
    let on_host = |script: &str| host.sh(&format!("set -e; cd {DATA}; {script}")).good();
    on_host("mkdir -p deep/src; echo 1 >app.js; echo 1 >deep/src/single; echo 1 >asleep; chown -R 1234 .");
    let watch = "/tools/python3 -S /tools/locks.py watch /data /files /conf /data/deep/src/single";
    inside(host, "a", &format!("setsid {watch} >/events 2>&1 &"));
    let sees = |events: &[&str]| {
        let has_all = |seen: &String| events.iter().all(|event| seen.lines().any(|line| line == *event));
        eventually(&format!("a sees {events:?}"), || inside(host, "a", "cat /events"), has_all);
    };
    sees(&["watching"]);
    // Only the watched file itself stays in the guest's cache.
    inside(host, "a", "echo 2 >/proc/sys/vm/drop_caches; echo 2 >/proc/sys/vm/drop_caches; cat /data/app.js");

    on_host("echo 2 >app.js; echo 2 >deep/src/single");
    sees(&["modify /data/app.js", "close_write /data/app.js", "modify /data/deep/src/single"]);
    assert_eq!(inside(host, "a", "cat /data/app.js; ls /data"), "2\napp.js\nasleep\ndeep\n");
    on_host("for file in app.js deep/src/single; do echo saved >$file.swp; mv $file.swp $file; done");
    sees(&["create /data/app.js", "delete_self /data/deep/src/single"]);
    assert_eq!(inside(host, "a", "cat /data/app.js /data/deep/src/single"), "saved\nsaved\n");
    on_host(
        "mkdir new; ln -s new link; mv deep moved; echo 3 >moved/src/single; rm app.js; chmod 604 asleep",
    );
    sees(&["create /data/new", "create /data/link", "delete /data/deep", "create /data/moved"]);
    sees(&["delete /data/app.js", "attrib /data/asleep"]);
    let files = inside(host, "a", "cd /data; ls; cat moved/src/single asleep; stat -c %a asleep");
    assert_eq!(files, "asleep\nlink\nmoved\nnew\n3\n1\n604\n");
    assert_eq!(on_host("ls; cat moved/src/single"), "asleep\nlink\nmoved\nnew\n3\n");

    on_host("echo longer >../conf");
    sees(&["modify /conf"]);
    // The guest caches a file separately for each of two mounts that overlap.
    inside(host, "a", "echo 1 >/inner/file; cat /outer/inner/file; echo longer >/inner/file");
    until("both mounts agree", || inside(host, "a", "cat /conf /outer/inner/file") == "longer\nlonger\n");

    inside(host, "b", "echo b >/files/upload");
    sees(&["create /files/upload", "close_write /files/upload"]);
    inside(host, "b", "mv /files/upload /files/done");
    sees(&["delete /files/upload", "create /files/done"]);
    // The guest's own change comes once, and not again from the host.
    inside(host, "a", "mkdir /files/own");
    inside(host, "b", "rm /files/done");
    sees(&["delete /files/done"]);
    assert_eq!(inside(host, "a", "grep /files/own /events"), "create /files/own\n");

    host.blixard(&["suspend", "a"]).good();
    on_host("echo 2 >asleep");
    host.blixard(&["resume", "a"]).good();
    sees(&["modify /data/asleep"]);
    on_host("touch awake");
    sees(&["create /data/awake"]);
    assert_eq!(inside(host, "a", "cat /data/asleep"), "2\n");

    let switches =
        "grep -h ^voluntary $(dirname $(grep -l 'shared files' /proc/1/task/*/comm | head -1))/status";
    until("init rests", || {
        inside(host, "a", &format!("a=$({switches}); sleep 2; [ \"$a\" != \"$({switches})\" ] || echo same"))
            == "same\n"
    });
}
