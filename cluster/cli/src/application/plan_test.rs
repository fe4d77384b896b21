//! Plans for VMs that exist.

use super::*;
use crate::application::disks::data_of;
use crate::manifest::own;
use crate::manifest::tree::yaml;

const FILE: &str = "name: shop\nvms:\n  app:\n    image: shop:1\n    replicas: 2\n    ports: ['80']\n    env: {KEY: a}\n  \
                    db: {image: postgres, volumes: ['data:/data']}\nvolumes: {data: 2G}\nnetworks: [back]";

fn wanted(text: &str) -> Wanted {
    own::read(&yaml(text).unwrap(), None, &|_| None).unwrap()
}

/// What a cluster reports after it has created everything.
fn created(wanted: &Wanted) -> Present {
    let mut present = Present::default();
    for service in &wanted.services {
        for (number, name) in (1..).zip(&service.vms) {
            let mut attachments = service.attachments.clone();
            attachments.ports.iter_mut().for_each(|port| port.host = 32_000 + number);
            let mut spec = labelled(service, &wanted.name);
            if !attachments.mounts.is_empty() {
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
    present.volumes = wanted.volumes.iter().map(|volume| (volume.name.clone(), 2048)).collect();
    present.networks = wanted.networks.iter().map(|network| (network.name.clone(), true)).collect();
    present
}

fn lines(text: &str, present: &Present) -> Vec<String> {
    plan(&wanted(text), present, PlanFlags::default()).lines()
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
    present.images.insert("postgres".into(), "sha256:2".into());
    assert_eq!(lines(FILE, &present), ["~ VM db: image: newer version of postgres"]);
}

#[test]
fn fewer_replicas_are_removed_and_other_services_only_if_asked() {
    let present = created(&wanted(FILE));
    assert_eq!(lines(&FILE.replace("replicas: 2", "replicas: 1"), &present), ["- VM app-2"]);
    let fewer =
        wanted("name: shop\nvms:\n  app: {image: 'shop:1', replicas: 2, ports: ['80'], env: {KEY: a}}");
    let kept = plan(&fewer, &present, PlanFlags::default());
    assert!(kept.is_empty() && kept.left.len() == 1);
    let pruned = plan(&fewer, &present, PlanFlags { prune: true, ..PlanFlags::default() });
    assert_eq!(pruned.lines(), ["- VM db"]);
}

#[test]
fn a_vm_that_becomes_a_service_with_replicas_is_kept_with_its_disk() {
    let present = created(&wanted("name: shop\nvms: {db: {image: postgres}}"));
    let more = wanted("name: shop\nvms: {db: {image: postgres, replicas: 2}}");
    let plan = plan(&more, &present, PlanFlags::default());
    assert_eq!(plan.lines(), ["+ VM db-1 (postgres)", "+ VM db-2 (postgres)"]);
    assert_eq!(plan.left.len(), 1);
}

#[test]
fn vms_of_other_files_and_profiles_stay() {
    let present = created(&wanted(FILE));
    let mut other = wanted("name: shop\nvms: {db: {image: postgres}}");
    let names = |vms: &[&VmView]| vms.iter().map(|vm| vm.name.clone()).collect::<Vec<_>>();
    let gone = removal(&other, &present.vms, false);
    assert_eq!(
        (names(&gone.removed), names(&gone.left)),
        (vec!["db".into()], vec!["app-1".into(), "app-2".into()])
    );
    assert_eq!(removal(&other, &present.vms, true).removed.len(), 3);
    other.inactive.push("app".into());
    let pruned = plan(&other, &present, PlanFlags { prune: true, ..PlanFlags::default() });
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
    changed.services[1].spec.labels.insert(FILES.into(), "1".into());
    let kept = plan(&changed, &present, PlanFlags::default());
    assert!(kept.is_empty() && kept.outdated.len() == 1, "{:?}", kept.lines());
    let renewed = plan(&changed, &present, PlanFlags { recreate: true, ..PlanFlags::default() });
    assert_eq!(renewed.lines(), ["~ VM db: is created again, with a new disk"]);
}

#[test]
fn file_and_image_show_which_data_a_disk_has() {
    use crate::application::wanted::DiskData::{Folder, Volume};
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
        let image = json!({
            "name": "db", "digest": "sha256:1", "size_bytes": 1, "fs": "erofs", "created_at_ms": 1,
            "config": { "volumes": of_image.as_slice() },
        });
        let (vm, images) = (&created(&file).vms[0], [serde_json::from_value(image).unwrap()]);
        assert_eq!(data_of(&file, vm, &images), expected, "{fields}");
        assert!(data_of(&file, vm, &[]).is_some(), "the image is unknown");
        // An older version has copied a folder that the file no longer has.
        let mut older = vm.clone();
        older.spec.labels.insert(FILES.into(), "1".into());
        for file in [Wanted::default(), wanted("name: shop\nvms: {db: {image: db, replicas: 1}}")] {
            assert_eq!(data_of(&file, &older, &images), Some(Folder));
        }
    }
}

#[test]
fn a_vm_that_was_made_cold_stays_cold() {
    let mut present = created(&wanted(FILE));
    (present.vms[0].spec.cold, present.vms[0].spec.awaits_files) = (true, true);
    assert_eq!(lines(FILE, &present), [""; 0]);
}

#[test]
fn changes_do_not_show_data_for_cloud_init() {
    let mut present = created(&wanted(FILE));
    present.vms[0].spec.cloud_init.user_data = Some("secret".into());
    assert_eq!(lines(FILE, &present), ["~ VM app-1: cloud_init user_data"]);
}

#[test]
fn a_file_does_not_change_the_ipv6_names_of_a_network_that_exists() {
    let present = created(&wanted(FILE));
    for (settings, differing) in
        [("", None), ("ipv6_names: true", None), ("subnet: /24, ipv6_names: false", Some(("back", false)))]
    {
        let wanted = wanted(&FILE.replace("[back]", &format!("{{back: {{{settings}}}}}")));
        let plan = plan(&wanted, &present, PlanFlags::default());
        assert!(plan.is_empty(), "{settings}");
        assert_eq!(plan.differing_networks, differing.as_slice());
    }
}
