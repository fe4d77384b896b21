//! Volumes that will be used together get one node and leave it together, whether or not they have a VM.

use crate::backups::add_target;
use crate::harness::{Case, Cluster, case, host_in};

pub const ALL: &[Case] = &[
    case!(3, a_drain_keeps_the_volumes_of_a_job_and_of_an_application_that_is_down_together),
    case!(2, an_application_starts_as_a_whole_or_not_at_all),
    case!(2, volumes_that_are_apart_are_refused_with_the_command_that_joins_them),
    case!(3, services_that_a_profile_ties_are_drained_live_to_one_node).long(),
    case!(2, volumes_of_a_service_without_replicas_move_together_and_others_alone).long(),
    case!(2, a_restored_volume_returns_to_those_of_its_job).long(),
];

const UP: &str = "blixard compose up -d";
const JOB: &str = "blixard run --pull never -m 64M --disk 64M --name report --schedule '0 3 1 1 *' \
                   -v input:/in -v output:/out img exit 0";

fn write(c: &Cluster, memory: &str, services: &[(&str, &str)]) {
    let line = |(name, more): &(&str, &str)| {
        format!("  {name}: {{image: img, command: work, mem_limit: {memory}, {more}}}")
    };
    let lines = Vec::from_iter(services.iter().map(line)).join("\n");
    c.write("compose.yaml", format!("name: s\nvolumes: {{a: , b: , c: }}\nservices:\n{lines}"));
}

fn hosts<const N: usize>(c: &Cluster, volumes: [&str; N]) -> [u32; N] {
    volumes.map(|name| host_in(&c.get(format!("volumes/{name}"))))
}

fn a_drain_keeps_the_volumes_of_a_job_and_of_an_application_that_is_down_together(c: &Cluster) {
    c.good(format!("blixard node cordon n2 n3; {JOB}; blixard job run -f report"));
    write(c, "64m", &[("db", "volumes: ['a:/rows', 'b:/journal']")]);
    c.good(format!("{UP}; blixard exec s-db-1 put /rows/file orders + sync; blixard compose down"));
    c.good("blixard node uncordon n2 n3; blixard node drain --wait n1; blixard node uncordon n1");
    let [input, output, rows, journal] = hosts(c, ["input", "output", "s-a", "s-b"]);
    assert!(input == output && rows == journal && input != 1 && rows != 1);
    c.good(format!("blixard job run -f report; {UP}"));
    c.has("s-db-1", "/rows/file", "orders");
}

fn an_application_starts_as_a_whole_or_not_at_all(c: &Cluster) {
    let own = [("x", "volumes: ['a:/d:ro']"), ("y", "volumes: ['b:/d:ro']"), ("z", "volumes: ['c:/d:ro']")];
    let is_empty = || c.list("ps -a").is_empty() && c.get("volumes")["items"].as_array().unwrap().is_empty();
    c.without_mesh();
    write(c, "1500m", &own);
    c.fails(UP, "it must be on the node of \"s-x-1\"");
    assert!(is_empty());

    c.with_mesh(2);
    let tool = ("tool", "profiles: [tools], volumes: ['a:/a', 'b:/b', 'c:/c']");
    write(c, "1500m", &[own[0], own[1], own[2], tool]);
    c.fails(UP, "because of the service \"tool\" of \"s\"");
    assert!(is_empty());

    write(c, "1500m", &own);
    c.good(UP);
    assert_eq!(c.list("ps").len(), 3);
    let all = hosts(c, ["s-a", "s-b", "s-c"]);
    assert!(all.contains(&1) && all.contains(&2), "{all:?}");
}

fn volumes_that_are_apart_are_refused_with_the_command_that_joins_them(c: &Cluster) {
    let join = "blixard volume move output --node n1";
    c.good(
        "blixard volume create --size 16M --node n1 input; blixard volume create --size 16M --node n2 output",
    );
    c.fails(JOB, "the volume \"input\" is on node n1, and \"output\" on n2");
    c.fails(JOB, join);
    c.fails("blixard run -d --pull never -v input:/in -v output:/out img serve", join);
    let file = "name: app\nvms:\n  web: {image: img, command: serve}\n  \
                worker: {image: img, command: serve, volumes: ['input:/in', 'output:/out']}";
    c.write("app.yaml", file);
    c.fails("blixard apply -f app.yaml", join);
    assert!(c.list("ps -a").is_empty());
    // The node may still be creating the volume.
    c.until(join);
    c.good(JOB.replace("--name", "--constraint node=n1 --name"));
    c.good("blixard job run -f report");
    c.until("[ -z \"$(blixard ps -aq)\" ]");
    c.fails("blixard volume move input --node n2", "the job \"report\" needs the volume");
}

fn services_that_a_profile_ties_are_drained_live_to_one_node(c: &Cluster) {
    c.with_mesh(3);
    let tool = ("tool", "profiles: [tools], volumes_from: ['x:ro'], volumes: ['b:/b:ro']");
    write(c, "64m", &[("x", "volumes: ['a:/a']"), ("y", "volumes: ['b:/b']"), tool]);
    c.good(format!("{UP} --wait"));
    let [from, other] = hosts(c, ["s-a", "s-b"]);
    assert_eq!(from, other);
    c.good("blixard scale y=0; blixard scale y=1");
    c.fails("blixard migrate s-x-1", "are used together");
    c.good(format!("blixard node drain --wait n{from}"));
    let [to, other] = hosts(c, ["s-a", "s-b"]);
    assert!(to == other && to != from);
    assert!(["s-x-1", "s-y-1"].iter().all(|vm| c.vm(vm)["start"] == 1));
}

fn volumes_of_a_service_without_replicas_move_together_and_others_alone(c: &Cluster) {
    c.with_mesh(2);
    write(c, "64m", &[("db", "volumes: ['a:/a', 'b:/b']"), ("web", "volumes: ['c:/c']")]);
    c.good(format!("blixard node cordon n2; {UP}; blixard node uncordon n2; blixard compose scale db=0"));
    c.good("blixard volume move s-a --node n2");
    assert_eq!(hosts(c, ["s-a", "s-b", "s-c"]), [2, 2, 1]);
    c.good("blixard compose scale db=1; blixard compose down");
    c.until("blixard volume move s-b --node n1");
    c.good("blixard volume move s-c --node n2");
    assert_eq!(hosts(c, ["s-a", "s-b", "s-c"]), [1, 1, 2]);
}

fn a_restored_volume_returns_to_those_of_its_job(c: &Cluster) {
    add_target(c);
    c.good(format!("blixard node cordon n2; {JOB}; blixard job run -f report; blixard node uncordon n2"));
    c.until("[ -z \"$(blixard ps -aq)\" ]");
    c.good("blixard backup create volume:output; blixard volume move input --node n2");
    c.good("blixard job rm report; blixard volume rm output");
    c.good(format!("{JOB}; blixard backup restore volume:output"));
    assert_eq!(hosts(c, ["input", "output"]), [2, 2]);
    c.good("blixard job run -f report");
}
