//! What the token of one project sees and gets.

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, a_project_sees_and_changes_nothing_of_another),
    case!(2, the_compose_file_of_a_user_runs_on_one_node),
    case!(1, compose_projects_with_similar_names_do_not_become_one),
];

fn a_project_sees_and_changes_nothing_of_another(c: &Cluster) {
    let (tester, other) = (c.member("test", "admin"), c.in_project("other"));
    c.good("blixard cluster ca >ca.crt");
    tester.run("--name first img serve");
    let _watches = [
        "blixard ps -A -w >seen-vms",
        "blixard events -A -f >seen-events",
        "curl -sN --cacert ca.crt -H \"Authorization: Bearer $BLIXARD_TOKEN\" >seen-watch \
        $BLIXARD_HOST/v1/watch?kinds=vm,volume,network,job,secret,quota,application",
    ]
    .map(|command| tester.spawn(command));
    c.until("grep first seen-vms; grep first seen-events; grep revision seen-watch");
    other.good("echo value | blixard secret set hidden-secret; blixard network create hidden-net");
    other.run("--name hidden-vm -v hidden-data:/data -p 8080:80 img serve");
    other.good("blixard quota set --vms 9; blixard snapshot hidden-vm s; blixard restore --stop hidden-vm s");
    other.good("blixard run --pull never --name hidden-job --schedule @yearly img serve");
    tester.run("--name mine img serve");
    c.until("for file in seen-*; do grep mine $file; done");

    let lists = "ps -a -A, events -A, stats -A --no-stream, quota ls, volume ls, snapshot ls, network ls, \
        job ls, secret ls, audit";
    let [vm, data] = ["vms/hidden-vm", "volumes/hidden-data"].map(|path| other.get(path)["id"].clone());
    let refused = format!(
        "inspect {vm}, stop {vm}, fork {vm}, volume clone vm:{vm} c, volume clone {data} c, \
        volume export {data} -o x, volume rm {data}, image rm img, quota rm, ps -p other, \
        network allow default other/default, run -d --pull never -p 8080:80 img serve, \
        update mine -p 8080:80, update --dry-run mine -p 8080:80"
    );
    for (commands, is_allowed) in [(lists, true), (&refused, false)] {
        for words in commands.split(", ") {
            let answer = tester.shell(format!("blixard {words}"));
            assert!(answer.is_good == is_allowed && !answer.all.contains("hidden"));
        }
    }
    c.good("! grep hidden seen-*");

    // A project may tag and prune its own images. That must not change what others have.
    c.image("unused", "unused");
    let images = other.good("blixard -o name image ls");
    tester.shell("blixard image tag img new");
    tester.shell("blixard image prune -af");
    assert_eq!(other.good("blixard -o name image ls"), images);
}

fn the_compose_file_of_a_user_runs_on_one_node(c: &Cluster) {
    c.without_mesh();
    let (user, service) = (c.member("test", "user"), "{image: img, command: serve}");
    c.write("compose.yaml", format!("name: shop\nservices: {{db: {service}, web: {service}}}"));
    user.good("blixard compose up -d");
    assert_eq!(user.host_of("shop-web-1"), user.host_of("shop-db-1"));
    user.says("blixard compose up -d", "up to date");
}

fn compose_projects_with_similar_names_do_not_become_one(c: &Cluster) {
    let service = "{image: img, command: serve, volumes: ['data:/data']}";
    c.write("compose.yaml", format!("services: {{db: {service}}}\nvolumes: {{data: }}"));
    let refused = |words: &str| c.fails(format!("blixard compose -p my-shop {words}"), "my_shop");
    c.good("blixard compose -p my_shop up -d");
    ["up -d", "stop", "down -v"].into_iter().for_each(refused);
    c.says("blixard compose -p my_shop up -d", "up to date");
    c.good("blixard compose -p my_shop down");
    ["up -d", "down -v", "run -d db"].into_iter().for_each(refused);
    c.good("blixard compose -p my_shop down -v");
    c.until("blixard compose -p my-shop up -d");
}
