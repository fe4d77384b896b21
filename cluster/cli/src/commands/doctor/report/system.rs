//! Versions of programs, and the hardware of this host.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_api::client::Host;
use blixard_api::endpoint;
use blixard_doctor::read;

use super::machine;
use super::sections::output_of;
use crate::commands::doctor::commands::TIME_MAX;
use crate::local::programs;
use crate::remote::context::Context;

const OWN: [&str; 4] = ["blixard-agent", "blixard-names", "blixard-netd", "blixard-node"];
const OTHERS: [(&str, &str); 3] = [("nft", "nft"), ("iptables", "iptables"), ("systemd", "systemctl")];
/// Name in the report, file, and key in the file.
const FIELDS: [(&str, &str, &str); 11] = [
    ("distribution", "etc/os-release", "PRETTY_NAME"),
    ("memory", "proc/meminfo", "MemTotal"),
    ("memory available", "proc/meminfo", "MemAvailable"),
    ("processor", "proc/cpuinfo", "model name"),
    ("processor family", "proc/cpuinfo", "cpu family"),
    ("processor flags", "proc/cpuinfo", "flags"),
    ("processor microcode", "proc/cpuinfo", "microcode"),
    ("processor model", "proc/cpuinfo", "model"),
    ("processor stepping", "proc/cpuinfo", "stepping"),
    ("processor vendor", "proc/cpuinfo", "vendor_id"),
    ("swap", "proc/meminfo", "SwapTotal"),
];
const FILES: [(&str, &str); 5] = [
    ("kernel", "proc/sys/kernel/osrelease"),
    ("kernel build", "proc/sys/kernel/version"),
    ("load", "proc/loadavg"),
    ("machine", "sys/class/dmi/id/product_name"),
    ("processors online", "sys/devices/system/cpu/online"),
];

/// The facts that also hold if the node is on another computer.
const OF_CLUSTER: [&str; 3] = ["blixard", "kernel of guests", "running node"];

/// The facts about the node's host, without the paths that the error of a program may have.
pub async fn public_facts(context: &Context, root: &Path, folder: Option<&Path>) -> BTreeMap<String, String> {
    let mut facts = collect(context, root, folder).await;
    if matches!(context.client.host(), Host::Http(_) | Host::Https(..)) {
        facts.retain(|name, _| OF_CLUSTER.contains(&name.as_str()));
        facts.insert("host".into(), "unknown, because the node was reached over the network".into());
    }
    for value in facts.values_mut().filter(|value| value.split(' ').any(|word| word.starts_with('/'))) {
        *value = "unknown".into();
    }
    facts
}

/// Collects the facts by their names.
pub async fn collect(context: &Context, root: &Path, folder: Option<&Path>) -> BTreeMap<String, String> {
    let mut facts = vec![("blixard", Some(env!("CARGO_PKG_VERSION").to_owned()))];
    facts.extend(FILES.map(|(name, file)| (name, read(root, file))));
    facts.extend(FIELDS.map(|(name, file, key)| (name, read(root, file).and_then(|text| field(&text, key)))));
    facts.extend(machine::collect(root));
    let own =
        OWN.map(|name| (name, programs::find(folder, name).ok().and_then(|p| std::path::absolute(p).ok())));
    for (name, program) in own.into_iter().chain(OTHERS.map(|(name, program)| (name, Some(program.into())))) {
        let version = match program {
            Some(program) => output_of(&program, &["--version"]).await.unwrap_or_else(|reason| reason),
            None => "not found".into(),
        };
        facts.push((name, Some(version)));
    }
    let client = &context.client;
    let (node, kernel) = tokio::join!(
        tokio::time::timeout(TIME_MAX, client.call(endpoint::GetVersion.at([]))),
        tokio::time::timeout(TIME_MAX, client.call(endpoint::GetKernel.at(["default"])))
    );
    let node = node.ok().and_then(Result::ok);
    facts.push(("running node", node.map(|v| format!("{}, feature level {}", v.version, v.feature_level))));
    facts.push(("kernel of guests", kernel.ok().and_then(Result::ok).map(|kernel| kernel.release)));
    let first_line = |text: Option<String>| Some(text?.lines().next()?.to_owned());
    facts
        .into_iter()
        .map(|(name, text)| (name.into(), first_line(text).unwrap_or("unknown".into())))
        .collect()
}

fn field(text: &str, key: &str) -> Option<String> {
    let mut pairs = text.lines().filter_map(|line| line.split_once([':', '=']));
    pairs.find(|(name, _)| name.trim() == key).map(|(_, value)| value.trim().trim_matches('"').to_owned())
}
