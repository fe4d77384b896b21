//! Writes the data for cloud-init to the folder from which its data source NoCloud reads them: the identity
//! and the addresses of this VM, and the data of the user.

use std::fs::DirBuilder;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use blixard_vmm_api::cloud_init::{SSH_KEYS, USER_DATA};
use blixard_vmm_api::guest::{GuestConfig, NicAddresses};
use blixard_vmm_api::process_1::needs_process_1;
use serde_json::{Value, json};

use crate::names;

/// Exists if cloud-init is installed.
const INSTALLED: &str = "etc/cloud/cloud.cfg";
/// Keeps cloud-init from starting. Systems that Ubuntu's installer has set up get it at their first boot.
const DISABLED: &str = "etc/cloud/cloud-init.disabled";
/// Folder with further configuration files.
const MORE: &str = "etc/cloud/cloud.cfg.d";
/// Restricts cloud-init to these data. Otherwise it would ask for those of several clouds and wait for
/// answers. The root has no partition that could grow. The last file by name has precedence, and installers
/// and templates write files such as `99-installer.cfg`.
pub const CHOICE: (&str, &str) = (
    "etc/cloud/cloud.cfg.d/zz-blixard.cfg",
    "datasource_list: [ NoCloud, None ]\ngrowpart: { mode: \"off\" }\nresize_rootfs: false\n",
);
/// The folder with the data.
pub const SEED: &str = "var/lib/cloud/seed/nocloud";

/// The data that the user gives to cloud-init.
#[derive(Debug, Default)]
pub struct UserData {
    user_data: Option<String>,
    ssh_keys: Option<String>,
}

impl UserData {
    /// Removes these data from the variables of the workload, so that no program gets them.
    pub fn take(config: &mut GuestConfig) -> Self {
        let mut take = |name| {
            let checked = config.health.as_mut().map(|health| &mut health.command);
            let commands = config.workload.iter_mut().chain(checked);
            commands.filter_map(|command| command.env.remove(name)).last()
        };
        Self { user_data: take(USER_DATA), ssh_keys: take(SSH_KEYS) }
    }
}

/// Whether the system below `root` has cloud-init and starts it.
fn is_used(config: &GuestConfig, root: &Path) -> bool {
    let is_init = config.workload.as_ref().is_some_and(|command| needs_process_1(&command.args));
    is_init && root.join(INSTALLED).exists() && !root.join(DISABLED).exists()
}

/// Whether cloud-init gives the nics the addresses that it gets from us. Then init must not set them, because
/// some network services fail if the addresses are there already.
pub fn configures_nics(config: &GuestConfig, root: &Path) -> bool {
    is_used(config, root) && !has_own_network(root)
}

/// Whether the configuration of cloud-init sets the network, or has `network: {config: disabled}`. Either has
/// precedence over our data.
fn has_own_network(root: &Path) -> bool {
    let more = std::fs::read_dir(root.join(MORE)).into_iter().flatten().flatten().map(|entry| entry.path());
    let more = more.filter(|path| path.extension().is_some_and(|kind| kind == "cfg") && path.is_file());
    let sets = |path: PathBuf| sets_network(&String::from_utf8_lossy(&names::content(&path)));
    more.chain([root.join(INSTALLED)]).any(sets)
}

/// Whether a text in YAML has the key `network`.
fn sets_network(text: &str) -> bool {
    text.lines().any(|line| {
        // With indentation, the key belongs to another one, such as `system_info`. JSON is YAML, too.
        let line = line.strip_prefix('{').map_or(line, str::trim_start);
        line.split_once(':').is_some_and(|(key, _)| key.trim_end().trim_matches(['"', '\'']) == "network")
    })
}

/// Writes the data below `root`, if cloud-init is used. Returns one line for each failure: the system runs
/// without them, too.
pub fn write(config: &GuestConfig, given: &UserData, root: &Path) -> Vec<String> {
    if !is_used(config, root) {
        let is_wanted = given.user_data.is_some() || given.ssh_keys.is_some();
        let text = "user data and SSH keys have no effect: the image has no cloud-init, has disabled it, or does \
                    not run its init";
        return is_wanted.then(|| text.into()).into_iter().collect();
    }
    let no_data = "#cloud-config\n{}\n".to_owned();
    let files = [
        (CHOICE.0.to_owned(), CHOICE.1.to_owned()),
        (format!("{SEED}/meta-data"), meta_data(config, given).to_string()),
        (format!("{SEED}/user-data"), given.user_data.clone().unwrap_or(no_data)),
        (format!("{SEED}/network-config"), network(config).to_string()),
    ];
    let write = |(path, text): &(String, String)| {
        let failed = replace(&root.join(path), text).err()?;
        Some(format!("cannot write /{path} for cloud-init: {failed}"))
    };
    files.iter().filter_map(write).collect()
}

/// User data can contain secrets, so only root can read the files.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    if let Some(folder) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
    }
    let new = path.with_extension("new");
    let mut file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(text.as_bytes())?;
    std::fs::rename(&new, path)
}

/// JSON is also YAML, which cloud-init reads.
fn meta_data(config: &GuestConfig, given: &UserData) -> Value {
    let keys: Vec<&str> = given.ssh_keys.iter().flat_map(|keys| keys.lines()).collect();
    // With another id, cloud-init sets the system up again, for example to give a fork its own host keys.
    let id = config.vm.map_or_else(|| config.hostname.clone(), |vm| vm.to_string());
    json!({ "instance-id": id, "local-hostname": config.hostname, "public-keys": keys })
}

/// The settings of the nics, for the system's own network service. They have the first version of the format,
/// because cloud-init loses the default route of IPv6 when it converts the second one for ifupdown.
fn network(config: &GuestConfig) -> Value {
    if config.nics.is_empty() {
        return json!({ "config": "disabled" });
    }
    let nic = |(number, nic): (usize, &NicAddresses)| {
        let subnet = |(address, prefix): &(IpAddr, u8)| {
            let is_alike = |other: &&IpAddr| other.is_ipv4() == address.is_ipv4();
            let servers: Vec<&IpAddr> = config.resolvers.iter().filter(is_alike).collect();
            let mut subnet = json!({
                "type": if address.is_ipv4() { "static" } else { "static6" },
                "address": format!("{address}/{prefix}"),
                "dns_nameservers": servers,
            });
            if let (Some(subnet), Some(gateway)) =
                (subnet.as_object_mut(), nic.gateways.iter().find(is_alike))
            {
                subnet.insert("gateway".into(), json!(gateway));
            }
            let search = &config.name_options.search;
            if let (Some(subnet), false, false) =
                (subnet.as_object_mut(), servers.is_empty(), search.is_empty())
            {
                subnet.insert("dns_search".into(), json!(search));
            }
            subnet
        };
        json!({
            "type": "physical",
            "name": format!("eth{number}"),
            "mac_address": nic.mac.to_string(),
            "mtu": nic.mtu,
            "subnets": nic.addresses.iter().map(subnet).collect::<Vec<_>>(),
        })
    };
    json!({ "version": 1, "config": config.nics.iter().enumerate().map(nic).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ssh-ed25519 AAAA me@here";

    fn config(program: &str) -> GuestConfig {
        serde_json::from_value(json!({
            "hostname": "web-1",
            "vm": "01M7Y5CP56JGNWCGS4SC77ARG4",
            "resolvers": ["10.0.0.1"],
            "nics": [{ "mac": "52:54:00:00:00:01", "addresses": [["10.0.0.5", 24], ["fd00::5", 64]],
                "gateways": ["10.0.0.1", "fd00::1"], "mtu": 1400 }],
            "workload": {
                "args": [program],
                "env": { "A": "b", SSH_KEYS: KEY, USER_DATA: "#!/bin/sh\nid\n" },
            },
        }))
        .unwrap()
    }

    fn image(has_cloud_init: bool) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        if has_cloud_init {
            std::fs::create_dir_all(root.path().join("etc/cloud")).unwrap();
            std::fs::write(root.path().join(INSTALLED), "").unwrap();
        }
        root
    }

    #[test]
    fn cloud_init_finds_identity_network_and_the_data_of_the_user() {
        let (mut config, root) = (config("/sbin/init"), image(true));
        let given = UserData::take(&mut config);
        assert_eq!(config.workload.as_ref().unwrap().env, [("A".into(), "b".into())].into());
        for _ in 0..2 {
            assert_eq!(write(&config, &given, root.path()), Vec::<String>::new());
        }
        let read = |name: &str| std::fs::read_to_string(root.path().join(SEED).join(name)).unwrap();
        let json = |name: &str| serde_json::from_str::<Value>(&read(name)).unwrap();
        assert_eq!(read("user-data"), "#!/bin/sh\nid\n");
        let id = "01M7Y5CP56JGNWCGS4SC77ARG4";
        let identity = json!({"instance-id": id, "local-hostname": "web-1", "public-keys": [KEY]});
        assert_eq!(json("meta-data"), identity);
        let nic = &json("network-config")["config"][0];
        assert_eq!((&nic["name"], &nic["mac_address"]), (&json!("eth0"), &json!("52:54:00:00:00:01")));
        let subnet = |kind: &str, address: &str, gateway: &str, servers: &[&str]| {
            let mut subnet = json!({ "type": kind, "address": address, "dns_nameservers": servers });
            subnet["gateway"] = gateway.into();
            subnet
        };
        let v4 = subnet("static", "10.0.0.5/24", "10.0.0.1", &["10.0.0.1"]);
        assert_eq!(nic["subnets"], json!([v4, subnet("static6", "fd00::5/64", "fd00::1", &[])]));
        config.name_options.search = vec!["internal".into()];
        write(&config, &given, root.path());
        let subnets = &json("network-config")["config"][0]["subnets"];
        assert_eq!(
            (&subnets[0]["dns_search"], &subnets[1]["dns_search"]),
            (&json!(["internal"]), &Value::Null)
        );
        config.nics.clear();
        write(&config, &given, root.path());
        assert_eq!(json("network-config"), json!({"config": "disabled"}));
    }

    #[test]
    fn user_data_without_effect_are_reported_and_the_image_stays_as_it_is() {
        for (program, has_cloud_init) in [("/bin/sh", true), ("/sbin/init", false)] {
            let (mut config, root) = (config(program), image(has_cloud_init));
            let given = UserData::take(&mut config);
            assert_eq!(write(&config, &given, root.path()).len(), 1, "{program}");
            assert_eq!(write(&config, &UserData::default(), root.path()), Vec::<String>::new());
            assert!(!root.path().join("var").exists());
        }
    }

    #[test]
    fn cloud_init_gets_the_nics_only_if_it_configures_them() {
        let mut config = config("/sbin/init");
        let with = |name: &str, text: &str| {
            let root = image(true);
            std::fs::create_dir_all(root.path().join(MORE)).unwrap();
            std::fs::write(root.path().join("etc/cloud").join(name), text).unwrap();
            root
        };
        for (name, text) in [
            ("cloud.cfg", "users: [default]\n"),
            ("cloud.cfg.d/a.cfg", "system_info:\n  network:\n    renderers: [netplan]\n"),
            ("cloud.cfg.d/README", "network: {config: disabled}\n"),
        ] {
            assert!(configures_nics(&config, with(name, text).path()), "{name}: {text}");
        }
        for (name, text) in [
            ("cloud-init.disabled", ""),
            ("cloud.cfg", "network:\n  config: disabled\n"),
            ("cloud.cfg.d/a.cfg", "network: {config: disabled}\n"),
            ("cloud.cfg.d/a.cfg", "# mine\nnetwork :\n    config:   disabled\n"),
            ("cloud.cfg.d/a.cfg", r#"{ "network": {"config": "disabled"} }"#),
            ("cloud.cfg.d/a.cfg", "network:\n  version: 2\n  ethernets: {ens3: {dhcp4: true}}\n"),
        ] {
            assert!(!configures_nics(&config, with(name, text).path()), "{name}: {text}");
        }
        let (given, disabled) = (UserData::take(&mut config), with("cloud-init.disabled", ""));
        assert_eq!(write(&config, &given, disabled.path()).len(), 1, "the user is told");
        assert!(!disabled.path().join("var").exists());
    }
}
