//! Each project has the application `PROJECT-site` from a file, and the compose application `PROJECT-shop`.
//! Their VMs have health checks, because a rollout watches other VMs for two seconds.

use serde_json::json;

use crate::model::expected::{EMPTY, PROJECTS, Project, Vm, Volume};
use crate::model::world::World;

/// Applies a file with other replicas, and with or without a second service.
pub fn apply(w: &mut World) -> Option<()> {
    let (project, replicas) = (w.any_project(), 1 + w.dice.below(2));
    let site = format!("{project}-site");
    let service = |replicas| {
        json!({"image": "app", "command": "serve", "memory": "64M", "disk": "64M", "health": "check",
            "replicas": replicas})
    };
    let mut file = json!({"name": site, "vms": {&site: service(replicas)}});
    let mut names: Vec<_> = (1..=replicas).map(|number| format!("{site}-{number}")).collect();
    if w.dice.one_in(2) {
        file["vms"][format!("{site}-extra")] = service(1);
        names.push(format!("{site}-extra-1"));
    }
    w.cluster.write(&format!("{site}.json"), file.to_string());
    deploy(w, project, &site, &format!("apply --prune -f {site}.json"), &names);
    Some(())
}

pub fn compose_up(w: &mut World) -> Option<()> {
    let project = w.any_project();
    let shop = format!("{project}-shop");
    let db = json!({"image": "app", "command": "serve", "mem_limit": "64M", "restart": "always",
        "healthcheck": {"test": "check"}});
    let mut file = json!({"name": shop, "services": {"db": db, "web": db}});
    file["services"]["web"]["depends_on"] = json!(["db"]);
    file["services"]["db"]["volumes"] = json!(["./rows:/data:copy"]);
    w.cluster.write(&format!("{shop}.json"), file.to_string());
    deploy(w, project, &shop, &format!("compose -f {shop}.json up -d"), &services(&shop));
    Some(())
}

pub fn compose_recreate(w: &mut World) -> Option<()> {
    let web = w.any_vm(|vm| vm.name.ends_with("shop-web-1"))?;
    let shop = w.model.vms.remove(&web.name)?.application?;
    deploy(
        w,
        web.project,
        &shop,
        &format!("compose -f {shop}.json up -d --force-recreate web"),
        &services(&shop),
    );
    Some(())
}

pub fn compose_down(w: &mut World) -> Option<()> {
    let web = w.any_vm(|vm| vm.name.ends_with("shop-web-1"))?;
    let shop = web.application?;
    deploy(w, web.project, &shop, &format!("compose -f {shop}.json down"), &[]);
    Some(())
}

/// The fork sees the data of its parent. Neither its writes nor its removal reach the parent.
pub fn fork_service(w: &mut World) -> Option<()> {
    let db = w.any_vm(|vm| vm.name.ends_with("shop-db-1") && vm.is_running)?;
    let name = w.new_name("fork");
    w.blixard(db.project, format!("fork {} {name}", db.name));
    w.expect(Vm { name: name.clone(), id: None, next_image: None, ..db.clone() });
    w.blixard(db.project, format!("rm -f {name}"));
    w.model.vms.remove(&name);
    w.expect(db);
    Some(())
}

/// Applies the last file of each application that has VMs.
pub fn apply_again(w: &mut World) {
    for project in PROJECTS {
        for application in ["site", "shop"].map(|kind| format!("{project}-{kind}")) {
            let names: Vec<_> = members(w, &application).into_iter().map(|vm| vm.name).collect();
            if !names.is_empty() {
                deploy(w, project, &application, &format!("apply --take-over -f {application}.json"), &names);
            }
        }
    }
}

fn services(shop: &str) -> [String; 2] {
    ["db", "web"].map(|service| format!("{shop}-{service}-1"))
}

/// The volume of a folder waits for the next VM of that name.
fn forget(w: &mut World, name: &str) {
    let volume = w.model.vms.remove(name).and_then(|vm| vm.volume);
    w.model.folders.extend(volume.map(|volume| (name.to_owned(), volume)));
}

fn members(w: &World, application: &str) -> Vec<Vm> {
    w.model.vms(|vm| vm.application.as_deref() == Some(application))
}

/// After the command, exactly these VMs run the project's image. Others have left kept disks, unless they
/// were compose services.
#[track_caller]
fn deploy(w: &mut World, project: Project, application: &str, words: &str, names: &[String]) {
    let image = w.image(project);
    // A new image gives a compose service a new VM, unless a restored cluster has yet to take it over.
    let mut replaced = members(w, application);
    replaced.retain(|vm| {
        let is_known = || w.user(project).vm(&vm.name)["spec"]["labels"]["blixard.app"].is_string();
        application.ends_with("shop") && names.contains(&vm.name) && vm.disk.image != image && is_known()
    });
    w.repeatable(project, words);
    for vm in replaced {
        forget(w, &vm.name);
    }
    for vm in members(w, application).iter().filter(|vm| !names.contains(&vm.name)) {
        assert!(w.user(project).vm(&vm.name)["id"].is_null(), "{} still exists", vm.name);
        if !application.ends_with("shop") {
            w.expect_kept(vm);
        }
        forget(w, &vm.name);
    }
    for name in names {
        let mut vm = w.model.vms.remove(name).unwrap_or_else(|| Vm {
            application: Some(application.into()),
            may_move: application.ends_with("site"),
            volume: name.ends_with("shop-db-1").then(|| {
                let new =
                    Volume { name: format!("{application}.dir.rows"), word: EMPTY.into(), snapshot: None };
                w.model.folders.remove(name).unwrap_or(new)
            }),
            ..Vm::new(project, name.clone(), image.clone())
        });
        (vm.disk.image, vm.is_running) = (image.clone(), true);
        w.expect(vm);
    }
}
