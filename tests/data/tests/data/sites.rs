//! Contexts, and copies between two clusters: `a` has host 1 and perhaps host 2, and `b` has host 3.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::harness::{Case, Cluster, User, case, until};

pub const ALL: &[Case] = &[
    case!(1, contexts_choose_the_cluster_and_keep_their_tokens_apart),
    case!(2, a_vm_goes_to_another_cluster_and_back_with_all_its_data),
    case!(1, what_the_target_lacks_is_refused_before_anything_is_created),
    case!(1, a_broken_copy_is_never_used_and_can_be_repeated),
    case!(1, neither_the_original_nor_the_volume_of_another_vm_counts_as_a_copy),
    case!(1, the_copy_of_a_vm_changes_no_name_of_an_image),
    case!(1, the_copy_of_a_vm_runs_what_the_original_runs),
];

/// Starts the cluster `b`, adds both contexts, and returns the administrator of `b`.
fn two_sites(c: &Cluster) -> User {
    let b = c.add_cluster(3);
    c.write("token", b.good("blixard -q token create --role admin --ttl 1d all"));
    c.good("blixard context add a; blixard context add b -H https://127.0.0.1:7443 --token-stdin <token");
    b
}

/// All that a copy could create or change.
fn contents(user: &User) -> Value {
    let fields = |words: &str| -> Vec<Value> {
        user.list(words)
            .iter()
            .map(|it| json!([it["name"], it["id"], it["generation"], it["digest"]]))
            .collect()
    };
    json!([fields("ps -a"), fields("volume ls"), fields("image ls")])
}

fn names(user: &User, list: &str) -> String {
    user.good(format!("blixard -o name {list}")).replace('\n', " ")
}

fn contexts_choose_the_cluster_and_keep_their_tokens_apart(c: &Cluster) {
    let b = two_sites(c);
    assert_eq!(c.good("stat -c %a .config/blixard .config/blixard/*"), "700\n600");
    let node = "blixard -o name node ls";
    c.says("blixard context use b", "unset BLIXARD_HOST");
    assert_eq!(c.good(format!("{node}; {node} --context b; BLIXARD_CONTEXT=b {node}")), "n1\nn3\nn1");
    assert_eq!(
        c.good(format!("unset BLIXARD_HOST; {node}; BLIXARD_CONTEXT=a {node}; blixard context show")),
        "n3\nn1\nb"
    );
    c.fails("blixard --context c ps", "the known ones are: default, a, b");
    c.fails("blixard context add b -H /other.sock --no-check", "--replace");
    c.fails("blixard context rm b", "current context");

    // An address gets no stored token, and no cluster gets the token of another one.
    c.fails("unset BLIXARD_HOST; blixard -H https://127.0.0.1:7443 ps", "a token is needed");
    c.fails(
        "blixard context add c -H https://127.0.0.1:7441 --token-stdin <token",
        "does not belong to the cluster",
    );
    c.good("BLIXARD_TOKEN=$(blixard -q token create --role viewer other) blixard --context b ps");
    c.good(
        "secret=$(cut -d. -f4 token); (blixard context ls -o json; blixard context inspect b) >shown
        grep -q 7443 shown; if grep -q $secret shown; then exit 1; fi",
    );
    c.good(
        "for n in 1 2 3 4 5 6; do blixard context add x$n & done; wait; blixard context rm x1 x2 x3 x4 x5 x6",
    );

    // The console shows the cluster of the context.
    let _ui = c.spawn("blixard --context b ui --no-open >link 2>said");
    c.until("grep -q http link");
    c.good("grep -q https://127.0.0.1:7443 said");

    c.good("blixard volume create one; blixard --context b volume create two");
    b.in_project("shop").good("blixard volume create three");
    c.good("blixard context add shop -p shop -H https://127.0.0.1:7443 --token-stdin <token");
    let all = "unset BLIXARD_PROJECT; blixard volume ls --all-contexts=1m";
    assert_eq!(c.good(format!("{all} -q")), "a/one\nb/two\nshop/three");
    assert_eq!(c.good(format!("{all} | awk '{{print $1, $2}}'")), "CONTEXT NAME\na one\nb two\nshop three");
    let lists = "ps -A, images, node ls, network ls, kernel list, job ls, secret ls, backup ls, snapshot ls, \
        token ls, cluster token ls, compose ls";
    for list in lists.split(", ") {
        assert!(c.json(format!("{list} --all-contexts=1m")).is_array(), "{list}");
    }
    c.fails("blixard volume rm one --all-contexts", "only works with lists");
    c.fails("blixard compose ls --format json --all-contexts", "use -o");
    c.fails("blixard ps -w --all-contexts", "--watch");

    c.kill("node", 3);
    let partial = c.shell(format!("{all} -o json || echo exit $? >&2"));
    let listed: Value = serde_json::from_str(&partial.out).unwrap();
    assert_eq!(
        (&listed[0]["context"], &listed[0]["name"], &listed[1]),
        (&json!("a"), &json!("one"), &Value::Null)
    );
    for text in [r#""context":"b""#, "lacks 2 of 3 contexts (b, shop)", "exit 8"] {
        assert!(partial.all.contains(text), "{text}");
    }
}

fn a_vm_goes_to_another_cluster_and_back_with_all_its_data(c: &Cluster) {
    let b = two_sites(c);
    c.good("blixard network create back; printf x | blixard secret set key");
    b.good("blixard network create back; printf y | blixard secret set key");
    c.good("blixard volume create data --size 2G --node n2; blixard volume create logs");
    let options = "--network back --secret key -e MODE=fast -p 127.0.0.1:8080:80 --restart on-failure";
    c.run(format!("--name db --constraint node=n2 -v data:/data -v logs:/logs {options} img serve"));
    c.good("blixard exec db put /a root + put /data/a orders + put /logs/a lines + fill /data 1900 2 7");
    let digest = c.good("blixard exec db digest /data 1899 4");
    c.fails("blixard copy db --to b", "only a stopped one");
    c.good("blixard stop db");
    // The name of the image means something else in both clusters by now.
    c.image("img", "newer");
    b.image("img --common", "of-b");

    let before = contents(c);
    c.says("blixard copy db --to b --without constraints", "The image of the copy has the name copy-");
    assert_eq!(contents(c), before, "the source");
    assert_eq!((names(&b, "ps -a"), names(&b, "volume ls")), ("db".into(), "data logs".into()));
    let (mut original, mut copy) = (c.vm("db"), b.vm("db"));
    for vm in [&mut original, &mut copy] {
        (vm["spec"]["image"], vm["spec"]["placement"]["constraints"]) = (Value::Null, Value::Null);
    }
    for field in ["spec", "attachments", "secrets", "image_digest"] {
        assert_eq!(copy[field], original[field], "{field}");
    }
    assert_eq!(b.get("volumes/logs")["grows"], true);
    let used_kib: u64 = c.good(format!("du -k {} | cut -f1", b.file_of("volumes/data"))).parse().unwrap();
    assert!(used_kib < 16 << 10, "2 GiB with 2 MiB of data take {used_kib} KiB");

    let copied = contents(&b);
    c.says("blixard copy db --to b --without constraints", "has this VM already");
    c.says("blixard volume copy data --to b", "has this volume already");
    assert_eq!(contents(&b), copied);
    b.good("blixard start db");
    b.has("db", "/version /a /data/a /logs/a", "img\nroot\norders\nlines");
    assert_eq!(b.good("blixard exec db digest /data 1899 4"), digest);
    b.good("blixard exec db put /a later + put /data/a more; blixard stop db");
    c.fails("blixard copy db --to b --without constraints", "another VM has the name");
    c.fails("blixard volume copy data --to b", "with other content");

    // Node 1 of `a` passes the data on to node 2.
    c.good("blixard node cordon n1; blixard --context b copy db --to a --name home --without ports");
    c.good("blixard start home db");
    c.has("home", "/version /a /data/a /logs/a", "img\nlater\nmore\nlines");
    c.has("db", "/a /data/a", "root\norders");

    // A member of one project copies a snapshot, an image, and a VM that has never run.
    c.write("token", b.member("shop", "user").token.unwrap());
    c.good("blixard context add shop -p shop -H https://127.0.0.1:7443 --token-stdin <token");
    c.good("blixard volume snapshot data old; blixard volume copy data@old --to shop");
    c.good("blixard image copy img --to shop");
    c.good("blixard create --name new -m 64M --disk 64M -v fresh:/data img serve");
    c.until("blixard volume inspect fresh | grep -q '\"exists\": true'");
    c.good("blixard copy new --to shop");
    let shop = b.in_project("shop");
    shop.good("blixard start new");
    shop.has("new", "/version", "newer");
    shop.run("--name reader -v data:/data img serve");
    shop.has("reader", "/data/a", "orders");
    assert_ne!(b.get("/v1/images/img")["digest"], shop.get("images/img")["digest"], "the common one stays");
}

fn what_the_target_lacks_is_refused_before_anything_is_created(c: &Cluster) {
    let b = two_sites(c);
    c.good("blixard network create --internal back; printf x | blixard secret set key");
    c.run("--name db --network back --secret key --constraint node=n1 -v data:/data img serve");
    c.good("blixard exec db put /data/a orders; blixard stop db");
    let before = contents(&b);
    let refused = c.shell("blixard copy db --to b").all;
    for text in
        ["no secret \"key\"", "no network \"back\"", "no node has node=n1", "constraints,networks,secrets"]
    {
        assert!(refused.contains(text), "{text}");
    }
    b.good("blixard network create back");
    c.fails("blixard copy db --to b", "internal only in the source");
    c.fails("blixard copy db --to c", "the known ones are: default, a, b");
    c.fails("blixard copy db --to a", "another VM has the name");
    let copy = "blixard copy db --to b --without constraints,networks,secrets";
    c.fails(format!("{copy} --storage fast"), "no storage \"fast\"");
    assert_eq!(contents(&b), before);

    // Without any image, the scheduler answers only when that of the VM has arrived.
    b.good("blixard node cordon n3");
    c.fails(copy, "no node can take the VM");
    assert_eq!(contents(&b), before);

    // Another image is enough for the scheduler to answer.
    b.image("other", "other");
    let before = contents(&b);
    c.fails(copy, "no node can take the VM");
    assert_eq!(contents(&b), before);
    b.good("blixard node uncordon n3; blixard volume create data");
    let before = contents(&b);
    c.fails(copy, "the volume \"data\" exists already");
    assert_eq!(contents(&b), before);

    // A policy against the export of volumes also covers the disks of VMs.
    c.write("stay.cedar", r#"forbid (principal, action == Action::"volume:export", resource);"#);
    c.good(
        "blixard policy put stay.cedar -p default; blixard create --name plain -m 64M --disk 64M img serve",
    );
    c.good("blixard image copy img --to b");
    c.member("default", "user").fails("blixard copy plain --to b", "volume:export");
    assert_eq!(names(&b, "ps -a"), "");

    c.good(format!("blixard policy rm stay -p default; {copy} --name db2"));
    b.good("blixard start db2");
    b.has("db2", "/data/a", "orders");
}

fn neither_the_original_nor_the_volume_of_another_vm_counts_as_a_copy(c: &Cluster) {
    let b = two_sites(c);
    c.run("--name db -v data:/data img serve");
    c.good("blixard exec db put /data/a orders; blixard stop db; blixard volume snapshot data old");
    c.good("blixard volume create unused");
    let before = contents(c);
    for words in ["volume copy data", "volume copy unused", "image copy img"] {
        c.fails(format!("blixard {words} --to a"), "is the original itself");
    }
    c.fails("blixard volume copy data@old --to a", "belongs to the VM \"db\"");
    assert_eq!(contents(c), before);

    c.good(
        "blixard volume copy data --to a --name second; blixard volume copy data --to a --to-project shop",
    );
    c.good("blixard image copy img --to b");
    c.says("blixard image copy img --to b", "has this image already");
    assert_eq!(names(&b, "image ls"), "img");
}

fn the_copy_of_a_vm_changes_no_name_of_an_image(c: &Cluster) {
    let b = two_sites(c);
    // A common image with this name would take it from the default project.
    b.write("version", "own");
    b.good("tar -c version | blixard image import - --name img");
    let own = b.get("images/img");
    c.good("blixard create --name db -m 64M --disk 64M img serve; blixard copy db --to b --to-project shop");
    assert_eq!((names(&b, "image ls"), &b.get("images/img")["digest"]), ("img".into(), &own["digest"]));
    let shop = b.in_project("shop");
    assert!(names(&shop, "image ls").starts_with("copy-"));
    shop.good("blixard start db");
    shop.has("db", "/version", "img");
}

fn the_copy_of_a_vm_runs_what_the_original_runs(c: &Cluster) {
    let b = two_sites(c);
    // These images have the same files, and so the same digest.
    c.write("manifest.json", r#"[{"Config": "config.json", "Layers": ["layer.tar"]}]"#);
    let layer = c.good("mkdir folder; tar -cf layer.tar folder; sha256sum layer.tar | cut -c-64");
    let import = |user: &User, words: &str, mode: &str| {
        let config = json!({
            "architecture": "amd64", "os": "linux",
            "config": {"Cmd": ["serve"], "Env": [format!("MODE={mode}")]},
            "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer}")]},
        });
        user.write("config.json", config.to_string());
        user.good(format!("tar -c manifest.json config.json layer.tar | blixard image import - {words}"));
    };
    import(c, "--name app", "keep");
    import(&b, "--name another", "wipe");
    c.run("--name db app");
    c.good("blixard stop db; blixard copy db --to b");
    assert_eq!(b.vm("db")["image_digest"], b.get("images/another")["digest"]);
    b.good("blixard start db");
    b.until_phase("db", "running");
    assert_eq!(b.good("blixard exec db env MODE"), "keep");

    import(c, "--name app", "wipe");
    c.fails("blixard copy db --to b --name later", "would run something else");
    c.good("blixard update db --image app; blixard copy db --to b --name later");
}

/// What a link does with the first connection that carries more than a MiB in one direction.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Break,
    ChangeByte,
    /// It carries nothing more.
    Hang,
}

/// Adds the context `name`, which leads to a host through a link with this fault. The result tells whether
/// the fault has happened.
fn faulty_link(c: &Cluster, name: &str, host: u32, fault: Fault) -> Arc<AtomicBool> {
    let (listener, happened) = (UnixListener::bind(name).unwrap(), Arc::new(AtomicBool::new(false)));
    let carry = move |mut from: UnixStream, mut to: UnixStream, happened: Arc<AtomicBool>| {
        let (mut buffer, mut carried) = ([0; 4096], 0);
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            carried += count;
            if carried > 1 << 20 && count > 2000 && !happened.swap(true, Ordering::SeqCst) {
                match fault {
                    Fault::Break => break,
                    Fault::ChangeByte => buffer[1000] ^= 1,
                    Fault::Hang => drop(std::io::copy(&mut from, &mut std::io::sink())),
                }
            }
            if to.write_all(&buffer[..count]).is_err() {
                return;
            }
        }
        to.shutdown(Shutdown::Both).and(from.shutdown(Shutdown::Both)).ok();
    };
    let shared = Arc::clone(&happened);
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let far = UnixStream::connect(format!("{host}/api.sock")).unwrap();
            for (from, to) in [(&near, &far), (&far, &near)] {
                let (from, to, happened) =
                    (from.try_clone().unwrap(), to.try_clone().unwrap(), shared.clone());
                thread::spawn(move || carry(from, to, happened));
            }
        }
    });
    c.good(format!("blixard context add {name} -H $PWD/{name}"));
    happened
}

fn a_broken_copy_is_never_used_and_can_be_repeated(c: &Cluster) {
    let b = two_sites(c);
    // Only `second` has enough data for a fault, so the disk and `first` have arrived by then.
    c.run("--name db -v first:/first -v second:/second img serve");
    c.good("blixard exec db put /a root + put /first/a one + put /second/a two + fill /second 20 8 7");
    let digest = c.good("blixard exec db digest /second 1 63 + sync; blixard -q stop db >/dev/null");
    let before = contents(c);

    for (name, host, fault, reason) in [
        ("cut-a", 1, Fault::Break, "cut-a broke"),
        ("cut-b", 3, Fault::Break, "context cut-b"),
        ("bad-a", 1, Fault::ChangeByte, "does not match its digest"),
    ] {
        faulty_link(c, name, host, fault);
        let (from, to) = if host == 1 { (name, "b") } else { ("a", name) };
        c.fails(format!("blixard --context {from} copy db --to {to}"), reason);
        assert_eq!((names(&b, "ps -a"), names(&b, "volume ls")), (String::new(), "first".into()), "{name}");
    }
    for (name, signal) in [("int-b", Signal::SIGINT), ("kill-b", Signal::SIGKILL)] {
        let hangs = faulty_link(c, name, 3, Fault::Hang);
        let mut copy = c.spawn(format!("blixard copy db --to {name}"));
        until("the link hangs", || hangs.load(Ordering::SeqCst));
        kill(Pid::from_raw(copy.0.id().cast_signed()), signal).unwrap();
        until("the command has ended", || copy.0.try_wait().unwrap().is_some());
        if signal == Signal::SIGINT {
            assert_eq!((copy.0.wait().unwrap().code(), names(&b, "ps -a")), (Some(130), String::new()));
        }
    }
    // The killed command has left its placeholder and an empty volume.
    let placeholder = b.list("ps -a").remove(0);
    assert!(placeholder["name"].as_str().unwrap().starts_with("copying-"));
    assert_eq!(placeholder["spec"]["entrypoint"], json!(["/this-copy-is-not-complete"]));
    assert_eq!(placeholder["attachments"]["mounts"], Value::Null);
    let image = names(&b, "image ls");
    b.fails(format!("blixard run -d -m 64M -v second:/second {image} serve"), "import");

    let first = b.get("volumes/first")["id"].clone();
    c.good("blixard copy db --to b");
    assert_eq!((names(&b, "ps -a"), names(&b, "volume ls")), ("db".into(), "first second".into()));
    assert_eq!(b.get("volumes/first")["id"], first, "a complete volume is not sent again");
    assert_eq!(contents(c), before, "the source");
    b.good("blixard start db");
    b.has("db", "/a /first/a /second/a", "root\none\ntwo");
    assert_eq!(b.good("blixard exec db digest /second 1 63 + sync"), digest);

    c.good("head -c 3M /dev/urandom >large; tar -c large | blixard image import - --name large");
    for (name, fault) in [("cut-image", Fault::Break), ("bad-image", Fault::ChangeByte)] {
        faulty_link(c, name, 1, fault);
        c.fails(format!("blixard --context {name} image copy large --to b"), "Error");
        assert_eq!(names(&b, "image ls"), image);
    }
    c.good("blixard image copy large --to b");
    assert_eq!(b.get("images/large")["digest"], c.get("images/large")["digest"]);
}
