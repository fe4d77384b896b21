//! Turns the options of `update` into a merge patch.

use blixard_api::attachments::Attachments;
use blixard_api::update;
use blixard_api::upgrade::spelling;
use blixard_api::vm::VmView;
use blixard_manifest::local::env_file;
use serde_json::{Value, json};

use super::options::{Change, ListSetting, UpdateOptions};
use crate::error::CliError;
use crate::options::{lists, mount_changes};

/// The merge patch for a VM.
pub fn patch(
    options: &UpdateOptions,
    image: Option<&str>,
    local: &Attachments,
    view: &VmView,
) -> Result<Value, CliError> {
    let mut spec = view.spec.clone();
    if options.clear.contains(&ListSetting::Process) {
        spec.process = Default::default();
    }
    if options.clear.contains(&ListSetting::Devices) {
        (spec.placement.devices, spec.placement.accelerators) = Default::default();
    }
    if options.clear.contains(&ListSetting::Placement) {
        let placement = &mut spec.placement;
        (placement.constraints, placement.tolerations, placement.anti_affinity) = Default::default();
    }
    options.settings.change(&options.command, &mut spec)?;
    // Scripts may change the data for cloud-init by the variables of the stored form.
    spelling::store(&mut spec);
    let read = env_file::read_all(&options.env_file)?.into_iter().map(|(name, value)| (name, Some(value)));
    let unset = options.unset_env.iter().map(|name| (name.clone(), None));
    for (known, changes) in [
        (&mut spec.env, read.chain(options.env.iter().cloned()).chain(unset).collect::<Vec<Change>>()),
        (&mut spec.labels, options.label.clone()),
    ] {
        for (name, value) in changes {
            match value {
                Some(value) => drop(known.insert(name, value)),
                None => drop(known.remove(&name)),
            }
        }
    }
    spec.auto_remove = spec.auto_remove.filter(|_| !options.keep);
    spelling::make_typed(&mut spec);
    let mut changed = update::spec_difference(&view.spec, &spec);
    // Without a choice in the patch, the node may change a value that was only its default.
    if options.settings.placement.on_node_loss.is_some() {
        update::merge(&mut changed, json!({ "placement": { "on_node_loss": spec.placement.on_node_loss } }));
    }
    // These are looked up again, even if the names stay the same.
    for (name, value) in [("image", image), ("kernel", options.settings.kernel.as_deref())] {
        if let (Some(value), Some(members)) = (value, changed.as_object_mut()) {
            members.insert(name.into(), json!(value));
        }
    }
    let mut attachments = options.settings.attachments()?;
    let scope = options.settings.network.publish_scope;
    if scope.is_some() && !options.clear.contains(&ListSetting::Ports) {
        if attachments.ports.is_empty() {
            attachments.ports.clone_from(&view.attachments.ports);
        }
        attachments.publish_exposed |= view.attachments.publish_exposed;
        attachments.scopes_mut().for_each(|each| *each = scope);
    }
    let mut staying = Attachments { secrets: view.secrets.clone(), ..view.attachments.clone() };
    let mut replaced = clear(&options.clear, &mut staying);
    lists::keep_others(&mut attachments, &staying);
    if !options.settings.network.network.is_empty() {
        replaced.more_nics.clone_from(&view.attachments.more_nics);
    }
    if !options.settings.network.outbound.is_empty() {
        replaced.outbound.clone_from(&view.attachments.outbound);
    }
    replaced.isolated = view.attachments.isolated && options.settings.network.isolated.is_some();
    // A name that is given loses all its earlier addresses.
    let earlier = view.attachments.more_hosts.clone().into_iter();
    replaced.more_hosts.extend(earlier.filter(|(name, _)| attachments.hosts.contains_key(name)));
    let mut attached = difference(&replaced, &attachments)?;
    let clears = options.clear.contains(&ListSetting::Volumes);
    mount_changes::add(&options.settings.mounts, clears, [&attachments, local], view, &mut attached)?;
    if let (Some(limits), Some(members)) = (options.settings.limits.patch(), attached.as_object_mut()) {
        members.insert("limits".into(), limits);
    }
    if let (Some(time), Some(members)) = (options.settings.idle_suspend, attached.as_object_mut()) {
        members.insert("idle_suspend_ms".into(), json!(time.0));
    }
    if let Some(members) = attached.as_object_mut().filter(|_| options.settings.secrets.is_none()) {
        members.insert("secrets".into(), Value::Null);
    }
    Ok(json!({ "spec": changed, "attachments": attached }))
}

/// Takes the settings that are cleared out of `present`. A patch that starts from the result removes them.
fn clear(settings: &[ListSetting], present: &mut Attachments) -> Attachments {
    let mut old = Attachments::default();
    for setting in settings {
        match setting {
            ListSetting::Ports => {
                old.ports.append(&mut present.ports);
                old.publish_exposed = present.publish_exposed;
            }
            ListSetting::Secrets => old.secrets.append(&mut present.secrets),
            ListSetting::Aliases => old.aliases.append(&mut present.aliases),
            ListSetting::Dns => {
                old.dns.append(&mut present.dns);
                old.dns_search.append(&mut present.dns_search);
                old.dns_options.append(&mut present.dns_options);
            }
            ListSetting::Links => old.links.clone_from(&present.links),
            ListSetting::Hosts => {
                old.hosts.clone_from(&present.hosts);
                old.more_hosts.clone_from(&present.more_hosts);
            }
            ListSetting::Volumes | ListSetting::Placement | ListSetting::Process | ListSetting::Devices => {}
        }
    }
    old
}

fn difference<T: serde::Serialize>(from: &T, to: &T) -> Result<Value, CliError> {
    let value = |of: &T| {
        serde_json::to_value(of).map_err(|error| CliError::local("cannot encode the change", error.into()))
    };
    Ok(update::difference(&value(from)?, &value(to)?))
}

#[cfg(test)]
mod tests {
    use blixard_api::vm::VmSpec;
    use clap::Parser;

    use super::*;
    use crate::args::cli::{Cli, Command};

    fn patch_of(words: &str, view: &VmView) -> Value {
        let words = ["blixard", "update"].into_iter().chain(words.split_whitespace());
        let Command::Update(options) = Cli::try_parse_from(words).unwrap().command else { panic!() };
        patch(&options, options.image.as_deref(), &Attachments::default(), view).unwrap()
    }

    fn view() -> VmView {
        let spec: VmSpec = serde_json::from_value(json!({
            "image": "nginx",
            "env": { "A": "a", "B": "b" },
            "labels": { "app": "web" },
            "cmdline": "quiet blixard.streams=recorded",
            "health": { "command": ["look"], "retries": 5 },
        }))
        .unwrap();
        serde_json::from_value(json!({
            "id": "01KAJXG0RG000000000000001A", "name": "web", "project": "default", "spec": spec,
            "generation": 1, "created_at_ms": 1, "desired": "running", "phase": "running", "epoch": 1,
            "start": 1, "image_digest": "",
        }))
        .unwrap()
    }

    #[test]
    fn only_given_fields_change() {
        let spec = |words: &str| patch_of(words, &view())["spec"].clone();
        assert_eq!(patch_of("web", &view()), json!({ "spec": {}, "attachments": {} }));
        assert_eq!(spec("web -m 1G --cpus 2"), json!({ "memory_mib": 1024, "vcpus": 2 }));
        assert_eq!(spec("-m 256M --cpus 1 web"), json!({}), "it has that already");
        assert_eq!(
            spec("web -e B- -e C=c --unset-env A"),
            json!({ "env": { "A": null, "B": null, "C": "c" } })
        );
        assert_eq!(spec("web -l app- -l tier=1"), json!({ "labels": { "app": null, "tier": "1" } }));
        assert_eq!(spec("web -- nginx -t"), json!({ "command": ["nginx", "-t"] }));
        assert_eq!(spec("web --health-retries 2"), json!({ "health": { "retries": 2 } }));
        assert_eq!(spec("web --cold"), json!({ "cold": true }));
        assert_eq!(spec("web --standby 5s"), json!({ "standby_ms": 5000 }));
        assert_eq!(spec("web --standby off"), json!({ "standby_ms": 0 }));
        assert_eq!(spec("web --stop-timeout -1"), json!({ "stop_grace_ms": 86_400_000 }));
        assert_eq!(spec("web -e cloud-init.ssh-keys=k"), json!({ "cloud_init": { "ssh_keys": "k" } }));
        assert_eq!(spec("web --cmdline debug"), json!({ "cmdline": "debug" }));
        assert_eq!(spec("web --restart always")["restart"]["when"], "always");
        for (time, value) in [("5m", json!(300_000)), ("off", Value::Null)] {
            let patch = patch_of(&format!("web --idle-suspend {time}"), &view());
            assert_eq!(patch["attachments"], json!({ "idle_suspend_ms": value }));
        }
        let limits = &patch_of("web --disk-bps 50MB --net-bps none", &view())["attachments"];
        assert_eq!(*limits, json!({ "limits": { "disk_bps": 50 << 20, "net_bps": null } }));
    }

    #[test]
    fn cleared_settings_keep_only_the_values_that_are_given_again() {
        let has = json!({
            "ports": [{ "host": 8080, "vm": 80 }], "publish_exposed": true, "aliases": ["www"],
            "mounts": [{ "volume": "data", "path": "/data" }], "hosts": { "old": "192.0.2.1" },
        });
        let view = VmView { attachments: serde_json::from_value(has).unwrap(), ..view() };
        let changed = |words: &str| patch_of(words, &view)["attachments"].clone();
        assert_eq!(changed("web --clear ports"), json!({ "ports": null, "publish_exposed": null }));
        assert_eq!(changed("web --clear volumes --clear dns"), json!({ "mounts": null }));
        assert_eq!(changed("web --clear aliases --network-alias shop"), json!({ "aliases": ["shop"] }));
        let hosts = changed("web --clear hosts --add-host new:192.0.2.2");
        assert_eq!(hosts, json!({ "hosts": { "new": "192.0.2.2", "old": null } }));
    }

    #[test]
    fn an_entry_of_a_list_replaces_only_the_one_in_its_place() {
        let (web, tls) = (json!({ "host": 8080, "vm": 80 }), json!({ "host": 8443, "vm": 443 }));
        let (data, site) = (json!({ "volume": "data", "path": "/data" }), json!({ "path": "/site" }));
        let has = json!({ "ports": [web, tls], "aliases": ["www"], "mounts": [data], "tmpfs": [site] });
        let mut view = VmView { attachments: serde_json::from_value(has).unwrap(), ..view() };
        view.attachments.shares.push(crate::options::shares::parse_share("media:/media").unwrap());
        view.secrets.push(blixard_manifest::syntax::secrets::parse_use("key").unwrap());
        view.spec.placement.constraints = ["zone=a", "node!=n1"].map(|it| it.parse().unwrap()).into();
        let list = |words: &str, at: &str, field: &str| {
            let patch = patch_of(&format!("web {words}"), &view);
            let entries = patch.pointer(at).unwrap().as_array().into_iter().flatten();
            entries.map(|it| it.pointer(field).unwrap().to_string().replace('"', "")).collect::<Vec<_>>()
        };
        for (words, at, field, wanted) in [
            ("-v logs:/logs", "mounts", "/volume", "data logs"),
            ("-v other:/data", "mounts", "/volume", "other"),
            ("--tmpfs /data", "mounts", "/volume", ""),
            ("--tmpfs /run", "tmpfs", "/path", "/site /run"),
            ("--clear volumes -v logs:/logs", "mounts", "/volume", "logs"),
            ("--share docs:/docs", "shares", "/path", "/media /docs"),
            ("--publish 53:53", "ports", "/host", "8080 8443 53"),
            ("--publish 127.0.0.1:9090:80", "ports", "/host", "9090 8443"),
            ("--publish 8080:81", "ports", "/vm", "81 443"),
            ("--secret db=PW", "secrets", "/name", "key db"),
            ("--clear secrets --secret db", "secrets", "/name", "db"),
            ("--clear secrets", "secrets", "/name", ""),
            ("--network-alias shop", "aliases", "", "www shop"),
        ] {
            assert_eq!(list(words, &format!("/attachments/{at}"), field).join(" "), wanted, "{words}");
        }
        let keys = |words| list(words, "/spec/placement/constraints", "/key").join(" ");
        assert_eq!(keys("--constraint zone=b --constraint node!=n2"), "zone node node");
        assert_eq!(keys("--clear placement --constraint ssd"), "ssd");
        assert_eq!(patch_of("web -v data:/data", &view)["attachments"], json!({}));
    }

    #[test]
    fn an_update_with_the_same_image_name_resolves_it_again() {
        assert_eq!(patch_of("--image nginx web", &view())["spec"], json!({ "image": "nginx" }));
    }
}
