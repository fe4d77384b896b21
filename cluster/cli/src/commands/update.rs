//! `update` and `rename`: change VMs that exist.

use std::path::PathBuf;
use std::time::Duration;

use blixard_api::attachments::Attachments;
use blixard_api::compat;
use blixard_api::image::PullImage;
use blixard_api::update::{self, UpdatePlan};
use blixard_api::vm::{Desired, VmView};
use blixard_manifest::local::env_file;
use blixard_workflow::wait::VmRef;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::error::CliError;
use crate::options::pull::PullWhen;
use crate::options::settings::Settings;
use crate::options::vm::VmArgs;
use crate::options::wait::StartWait;
use crate::options::{lists, mount_changes};
use crate::output::results::created;
use crate::remote::context::Context;
use crate::remote::folders::deliver_to_any;
use crate::remote::lifecycle::{LONG_GRACE, each, started};
use crate::remote::local_mounts;
use crate::remote::pull::{self, lacks_only_the_image};
use crate::units;

/// How often a change is made again to a VM that others change at the same time.
const TRIES_MAX: usize = 8;

/// A value to set, or a name to remove.
type Change = (String, Option<String>);

/// Options of `update`.
#[derive(Debug, Args)]
pub struct UpdateOptions {
    /// Restart the VMs if a change takes effect only then
    #[arg(long)]
    pub now: bool,
    /// With --now: seconds that the guests get to shut down [default: their --stop-timeout, or 10]
    #[arg(short, long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    pub time: Option<u32>,
    /// Only print what would change
    ///
    /// It also prints when each change would take effect.
    #[arg(long, conflicts_with = "now")]
    pub dry_run: bool,
    /// Run another image, or a newer version of the same one; the VM keeps its disk
    #[arg(long, value_name = "IMAGE")]
    pub image: Option<String>,
    /// When to pull that image from its registry
    #[arg(long, value_enum, value_name = "WHEN", default_value = "missing")]
    pub pull: PullWhen,
    /// Platform of an image that is pulled
    ///
    /// The default is linux/amd64.
    #[arg(long)]
    pub platform: Option<String>,
    /// Environment variable to add or replace; NAME- removes it
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = parse_env_change)]
    pub env: Vec<Change>,
    /// File with environment variables to add or replace, one NAME=VALUE in each line; -e wins
    ///
    /// The file has the same form as for `blixard run --env-file`.
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Environment variable to remove
    #[arg(long, value_name = "NAME")]
    pub unset_env: Vec<String>,
    /// Label to add or replace; KEY- removes it
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label_change)]
    pub label: Vec<Change>,
    /// Remove all entries of a list before the given ones are added; can be repeated
    #[arg(long, value_enum, value_name = "WHAT")]
    pub clear: Vec<ListSetting>,
    /// Keep the VM when it ends, although it was created with --rm
    #[arg(long)]
    pub keep: bool,
    #[command(flatten)]
    pub vms: VmArgs,
    /// Command and arguments, instead of the present ones
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
    // Its headings would also apply to what follows it.
    #[command(flatten)]
    pub settings: Settings,
}

/// A setting with several values, which `--clear` removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ListSetting {
    /// Published ports
    Ports,
    /// Mounted volumes, shares and tmpfs; the data of volumes is not deleted
    Volumes,
    /// Secrets from --secret
    Secrets,
    /// Rules from --constraint, --toleration and --anti-affinity
    Placement,
    /// Names from --network-alias
    Aliases,
    /// Settings from --dns, --dns-search and --dns-option
    Dns,
    /// Names from --add-host
    Hosts,
    /// Names from --link
    Links,
    /// Limits, capabilities, groups, sysctls and the stop signal
    Process,
    /// Devices and accelerators from --gpus and --accelerator
    Devices,
}

/// Options of `rename`.
#[derive(Debug, Args)]
pub struct RenameOptions {
    /// Name, id or unambiguous prefix of an id
    pub vm: String,
    /// New name, unique in the project
    pub name: String,
}

fn parse_env_change(text: &str) -> Result<Change, String> {
    removed(text).map_or_else(|| units::parse_env(text).map(|(name, value)| (name, Some(value))), Ok)
}

fn parse_label_change(text: &str) -> Result<Change, String> {
    removed(text).map_or_else(|| units::parse_label(text).map(|(key, value)| (key, Some(value))), Ok)
}

/// Reads `NAME-` as in kubectl.
fn removed(text: &str) -> Option<Change> {
    let name = text.strip_suffix('-').filter(|name| !name.is_empty() && !name.contains('='))?;
    Some((name.to_owned(), None))
}

/// `update`.
pub async fn update(context: &Context, options: &UpdateOptions) -> Result<u8, CliError> {
    let image = match &options.image {
        Some(image) if options.pull == PullWhen::Always => {
            let (reference, platform) = (image.clone(), options.platform.clone());
            let pull = PullImage { reference, always: true, platform, credentials: None };
            Some(pull::download(context, pull).await?.name)
        }
        other => other.clone(),
    };
    let image = image.as_deref();
    let mut local = Attachments::default();
    let copied = local_mounts::attach(context, options.settings.mounts.folders()?, &mut local, false).await?;
    each(context, "changing", &options.vms.vms, async |vm: VmRef<'_>| {
        if options.dry_run {
            let patch = patch(options, image, &local, &vm.client.vm(vm.project, vm.name).await?)?;
            let plan = vm.client.plan_update(vm.project, vm.name, &patch).await?;
            return Ok(Some(format!("{}: {}", vm.name, show(&plan))));
        }
        if !copied.is_empty() {
            // The files come first, so that the next start needs no client. The image may not be pulled yet.
            let view = vm.client.vm(vm.project, vm.name).await?;
            vm.client.plan_update(vm.project, vm.name, &patch(options, None, &local, &view)?).await?;
            deliver_to_any(context, &VmView { attachments: local.clone(), ..view }, &copied).await?;
        }
        let view = match change(options, image, &local, vm).await {
            Err(CliError::Client(error))
                if lacks_only_the_image(&error) && options.pull != PullWhen::Never =>
            {
                let name = image.unwrap_or_default();
                let pulled = pull::missing(context, name, options.platform.clone()).await?;
                change(options, Some(&pulled.name), &local, vm).await?
            }
            other => other?,
        };
        let output = context.output;
        if !view.next_start.is_empty() {
            let fields = words(&view.next_start);
            output.note(&format!("{0}: at the next start: {fields} (blixard restart {0})", view.name));
        }
        if options.settings.placement.on_node_loss.is_some() && view.must_wait_with(&view.attachments) {
            output.note(&format!(
                "{}: it always waits for its node, which has its volumes or shares",
                view.name
            ));
        }
        if image.is_some() {
            output.note(&format!(
                "{}: files that were changed in the VM stay and hide those of the new image",
                view.name
            ));
        }
        if options.now && view.desired == Desired::Running && view.inactive.is_none() {
            let grace = Duration::from_millis(grace_ms(options, &view));
            if grace > LONG_GRACE {
                vm.wait_for_shutdown(grace).await?;
            }
            started(context, vm, StartWait::Ready, None).await?;
        }
        Ok(Some(view.name))
    })
    .await
}

/// Changes a VM. If another user changes it at the same time, both changes are made.
async fn change(
    options: &UpdateOptions,
    image: Option<&str>,
    local: &Attachments,
    vm: VmRef<'_>,
) -> Result<VmView, CliError> {
    let mut tries = 0;
    loop {
        tries += 1;
        let view = vm.client.vm(vm.project, vm.name).await?;
        let patch = patch(options, image, local, &view)?;
        let restart_grace_ms = options.now.then(|| grace_ms(options, &view));
        let how = update::UpdateOptions { restart_grace_ms, if_generation: Some(view.generation) };
        match vm.client.update_vm(vm.project, &view.id.to_string(), &patch, how).await {
            Err(error) if error.status() == Some(412) && tries < TRIES_MAX => {}
            Err(error) => return Err(error.into()),
            // A patch begins the time to live again only if it changes the expiry.
            Ok(changed) => {
                let is_same = changed.spec.expiry.is_some() && changed.spec.expiry == view.spec.expiry;
                return match options.settings.expiry.renewal().filter(|_| is_same) {
                    Some(renewal) => {
                        Ok(vm.client.renew_vm(vm.project, &view.id.to_string(), renewal).await?)
                    }
                    None => Ok(changed),
                };
            }
        }
    }
}

/// The time to shut down for `--now`, in milliseconds.
fn grace_ms(options: &UpdateOptions, view: &VmView) -> u64 {
    view.spec.grace_ms(options.time.or(options.settings.stop_timeout).map(units::seconds_in_ms))
}

/// The merge patch for a VM.
fn patch(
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
    compat::store(&mut spec);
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
    compat::upgrade(&mut spec);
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

fn show(plan: &UpdatePlan) -> String {
    match (plan.changed.as_slice(), plan.next_start.as_slice()) {
        ([], []) => "nothing changes".into(),
        (changed, []) => format!("{} at once", words(changed)),
        (_, later) => {
            let now: Vec<String> =
                plan.changed.iter().filter(|field| !later.contains(field)).cloned().collect();
            let now = if now.is_empty() { String::new() } else { format!("{} at once, ", words(&now)) };
            format!("{now}{} at the next start", words(later))
        }
    }
}

/// Names of fields for people: `spec.memory_mib` is the memory.
fn words(fields: &[String]) -> String {
    let word = |field: &String| {
        let name = field.rsplit('.').next().unwrap_or(field);
        name.trim_end_matches("_mib").replace('_', " ")
    };
    fields.iter().map(word).collect::<Vec<_>>().join(", ")
}

/// `rename`.
pub async fn rename(context: &Context, options: &RenameOptions) -> Result<u8, CliError> {
    let how = update::UpdateOptions::default();
    let patch = json!({ "name": options.name });
    let view = context.client.update_vm(&context.project, &options.vm, &patch, how).await?;
    created(context.output, &view, &view.name)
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

    #[test]
    fn the_summary_says_what_changes_and_when() {
        let fields = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let plan = |changed, later| show(&UpdatePlan { changed: fields(changed), next_start: fields(later) });
        assert_eq!(plan(&[], &[]), "nothing changes");
        assert_eq!(plan(&["spec.labels"], &[]), "labels at once");
        let both = plan(&["spec.labels", "spec.memory_mib"], &["spec.memory_mib"]);
        assert_eq!(both, "labels at once, memory at the next start");
    }
}
