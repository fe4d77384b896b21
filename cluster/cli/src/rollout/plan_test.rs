//! Plans for files and the VMs that exist.

use blixard_api::VmId;
use blixard_api::application_spec::{DATA, DiskData, FILES, InactiveService, ServiceSpec};
use blixard_api::image::ImageView;
use blixard_api::job::JobView;
use blixard_api::placement::OnNodeLoss;
use blixard_api::rollout::progress::{Order, Trial, Trials};
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_api::vm::{Desired, Phase};
use blixard_manifest::own;
use blixard_manifest::tree::yaml;
use blixard_workflow::plan::compare::plan;
use blixard_workflow::plan::disks::data_of;
use blixard_workflow::plan::jobs::{labels, name};
use blixard_workflow::plan::patch::Template;
use blixard_workflow::plan::present::{Images, Present};
use blixard_workflow::plan::repair::repairs;
use serde_json::json;

use crate::error::CliError;

const FILE: &str = "name: shop\nvms:\n  app:\n    image: shop:1\n    replicas: 2\n    ports: ['80']\n    env: {KEY: a}\n  \
                    db: {image: postgres, volumes: ['data:/data']}\nvolumes: {data: 2G}\nnetworks: [back]";

fn wanted(text: &str) -> Order {
    let application = own::read(&yaml(text).unwrap(), None, &|_| None).unwrap().spec();
    Order { goal: Goal::Apply, application, options: RolloutOptions::default() }
}

fn pruning(order: &Order) -> Order {
    Order { options: RolloutOptions { prune: true, ..RolloutOptions::default() }, ..order.clone() }
}

fn image(name: &str, digest: &str, volume: Option<&str>) -> ImageView {
    let image = json!({
        "name": name, "digest": digest, "size_bytes": 1, "fs": "erofs", "created_at_ms": 1,
        "config": { "volumes": volume.as_slice() },
    });
    serde_json::from_value(image).unwrap()
}

fn job(job: &ServiceSpec, app: &str) -> JobView {
    let mut spec = job.spec.clone();
    spec.labels.extend(labels(job, app));
    serde_json::from_value(json!({
        "id": "01KAJXG0RG0000000000000001", "name": name(job), "project": "default", "spec": spec,
        "settings": job.job, "created_at_ms": 1, "succeeded": 0, "failed": 0, "skipped": 0, "runs": [],
    }))
    .unwrap()
}

/// What a cluster reports after it has created everything.
fn created(Order { application: wanted, .. }: &Order) -> Present {
    let mut present = Present::default();
    for service in &wanted.services {
        for (number, name) in (1..).zip(&service.vms) {
            let mut attachments = service.attachments.clone();
            attachments.ports.iter_mut().for_each(|port| port.host = 32_000 + number);
            let mut spec = Template { wanted, service, is_rollback: false }
                .request(VmId::from_u128(1), name, &present.images)
                .spec;
            if !attachments.mounts.is_empty() || service.on_node_loss.is_none() {
                spec.placement.on_node_loss = OnNodeLoss::Wait;
            }
            let view = json!({
                "id": format!("01KAJXG0RG00000000000000{number:02}"), "name": name, "project": "default",
                "spec": spec, "attachments": attachments, "generation": 1,
                "created_at_ms": 1, "desired": "running", "phase": "running", "epoch": 1, "start": 1,
                "image_digest": "sha256:1",
            });
            present.vms.push(serde_json::from_value(view).unwrap());
        }
    }
    for volume in &wanted.volumes {
        let view = json!({
            "id": "01KAJXG0RG0000000000000001", "project": "default", "name": volume.name, "size_mib": 2048,
            "generation": 1, "created_at_ms": 1, "exists": true,
        });
        present.volumes.insert(volume.name.clone(), serde_json::from_value(view).unwrap());
    }
    present.jobs = wanted.jobs.iter().map(|entry| job(entry, &wanted.name)).collect();
    let view = blixard_api::network::NetworkView { ipv6_names: true, ..Default::default() };
    present.networks = wanted.networks.iter().map(|network| (network.name.clone(), view.clone())).collect();
    present
}

fn lines_of(order: &Order, present: &Present) -> Vec<String> {
    super::lines::lines(&plan(order, present).unwrap())
}

fn lines(text: &str, present: &Present) -> Vec<String> {
    lines_of(&wanted(text), present)
}

#[test]
fn applying_a_new_application_twice_changes_nothing_the_second_time() {
    let all = lines(FILE, &Present::default());
    assert_eq!(all, ["+ network back", "+ VM app-1 (shop:1)", "+ VM app-2 (shop:1)", "+ VM db (postgres)"]);
    assert_eq!(lines(FILE, &created(&wanted(FILE))), [""; 0]);
}

#[test]
fn changes_name_the_fields_but_not_the_values_of_variables() {
    let present = created(&wanted(FILE));
    let changed = FILE.replace("shop:1", "shop:2").replace("KEY: a", "KEY: secret").replace("2G", "4G");
    let all = lines(&changed, &present);
    assert_eq!(all.len(), 3, "{all:?}");
    assert_eq!(all[0], "~ volume data: size: 2 GiB -> 4 GiB");
    assert_eq!(all[1], "~ VM app-1: env KEY; image: shop:1 -> shop:2");
}

#[test]
fn a_new_image_of_the_same_name_is_a_change_but_another_form_of_the_name_is_not() {
    let mut present = created(&wanted(FILE));
    assert_eq!(lines(&FILE.replace("postgres", "docker.io/library/postgres:latest"), &present), [""; 0]);
    present.images.0.push(image("postgres", "sha256:2", None));
    assert_eq!(lines(FILE, &present), ["~ VM db: image: newer version of postgres"]);
}

#[test]
fn fewer_replicas_are_removed_and_other_services_only_if_asked() {
    let present = created(&wanted(FILE));
    assert_eq!(lines(&FILE.replace("replicas: 2", "replicas: 1"), &present), ["- VM app-2"]);
    let fewer =
        wanted("name: shop\nvms:\n  app: {image: 'shop:1', replicas: 2, ports: ['80'], env: {KEY: a}}");
    let kept = plan(&fewer, &present).unwrap();
    assert!(kept.is_empty() && kept.left.len() == 1);
    assert_eq!(lines_of(&pruning(&fewer), &present), ["- VM db"]);
}

#[test]
fn a_vm_that_becomes_a_service_with_replicas_is_kept_with_its_disk() {
    let present = created(&wanted("name: shop\nvms: {db: {image: postgres}}"));
    let more = wanted("name: shop\nvms: {db: {image: postgres, replicas: 2}}");
    let plan = plan(&more, &present).unwrap();
    assert_eq!(lines_of(&more, &present), ["+ VM db-1 (postgres)", "+ VM db-2 (postgres)"]);
    assert_eq!(plan.left.len(), 1);
}

#[test]
fn vms_of_other_files_and_profiles_stay() {
    let present = created(&wanted(FILE));
    let mut other = wanted("name: shop\nvms: {db: {image: postgres}}");
    let removal = Order { goal: Goal::Remove, ..other.clone() };
    assert_eq!(lines_of(&removal, &present), ["- VM db"]);
    assert_eq!(plan(&removal, &present).unwrap().left.len(), 2);
    assert_eq!(lines_of(&pruning(&removal), &present).len(), 3);
    other.application.inactive.insert("app".into(), InactiveService::default());
    other.options.prune = true;
    let pruned = plan(&other, &present).unwrap();
    assert!(pruned.removed.is_empty() && pruned.left.is_empty());
}

#[test]
fn failed_and_stopped_vms_start_again_but_completed_ones_do_not() {
    let mut present = created(&wanted(FILE));
    present.vms[0].desired = Desired::Stopped;
    present.vms[1].phase = Phase::Failed;
    present.vms[2].phase = Phase::Stopped;
    assert_eq!(lines(FILE, &present), ["~ VM app-1: starts again", "~ VM app-2: starts again"]);
}

#[test]
fn changed_files_recreate_a_vm_only_if_the_user_asks_for_it() {
    let present = created(&wanted(FILE));
    let mut changed = wanted(FILE);
    changed.application.services[1].spec.labels.insert(FILES.into(), "1".into());
    let kept = plan(&changed, &present).unwrap();
    assert!(kept.is_empty() && kept.outdated.len() == 1, "{kept:?}");
    assert_eq!(lines_of(&changed, &present), ["~ VM db: files of this computer"]);
    changed.options.recreate = true;
    assert_eq!(lines_of(&changed, &present), ["~ VM db: is created again, with a new disk"]);
}

#[test]
fn file_and_image_show_which_data_a_disk_has() {
    use DiskData::{Folder, Volume};
    for (fields, of_image, expected) in [
        ("replicas: 1", None, None),
        ("vcpus: 1", None, Some(Volume)),
        ("replicas: 1, volumes: ['./conf:/conf:ro']", None, None),
        ("replicas: 1, volumes: ['./data:/data', '/other']", None, Some(Folder)),
        ("replicas: 1, volumes: ['/data']", None, Some(Volume)),
        ("replicas: 1, volumes: ['data:/data']", Some("/data/"), None),
        ("replicas: 1, volumes: ['data:/data']", Some("/other"), Some(Volume)),
    ] {
        let file =
            wanted(&format!("name: shop\nvms: {{db: {{image: db, {fields}}}}}\nvolumes: {{data: 1G}}"));
        let (vm, images) = (&created(&file).vms[0], Images(vec![image("db", "sha256:1", of_image)]));
        assert_eq!(data_of(&file.application, vm, &images), expected, "{fields}");
        assert!(data_of(&file.application, vm, &Images::default()).is_some(), "the image is unknown");
        // An older version has copied a folder that the file no longer has.
        let mut older = vm.clone();
        older.spec.labels.insert(FILES.into(), "1".into());
        for file in [
            wanted("name: shop\nvms: {other: {image: db}}"),
            wanted("name: shop\nvms: {db: {image: db, replicas: 1}}"),
        ] {
            assert_eq!(data_of(&file.application, &older, &images), Some(Folder));
        }
    }
}

#[test]
fn sysctls_that_a_release_has_set_as_kernel_parameters_are_no_change() {
    let mut order = wanted("name: shop\nvms: {db: {image: db, sysctls: {a.b: 1, a.c: 2}}}");
    order.application.together = true;
    let mut present = created(&order);
    present.vms[0].spec.process.sysctls.clear();
    for (cmdline, is_same) in [("sysctl.a.c=2 sysctl.a.b=1 quiet", true), ("sysctl.a.b=1", false)] {
        present.vms[0].spec.cmdline = cmdline.into();
        assert_eq!(lines_of(&order, &present).is_empty(), is_same, "{cmdline}");
    }
}

#[test]
fn a_compose_file_changes_only_its_own_kernel_parameters() {
    let mut order = wanted("name: shop\nvms: {db: {image: db}}");
    order.application.together = true;
    let mut present = created(&order);
    (present.vms[0].spec.cold, present.vms[0].spec.cmdline) = (true, "quiet sysctl.a=1".into());
    for (of_file, result) in
        [("sysctl.a=1", None), ("sysctl.a=2", Some("sysctl.a=2 quiet")), ("", Some("quiet"))]
    {
        order.application.services[0].spec.cmdline = of_file.into();
        let line = result.map(|result| format!("~ VM db: cmdline: quiet sysctl.a=1 -> {result}"));
        assert_eq!(lines_of(&order, &present), line.as_slice());
    }
}

#[test]
fn a_file_does_not_change_the_ipv6_names_of_a_network_that_exists() {
    let present = created(&wanted(FILE));
    for (settings, differing) in
        [("", None), ("ipv6_names: true", None), ("subnet: /24, ipv6_names: false", Some(("back", false)))]
    {
        let wanted = wanted(&FILE.replace("[back]", &format!("{{back: {{{settings}}}}}")));
        let plan = plan(&wanted, &present).unwrap();
        assert!(plan.is_empty(), "{settings}");
        assert_eq!(plan.differing_networks, differing.as_slice());
    }
}

#[test]
fn jobs_are_changed_if_the_file_differs_and_those_of_others_stay() {
    let file = |jobs: &str| wanted(&format!("name: shop\nvms:\n{jobs}"));
    let present = created(&file("  a: {image: a, schedule: '@daily'}\n  b: {image: b, schedule: '@daily'}"));
    let mut changed = file("  b: {image: b, schedule: '@hourly'}\n  c: {image: c, schedule: '@daily'}");
    assert_eq!(lines_of(&changed, &present), ["~ job b (@hourly, b)", "+ job c (@daily, c)"]);
    assert_eq!(lines_of(&pruning(&file("  b: {image: b, schedule: '@daily'}")), &present), ["- job a"]);
    changed.application.name = "other".into();
    assert!(CliError::from(plan(&changed, &present).unwrap_err()).to_text().contains("--take-over"));
}

#[test]
fn jobs_that_are_not_selected_stay_until_the_application_is_removed() {
    let text = "name: shop\nvms: {a: {image: a, schedule: '@daily'}, b: {image: b, schedule: '@daily'}}";
    let (present, mut file) =
        (created(&wanted(text)), own::read(&yaml(text).unwrap(), None, &|_| None).unwrap());
    assert!(file.check_names(&["b".into()]).unwrap_err().contains("is a job"));
    file.select(&["b".into()]).unwrap();
    let mut some = Order { application: file.spec(), ..wanted(text) };
    let removed = |order: &Order| lines_of(&Order { goal: Goal::Remove, ..order.clone() }, &present);
    assert_eq!(lines_of(&pruning(&some), &present), [""; 0]);
    assert_eq!(removed(&some), ["- job a", "- job b"]);
    some.application.inactive.clear();
    assert_eq!(lines_of(&pruning(&some), &present), ["- job a"]);
    assert_eq!(removed(&some), ["- job b"]);
}

#[test]
fn the_label_for_data_remembers_the_volume_of_an_image_that_is_gone() {
    let order = wanted("name: shop\nvms: {db: {image: db, replicas: 1}}");
    let template =
        Template { wanted: &order.application, service: &order.application.services[0], is_rollback: false };
    let mut vm = created(&order).vms.remove(0);
    let first = Images(vec![image("db", "sha256:1", Some("/rows"))]);
    assert_eq!(template.patch(&vm, &first)["spec"]["labels"][DATA], "volume");
    vm.spec.labels = template.request(vm.id, "db-1", &first).spec.labels;
    let second = Images(vec![image("db", "sha256:2", None)]);
    assert_eq!(template.patch(&vm, &second), json!({ "spec": { "image": "db" } }));
    assert_eq!(data_of(&order.application, &vm, &second), Some(DiskData::Volume));
}

#[test]
fn a_vm_keeps_its_data_for_cloud_init_and_changes_do_not_show_them() {
    let (mut order, mut present) = (wanted(FILE), created(&wanted(FILE)));
    present.vms[2].spec.cloud_init.user_data = Some("secret".into());
    assert_eq!(lines_of(&order, &present), [""; 0]);
    order.application.services[1].spec.cloud_init.user_data = Some("other".into());
    assert_eq!(lines_of(&order, &present), ["~ VM db: cloud_init user_data"]);
}

#[test]
fn a_lost_replica_is_modelled_only_on_one_that_works_and_has_passed_its_check() {
    let order = wanted(FILE);
    let mut present = created(&order);
    present.vms.remove(1);
    let count = |present: &Present, trials: &Trials| {
        let wanted = &order.application;
        repairs(wanted, &wanted.services[0], &present.vms, &present.images, &[].into(), trials, false).len()
    };
    assert_eq!(count(&present, &Trials::new()), 1);
    assert_eq!(count(&present, &[(present.vms[0].id, Trial::default())].into()), 0);
    present.vms[0].health = serde_json::from_value(json!({ "state": "unhealthy" })).unwrap();
    assert_eq!(count(&present, &Trials::new()), 0);
}

#[test]
fn a_file_names_the_storages_of_what_is_new_and_never_moves_data() {
    let on_disk = FILE.replace("{image: postgres,", "{image: postgres, storage: ceph,");
    let on_volume = FILE.replace("{data: 2G}", "{data: {size: 2G, storage: ceph}}");
    let mut present = created(&wanted(FILE));
    for (text, step) in [(&on_disk, "move vm:db --storage ceph"), (&on_volume, "move data --storage ceph")] {
        let refused = CliError::from(plan(&wanted(text), &present).unwrap_err()).to_api();
        assert!(refused.suggestion.is_some_and(|it| it.contains(step)), "{}", refused.message);
    }
    assert_eq!(lines(&on_disk.replace("ceph", "local"), &present), [""; 0]);

    let db = present.vms.iter_mut().find(|vm| vm.name == "db").unwrap();
    (db.spec.storage, db.volumes_on_storages) = (Some("ceph".into()), true);
    db.spec.placement.on_node_loss = OnNodeLoss::Restart;
    present.volumes.get_mut("data").unwrap().storage = Some("ceph".into());
    for text in [FILE, &on_disk, &on_volume] {
        assert_eq!(lines(text, &present), [""; 0], "{text}");
    }
    assert!(plan(&wanted(&on_disk.replace("ceph", "local")), &present).is_err());
}
