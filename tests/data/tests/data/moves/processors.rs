//! An update of a host takes a processor feature away that saved guests have.

use super::{run_on_n1, until_empty};
use crate::harness::{Case, Cluster, case, until};
use crate::stand_in::processor;

pub const ALL: &[Case] = &[
    case!(1, after_an_update_a_sleeping_vm_boots_and_other_saved_memory_is_refused_by_name_and_kept),
    case!(2, saved_memory_does_not_move_to_a_processor_that_lacks_its_features).long(),
];

const LACKS: &str = "lacks RDSEED";

/// The agent reads the features when it starts, as it does after a boot.
fn set_rdseed(c: &Cluster, host: u32, has_it: bool) {
    c.write(&format!("{host}/processor"), serde_json::to_vec(&processor(has_it)).unwrap());
    c.restart("agent", host);
}

fn until_unfit(c: &Cluster, vm: &str, is_unfit: bool) {
    until("the verdict is reported", || (c.vm(vm)["reason_code"] == "unfit_processor") == is_unfit);
}

fn after_an_update_a_sleeping_vm_boots_and_other_saved_memory_is_refused_by_name_and_kept(c: &Cluster) {
    c.run("--name idle --restart never --idle-suspend 1s img serve");
    c.good("blixard exec idle put /file flushed + sync");
    for vm in ["db", "old", "web"] {
        c.run(format!("--name {vm} img serve"));
        c.good(format!("blixard exec {vm} put /file cached"));
    }
    c.good("blixard snapshot --memory web warm; blixard suspend db old; blixard wait --for asleep idle");
    set_rdseed(c, 1, false);

    until("the sleeping VM has booted", || c.vm("idle")["start"] != 1);
    // The stand-in gives RDSEED to new guests too, so this one would boot after each sleep.
    c.good("blixard update idle --idle-suspend off");
    c.until("blixard exec idle get /file | grep -q flushed");
    c.says("blixard events | grep 'could not wake'", LACKS);

    ["db", "old", "web-warm"].into_iter().for_each(|vm| until_unfit(c, vm, true));
    for words in ["resume db", "start db", "fork db copy", "fork web-warm copy", "restore --stop web warm"] {
        c.fails(format!("blixard {words}"), "lacks RDSEED; if an update of the host");
    }
    for words in ["resume --on n1 db", "fork --node n1 db copy", "stop db"] {
        c.fails(format!("blixard {words}"), "or discard it: blixard kill db");
    }
    assert_eq!((c.vm("web")["phase"].take(), c.vm("web")["start"].take()), ("running".into(), 1.into()));
    c.fails("blixard resume old", "blixard kill old; blixard start old");
    c.good("blixard kill old; blixard start old");
    let found = c.good("blixard doctor || true").split_whitespace().collect::<Vec<_>>().join(" ");
    for (vm, is_listed) in [("db", true), ("web-warm", true), ("old", false)] {
        let line = format!("default/{vm} cannot continue, because the processor {LACKS}");
        assert_eq!(found.contains(&line), is_listed, "{vm}");
    }

    set_rdseed(c, 1, true);
    ["db", "web-warm"].into_iter().for_each(|vm| until_unfit(c, vm, false));
    c.good("blixard resume db; blixard restore --stop web warm");
    ["db", "web"].into_iter().for_each(|vm| c.has(vm, "/file", "cached"));
}

fn saved_memory_does_not_move_to_a_processor_that_lacks_its_features(c: &Cluster) {
    for vm in ["db", "web"] {
        run_on_n1(c, &format!("--name {vm} img serve"));
        c.good(format!("blixard exec {vm} put /file cached"));
    }
    c.good("blixard suspend db; blixard snapshot --memory web warm");
    set_rdseed(c, 1, true);
    set_rdseed(c, 2, false);
    c.fails("blixard migrate --to n2 db", "lacks RDSEED; choose another node, or discard");
    c.fails("blixard migrate --to n2 web-warm", "blixard rm web-warm");
    c.good("blixard stop web");
    c.fails("blixard node drain --wait n1", LACKS);
    assert_eq!(["db", "web-warm"].map(|vm| c.host_of(vm)), [1, 1]);
    c.good("blixard node uncordon n1");

    // The features move with the memory.
    set_rdseed(c, 2, true);
    c.good("blixard node drain --wait n1; blixard node uncordon n1");
    until_empty(c, 1);
    set_rdseed(c, 2, false);
    ["db", "web-warm"].into_iter().for_each(|vm| until_unfit(c, vm, true));
    c.good("blixard migrate --to n1 db; blixard resume db");
    c.has("db", "/file", "cached");
}
