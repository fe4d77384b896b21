//! A VM gets a disk and its image together, also if its node crashes.

use nix::sys::signal::Signal;

use crate::harness::{Case, Cluster, case, stays, until};

pub const ALL: &[Case] = &[
    case!(1, a_vm_does_not_start_until_an_interrupted_restore_is_repeated),
    case!(1, a_vm_that_got_a_kept_disk_during_a_crash_starts_once_it_has_the_image),
    case!(1, an_attach_that_the_agent_never_saw_can_be_repeated),
    case!(1, a_vm_starts_as_before_if_the_agent_refuses_the_disk),
    case!(1, a_clone_and_a_kept_root_volume_bring_their_image),
    case!(1, a_restore_over_the_same_image_does_not_undo_an_update),
    case!(1, a_vm_that_was_just_created_gets_a_disk),
];

const UNFINISHED: &str = "has not finished";

/// Leaves `web` stopped with `app:2`, and with the snapshot `s` over `app:1`.
fn upgrade(c: &Cluster) {
    c.image("app:1", "one");
    c.image("app:2", "two");
    c.run("--name web app:1 serve");
    c.good("blixard exec web put /file old; blixard snapshot web s");
    c.good("blixard update --now --pull never --image app:2 web");
    c.good("blixard exec web put /file new; blixard stop web");
}

/// Restores that snapshot too. Returns the id of the disk over `app:2`.
fn roll_back(c: &Cluster) -> String {
    upgrade(c);
    c.good("blixard restore web s");
    kept(c)
}

fn kept(c: &Cluster) -> String {
    c.good("blixard volume ls --kept -q")
}

/// Kills the node while the stopped agent has its request.
fn crash_during(c: &Cluster, command: &str) {
    c.signal("agent", 1, Signal::SIGSTOP);
    let client = c.spawn(command);
    until("the exchange has begun", || c.quietly("blixard update --label a=b web").all.contains(UNFINISHED));
    c.fails("blixard start web", UNFINISHED);
    drop(client);
    c.kill("node", 1);
}

/// Lets the agent give `web` the disk with this word while the node is dead.
fn exchange_without_node(c: &Cluster, command: &str, word: &str) {
    let disk = format!("1/agent/volumes/{}.img", c.vm("web")["id"].as_str().unwrap());
    crash_during(c, command);
    c.signal("agent", 1, Signal::SIGCONT);
    c.until(format!("head -c 1024 {disk} | grep -aq '\"{word}\"'"));
    c.start("node", 1);
    c.until_serves(1);
}

fn a_vm_does_not_start_until_an_interrupted_restore_is_repeated(c: &Cluster) {
    upgrade(c);
    exchange_without_node(c, "blixard restore web s", "old");
    for words in
        ["start web", "restart web", "start --rescue web", "snapshot web t", "update --restart always web"]
    {
        c.fails(format!("blixard {words}"), UNFINISHED);
    }
    let first = kept(c);
    c.good("blixard restore web s; blixard start web");
    c.has("web", "/version /file", "one\nold");

    // The copy of the interrupted attempt is a kept disk now.
    c.good(format!("blixard stop web; blixard volume rm {first}"));
    c.good(format!("blixard volume attach {} web; blixard start web", kept(c)));
    c.has("web", "/version /file", "one\nold");
}

fn a_vm_that_got_a_kept_disk_during_a_crash_starts_once_it_has_the_image(c: &Cluster) {
    let attach = format!("blixard volume attach {} web", roll_back(c));
    exchange_without_node(c, &attach, "new");
    c.fails(&attach, "there is no");
    c.good("blixard image prune -af");
    c.fails("blixard start web", "blixard update --image app:2 web");
    c.good("blixard update --pull never --image app:2 web; blixard start web");
    c.has("web", "/version /file", "two\nnew");
}

fn an_attach_that_the_agent_never_saw_can_be_repeated(c: &Cluster) {
    let attach = format!("blixard volume attach {} web", roll_back(c));
    crash_during(c, &attach);
    c.power_off(&[1]);
    c.boot(&[1]);
    c.fails("blixard start web", UNFINISHED);
    c.until(&attach);
    c.good("blixard start web");
    c.has("web", "/version /file", "two\nnew");
}

fn a_vm_starts_as_before_if_the_agent_refuses_the_disk(c: &Cluster) {
    upgrade(c);
    c.good("rmdir 1/agent/kept; touch 1/agent/kept");
    c.fails("blixard restore web s", "cannot write the description");
    c.good("blixard start web");
    c.has("web", "/version /file", "two\nnew");
}

fn a_clone_and_a_kept_root_volume_bring_their_image(c: &Cluster) {
    upgrade(c);
    c.good("blixard volume clone web@s copy");
    c.run("--name other -v root:/ app:2 serve");
    c.good("blixard volume snapshot root empty; blixard exec other put /file root; blixard rm -f other");
    c.good("blixard volume restore root empty");
    until("the volume is kept", || !kept(c).is_empty());
    let root = kept(c);
    c.request("POST", "/v1/projects/default/volumes/copy:restore", br#"{"vm": "web"}"#);
    c.good("blixard start web");
    c.has("web", "/version /file", "one\nold");
    c.good(format!("blixard stop web; blixard volume attach {root} web; blixard start web"));
    c.has("web", "/version /file", "two\nroot");
}

fn a_restore_over_the_same_image_does_not_undo_an_update(c: &Cluster) {
    upgrade(c);
    c.good("blixard snapshot web t");
    c.signal("agent", 1, Signal::SIGSTOP);
    let _client = c.spawn("sh -c 'blixard restore web t && touch restored'");
    stays(2, "the restore waits for the agent", || c.good("find . -maxdepth 1 -name restored").is_empty());
    let _update = c.spawn("blixard update --pull never --image app:1 web");
    until("the image has changed", || c.vm("web")["spec"]["image"] == "app:1");
    c.signal("agent", 1, Signal::SIGCONT);
    c.until("test -e restored");
    assert_eq!(c.vm("web")["spec"]["image"], "app:1");
}

fn a_vm_that_was_just_created_gets_a_disk(c: &Cluster) {
    upgrade(c);
    c.signal("agent", 1, Signal::SIGSTOP);
    // The plan with the second VM is sent only when the agent has confirmed the one with the first.
    c.good("for vm in first second; do blixard create --pull never --disk 64M --name $vm app:1 serve; done");
    let _client = c.spawn("sh -c 'blixard restore second web@s; echo $? >code'");
    stays(1, "the restore waits", || !c.quietly("test -e code").is_good);
    c.signal("agent", 1, Signal::SIGCONT);
    c.until("test -s code");
    c.good("grep -x 0 code; blixard start second");
    c.has("second", "/file", "old");
}
