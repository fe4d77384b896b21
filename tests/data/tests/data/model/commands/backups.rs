//! The procedures of `docs/how-to/back-up.md`.

use serde_json::json;

use super::applications;
use crate::harness::until;
use crate::model::world::World;

pub fn back_up(w: &mut World) -> Option<()> {
    w.backup.is_none().then_some(())?;
    // The backup must have what the model has.
    w.cluster.catch_up();
    w.cluster.back_up();
    w.cluster.until_formed(3);
    w.backup = Some(w.model.clone());
    Some(())
}

pub fn restore(w: &mut World) -> Option<()> {
    let (c, backup) = (w.cluster, w.backup.take()?);
    c.restore_backup(|| [2, 3].into_iter().for_each(|host| c.kill("node", host)));
    let members = c.good("blixard node ls -q");
    for host in [2, 3] {
        if members.contains(&format!("n{host}")) {
            c.start("node", host);
        } else {
            c.good(format!("mv -T {host}/node $(mktemp -d {host}/node.XXXX)"));
            c.start_with("node", host, &format!("--join {}", c.good("blixard -q cluster token create")));
        }
    }
    c.until_formed(3);
    until("all hosts have answered", || c.json("cluster restore status")["unheard_hosts"] == json!([]));
    w.model.restore_backup(&backup);
    c.good("blixard cluster restore status | sed -n '/token resume/p' | sh -e");
    w.expect_unchanged(|_| true);
    c.good("blixard cluster restore finish --forget-missing --delete-images");
    w.catch_up();
    for vm in w.model.vms(|vm| vm.is_single() && !backup.vms.contains_key(&vm.name)) {
        w.blixard(vm.project, format!("update --restart after-boot {}", vm.name));
    }
    applications::apply_again(w);
    Some(())
}
