//! No field of a service is dropped silently.

use blixard_api::placement::RestartWhen;
use blixard_api::vm::VmSpec;
use serde_json::json;

use super::{accepted, read_with};
use crate::storage::folder_volumes::FolderVolumes;
use crate::storage::layout;
use crate::support::tests::SPECIFIED;

/// The specification and the warnings of a service with these fields, or the error.
fn service(fields: &str) -> Result<(VmSpec, String), String> {
    let wanted = accepted(&format!("services:\n  a: {{image: a, {fields}}}")).map_err(|it| it.message)?;
    Ok((wanted.services.first().ok_or("its profile is off")?.spec.clone(), wanted.warnings.join("\n")))
}

#[test]
fn each_field_that_counts_as_read_has_a_reader() {
    let is_unread = |name: &&str| {
        let read = ["[]", "{}", "1", "true"].map(|value| service(&format!("{name}: {value}")));
        read.iter().flatten().any(|(_, warnings)| warnings.contains("is not known"))
    };
    let unread: Vec<&str> =
        SPECIFIED.split(' ').filter(|name| !name.contains('.')).filter(is_unread).collect();
    assert!(unread.is_empty(), "{unread:?}");
    assert!(is_unread(&"mystery"));
    let (_, warnings) = service("deploy: {restart_policy: {pause: 1s}}").unwrap();
    assert!(warnings.contains("deploy.restart_policy.pause"), "{warnings}");
}

#[test]
fn no_field_of_a_mount_a_nic_or_the_top_level_is_unknown() {
    let of_service = |field: &str| format!("networks: {{n: {{}}}}\nservices: {{a: {{image: a, {field}}}}}");
    let of_mount = |field: &str| of_service(&format!("volumes: [{{type: volume, target: /a, {field}}}]"));
    let of_file = |field: &str| format!("services: {{a: {{image: a}}}}\n{field}");
    for (file, names) in [
        (of_file("@"), "version name include models networks volumes secrets configs"),
        (of_file("volumes: {v: {@}}"), "name driver driver_opts external labels"),
        (of_file("networks: {n: {@}}"), "name driver driver_opts ipam external internal"),
        (of_file("networks: {n: {@}}"), "enable_ipv4 enable_ipv6 attachable labels"),
        (of_service("networks: {n: {@}}"), "aliases interface_name ipv4_address ipv6_address"),
        (of_service("networks: {n: {@}}"), "link_local_ips mac_address driver_opts priority gw_priority"),
        (of_mount("@"), "source read_only consistency bind volume tmpfs image"),
        (of_mount("bind: {@}"), "propagation create_host_path recursive selinux"),
        (of_mount("volume: {@}"), "labels nocopy subpath"),
        (of_mount("tmpfs: {@}"), "size mode"),
    ] {
        let is_unknown = |name: &&str| {
            let read = ["[]", "{}", "1", "true"]
                .map(|value| read_with(&file.replace('@', &format!("{name}: {value}")), &[]));
            read.iter().flatten().flat_map(|wanted| &wanted.warnings).any(|it| it.contains("is not known"))
        };
        let unknown: Vec<&str> = names.split(' ').chain(["mystery"]).filter(is_unknown).collect();
        assert_eq!(unknown, ["mystery"], "{file}");
    }
}

#[test]
fn process_settings_are_read_and_lowered_to_what_a_release_made_of_them() {
    let (mut spec, warnings) = service(
        "ulimits: {nofile: {soft: 5, hard: 9}, memlock: -1}, cap_drop: [all], cap_add: [CAP_CHOWN], \
         security_opt: ['no-new-privileges:true', 'seccomp:unconfined'], group_add: [44], stop_signal: INT, \
         sysctls: [a.b=1, a.c=1 2], deploy: {resources: {limits: {pids: 7}}}, stdin_open: true",
    )
    .unwrap();
    let expected = json!({
        "ulimits": [{"name": "memlock", "soft": -1, "hard": -1}, {"name": "nofile", "soft": 5, "hard": 9}],
        "cap_drop": ["ALL"], "cap_add": ["CHOWN"], "no_new_privileges": true, "group_add": ["44"],
        "sysctls": {"a.b": "1", "a.c": "1 2"}, "stop_signal": "INT", "pids_limit": 7, "stdin_open": true,
    });
    assert_eq!((json!(spec.process), warnings), (expected, String::new()));
    assert!(blixard_api::upgrade::first_release::lower(&mut spec).contains(&"sysctls"));
    assert!(spec.process.is_default() && spec.cmdline == "sysctl.a.b=1");
}

#[test]
fn harmless_fields_change_nothing_and_cause_no_warning() {
    let harmless = "privileged: true, cap_add: [NET_ADMIN], ipc: host, user: '', platform: linux/x86_64, \
        devices: ['/dev/net/tun:/dev/net/tun', {source: /dev/fuse, permissions: rw}], use_api_socket: false, \
        logging: {driver: local}, pids_limit: -1";
    assert_eq!(service(harmless).unwrap(), service("init: true").unwrap());
}

#[test]
fn the_order_of_fields_does_not_matter() {
    let fields =
        "deploy: {restart_policy: {condition: any}}, restart: 'no', healthcheck: {disable: true, test: x}";
    let (spec, _) = service(fields).unwrap();
    assert_eq!((spec.restart.when, spec.health.unwrap().command), (RestartWhen::Always, Some(vec![])));
}

#[test]
fn wrong_values_and_other_meanings_are_refused_while_reading() {
    for (field, part) in [
        ("ulimits: {files: 5}", "nofile"),
        ("ulimits: {nofile: {soft: 9, hard: 5}}", "soft limit"),
        ("cap_drop: [FLY]", "no capability"),
        ("stop_signal: SOON", "no signal"),
        ("oom_score_adj: 2000", "1000"),
        ("working_dir: app", "absolute"),
        ("platform: linux/arm64", "linux/amd64"),
        ("devices: ['/dev/fuse:/dev/other']", "another path"),
        ("logging: {driver: gelf}", "blixard logs"),
        ("post_start: [{command: x}]", "entry point"),
        ("enviroment: [A=1]", "\"environment\""),
        ("healthcheck: {tset: x}", "\"test\""),
        ("volumes: [{type: bind, source: ., target: /a, readonly: true}]", "read_only"),
        ("volumes: [{type: bind, source: ., target: /a, bind: {propagation: rshared}}]", "on the host"),
        ("volumes: [{type: bind, source: ., target: /a, bind: {recursive: disabled}}]", "mounts below"),
        ("pid: host", "own processes"),
    ] {
        let error = service(field).unwrap_err();
        assert!(error.contains(part), "{field}: {error}");
    }
}

#[test]
fn a_socket_between_two_services_is_refused() {
    let is_refused = |server: &str, client: &str| {
        let services = format!("a: {{image: a, {server}}}, b: {{image: b, depends_on: [a], {client}}}");
        let wanted = read_with(&format!("volumes: {{v: {{}}}}\nservices: {{{services}}}"), &[]).unwrap();
        wanted.services.iter().any(|service| !service.refusals.is_empty())
    };
    let (plain, usual) = ("volumes: ['v:/data']", "volumes: ['v:/var/run/postgresql']");
    let named = "volumes: ['v:/link'], environment: ['URL=unix:///link/redis.sock?db=1']";
    assert!(is_refused(usual, plain) && is_refused(plain, named));
    assert!(!is_refused(usual, "init: true") && !is_refused(named, plain));
}

#[test]
fn a_tmpfs_volume_has_only_one_user() {
    let first = |services: &str| {
        let volumes = "volumes: {v: {driver_opts: {type: tmpfs, device: tmpfs}}}";
        read_with(&format!("{volumes}\nservices: {{{services}}}"), &[]).unwrap().services.remove(0)
    };
    let user = "image: a, volumes: ['v:/v']";
    for services in [format!("a: {{{user}}}, b: {{{user}}}"), format!("a: {{{user}, scale: 2}}")] {
        assert!(first(&services).refusals[0].1.contains("share no memory"), "{services}");
    }
    let mut alone = first(&format!("a: {{{user}}}"));
    assert!(alone.refusals.is_empty() && alone.scale(1).is_ok() && alone.scale(2).is_err());
}

#[test]
fn services_with_long_names_get_different_vms_and_keep_their_names_in_the_network() {
    let stem = "w".repeat(55);
    let names = ["a", "bb", "bc"].map(|end| format!("{stem}{end}"));
    let services = names.each_ref().map(|name| format!("{name}: {{image: a}}")).join(", ");
    let mut all = read_with(&format!("name: shop\nservices: {{{services}}}"), &[]).unwrap().services;
    assert_eq!(all[0].vms, [format!("shop-{stem}a-1")]);
    assert_ne!(all[1].vms, all[2].vms);
    assert!(all[1].attachments.aliases.contains(&names[1]));
    all[1].scale(1000).unwrap();
    assert!(all[1].vms.iter().all(|name| blixard_api::check_name(name, false).is_ok()));
}

#[test]
fn an_unknown_option_of_a_mount_is_left_out_with_a_warning() {
    let wanted =
        read_with("services: {a: {image: a, volumes: ['./a:/a:rox', './b:/b:fast,ro']}}", &[]).unwrap();
    let read_only: Vec<bool> = wanted.services[0].files.iter().map(|files| files.read_only).collect();
    assert_eq!(read_only, [false, true]);
    assert!(wanted.warnings.join("\n").contains("\"rox\" is not known"), "{:?}", wanted.warnings);
    assert!(service("volumes: ['./a:/a:fast,rshared']").unwrap_err().contains("on the host"));
}

#[test]
fn a_reader_of_many_folders_gets_them_on_one_volume() {
    let names = |writers: usize| {
        let writers =
            Vec::from_iter((0..writers).map(|n| format!("s{n}: {{image: a, volumes: ['./all/{n}:/d']}}")));
        let file =
            format!("services: {{backup: {{image: a, volumes: ['./all:/all:ro']}}, {}}}", writers.join(", "));
        let (wanted, base) = (read_with(&file, &[]).unwrap(), std::path::Path::new("/srv/shop"));
        let mut volumes = FolderVolumes::existing("shop", base, [].iter());
        layout::add_volumes(&mut volumes, &Vec::from_iter(&wanted.services), base, &|_, _, _| false);
        Vec::from_iter(volumes.names().cloned())
    };
    assert_eq!(names(2), ["shop.dir.all.0", "shop.dir.all.1"]);
    assert_eq!(names(20), ["shop.dir.all"]);
}
