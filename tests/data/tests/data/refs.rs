//! What a VM, job, application, snapshot or kept disk refers to exists.

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, a_network_stays_while_a_job_needs_it),
    case!(1, a_snapshot_keeps_its_image_and_a_restore_returns_to_it),
    case!(1, a_node_is_removed_only_when_its_images_are_elsewhere),
    case!(2, disks_keep_the_image_of_their_project_after_its_name_is_gone),
    case!(1, a_kept_disk_brings_its_image_into_another_project),
    case!(1, an_application_without_replicas_keeps_what_it_needs_until_it_is_deleted),
    case!(1, a_forced_removal_of_a_node_names_what_is_lost),
    case!(2, a_node_with_a_kept_disk_is_removed_only_by_force),
    case!(1, a_root_volume_and_its_copies_keep_their_images),
    case!(1, root_volumes_keep_their_images_after_a_backup_is_restored),
    case!(1, a_rollback_finds_its_image_after_a_clean_up),
    case!(1, a_finished_job_keeps_its_image_from_a_prune),
];

fn a_network_stays_while_a_job_needs_it(c: &Cluster) {
    c.good("blixard network create back");
    c.good("blixard run --pull never --name nightly --schedule @yearly --network back img work");
    c.fails("blixard network rm back", "nightly");
    c.good("blixard job run nightly");
    c.until_phase("nightly-1", "running");
}

fn a_snapshot_keeps_its_image_and_a_restore_returns_to_it(c: &Cluster) {
    c.image("app:1", "one");
    c.image("app:2", "two");
    c.run("--name web app:1 serve");
    c.good("blixard snapshot web before; blixard update --now --pull never --image app:2 web");
    c.has("web", "/version", "two");
    c.good("blixard image prune -af");
    c.says("blixard restore --stop web before", "app:1, instead of app:2");
    c.has("web", "/version", "one");

    // Until its next start, a stopped VM has a disk over its earlier image, or over that of a snapshot.
    c.good("blixard stop web; blixard update --pull never --image app:2 web; blixard snapshot web stopped");
    c.good("blixard start web; blixard stop web; blixard restore web stopped; blixard snapshot web restored");
    c.good("blixard restore web restored; blixard start web");
    c.has("web", "/version", "one");
}

fn disks_keep_the_image_of_their_project_after_its_name_is_gone(c: &Cluster) {
    let user = c.member("team", "user");
    user.image("app", "one");
    user.run("--name web --constraint node=n2 app serve");
    user.good("blixard exec web put /file old; blixard snapshot web before; blixard rm -f web");
    user.image("app", "two");
    user.run("--name new --constraint node=n2 app serve");
    user.good("blixard exec new put /file new; blixard image prune -af");
    user.says("blixard restore --stop new web@before", "instead of app");
    user.has("new", "/version /file", "one\nold");

    user.good("blixard image rm app; blixard image prune -af; blixard stop new");
    user.fails("blixard image rm $(blixard image ls -q | grep sha256)", "the kept disk");
    user.says("blixard volume attach $(blixard volume ls --kept -q) new", "now has the image");
    user.good("blixard start new");
    user.has("new", "/version /file", "two\nnew");

    user.good(
        "blixard rm -f new; blixard snapshot rm web@before; blixard volume rm $(blixard volume ls --kept -q)",
    );
    user.until("blixard image prune -af; test $(blixard image ls -q) = img");
}

fn a_kept_disk_brings_its_image_into_another_project(c: &Cluster) {
    let user = c.member("team", "user");
    user.image("app", "one");
    user.run("--name web app serve");
    user.good(
        "blixard snapshot web empty; blixard exec web put /file orders; blixard restore --stop web empty",
    );
    let disk = user.good("blixard volume ls --kept -q");
    c.run("--name rescue img serve");
    c.good(format!("blixard stop rescue; blixard volume attach {disk} rescue; blixard start rescue"));
    c.has("rescue", "/version /file", "one\norders");
}

fn an_application_without_replicas_keeps_what_it_needs_until_it_is_deleted(c: &Cluster) {
    let web = "image: 'app:latest', command: [serve], replicas: 1, network: back, secrets: [key], volumes: ['data:/data']";
    c.write("shop.yaml", format!("name: shop\nvms:\n  web: {{{web}}}\n"));
    let removals = ["image rm app", "network rm back", "secret rm key", "volume rm data"];
    for end in [
        "blixard delete -f shop.yaml",
        "blixard scale --app shop web=1; blixard stop web-1; blixard rm web-1",
    ] {
        c.image("app", "one");
        c.good("blixard network create back; echo value | blixard secret set key");
        c.good("blixard apply -f shop.yaml; blixard scale web=0; blixard image prune -af");
        for removal in removals.into_iter().chain(["kernel rm default"]) {
            c.fails(format!("blixard {removal}"), "the application shop");
        }
        c.good(end);
        for removal in removals {
            c.good(format!("blixard {removal}"));
        }
    }
}

/// Lets `n2` join over a link on which the image `big` takes 16 s.
fn join_slowly(c: &Cluster) {
    c.good("head -c 8M /dev/urandom >file; tar -c file | blixard image import - --name big");
    c.good("ip link set lo mtu 1500; tc qdisc add dev lo root tbf rate 4mbit burst 256k latency 20ms");
    c.add_host(2);
    c.good("blixard node drain n1");
}

fn a_forced_removal_of_a_node_names_what_is_lost(c: &Cluster) {
    join_slowly(c);
    c.says("blixard node rm --force n1", "the image big");
}

fn a_node_is_removed_only_when_its_images_are_elsewhere(c: &Cluster) {
    join_slowly(c);
    c.good("blixard node rm n1");
    c.power_off(&[1]);
    c.on(2).good("blixard image save big -o saved.tar");
    c.on(2).run("big serve");
}

fn a_node_with_a_kept_disk_is_removed_only_by_force(c: &Cluster) {
    c.run("--name db --constraint node=n2 img serve");
    c.request("DELETE", "/v1/projects/default/vms/db?force=true&keep_disk=stays", &[]);
    c.until("blixard volume ls --kept | grep db");
    c.fails("blixard node rm n2", "may be the only copy");
    c.says("blixard node rm --force n2", "the kept disk");
}

fn a_root_volume_and_its_copies_keep_their_images(c: &Cluster) {
    c.image("app:1", "one");
    c.run("--name web -v root:/ app:1 serve");
    c.good("blixard exec web put /file old; blixard rm -f web; blixard image prune -af");
    c.run("--name web -v root:/ app:1 serve");
    c.has("web", "/version /file", "one\nold");

    c.image("app:2", "two");
    c.good("blixard volume snapshot root before; blixard update --now --pull never --image app:2 web");
    c.good("blixard exec web put /file new; blixard rm -f web");
    for step in [
        "blixard volume ls",
        "blixard volume restore root before; blixard snapshot rm root@before",
        "blixard volume adopt $(blixard volume ls --kept -q) newer",
    ] {
        c.good(step);
        assert_eq!(c.good("blixard image prune -af"), "");
    }
    c.run("--name web -v newer:/ app:2 serve");
    c.has("web", "/version /file", "two\nnew");
    assert_eq!(c.good("blixard volume rm root >/dev/null; blixard image prune -af"), "app:1");
}

fn root_volumes_keep_their_images_after_a_backup_is_restored(c: &Cluster) {
    c.image("known", "one");
    c.image("newer", "two");
    c.good("blixard volume create known");
    c.back_up();
    for name in ["known", "newer"] {
        c.run(format!("--name {name} -v {name}:/ {name} serve"));
        c.good(format!("blixard rm -f {name}"));
    }
    c.restore_backup(|| ());
    c.until("blixard volume ls -q | grep newer");
    c.until("blixard cluster restore finish");
    assert_eq!(c.good("blixard image prune -af"), "img");
}

fn a_rollback_finds_its_image_after_a_clean_up(c: &Cluster) {
    for version in ["one", "two", "three"] {
        c.image(version, version);
        c.write("shop.yaml", format!("name: shop\nvms:\n  web: {{image: {version}, command: [serve]}}\n"));
        c.good("blixard apply -f shop.yaml");
    }
    assert_eq!(c.good("blixard image prune -af"), "img\none");
    c.good("blixard image rm two; blixard image prune -af; blixard apply --rollback=shop");
    c.has("web", "/version", "two");
    c.good("blixard image prune -af; blixard apply --rollback=shop");
    c.has("web", "/version", "three");
    c.good("blixard image rm $(blixard image ls -q | grep sha256)");
    assert_eq!(c.good("blixard image ls -q"), "three");
}

fn a_finished_job_keeps_its_image_from_a_prune(c: &Cluster) {
    c.good("blixard run -d --pull never --name once --retries 0 --deadline 10m img work");
    c.until_phase("once-1", "running");
    c.shell("blixard exec once-1 exit 0");
    c.until("! blixard inspect once-1");
    assert_eq!(c.good("blixard image prune -af"), "");
    c.good("blixard job run once");
    c.until_phase("once-2", "running");
}
