//! Reads our own format: `name`, `vms`, `volumes`, `networks` and `quota`, in one or more documents.

use blixard_api::application_spec::{NetworkSpec, VolumeSpec};
use blixard_api::check_name;
use blixard_api::nic::Nic;
use blixard_api::project::Quota;

use super::compose_service::{Format, Reader};
use super::fields::{items, map, mib, parsed, storage, text, truth, unknown};
use super::jobs;
use super::notes::Notes;
use super::order::sort;
use super::tree::{Node, Problem, Value, problem};
use super::wanted::{ComposeService, Wanted};
use crate::syntax::units::parse_standby;

const TOP: [&str; 5] = ["name", "vms", "volumes", "networks", "quota"];

/// Reads the documents of a file. The application has the name `usual` if the file does not name it.
///
/// # Errors
/// The first value that is not possible.
pub fn read(
    documents: &[Node],
    usual: Option<&str>,
    variables: &dyn Fn(&str) -> Option<String>,
) -> Result<Wanted, Problem> {
    let mut reader = Reader {
        format: Format::Own,
        variables,
        secrets: std::collections::BTreeMap::new(),
        notes: Notes::default(),
    };
    let mut wanted = Wanted::default();
    let mut services: Vec<ComposeService> = vec![];
    for document in documents {
        for entry in map(document, "the file")? {
            let node = &entry.node;
            match entry.key.as_str() {
                "name" => {
                    let name =
                        parsed(node, "name", |text| check_name(text, false).map(|()| text.to_owned()))?;
                    if !wanted.name.is_empty() && wanted.name != name {
                        return Err(problem(
                            entry.line,
                            "a file has one application; put the other into its own file",
                        ));
                    }
                    wanted.name = name;
                }
                "vms" => {
                    for vm in map(node, "vms")? {
                        if services.iter().any(|known| known.name == vm.key) {
                            return Err(problem(vm.line, format!("vms.{} is defined twice", vm.key)));
                        }
                        services.push(service(&mut reader, &vm.key, vm.line, &vm.node)?);
                    }
                }
                "volumes" => {
                    for (name, line, node) in named(node)? {
                        wanted.volumes.push(volume(name, line, node)?);
                    }
                }
                "networks" => {
                    for (name, line, node) in named(node)? {
                        wanted.networks.push(network(name, line, node)?);
                    }
                }
                "quota" => wanted.quota = Some(quota(node)?),
                "apiVersion" | "kind" => {
                    let text = "this is a manifest of Kubernetes; describe its containers under `vms`";
                    return Err(problem(entry.line, text));
                }
                other => return Err(problem(entry.line, unknown(other, "the file", &TOP))),
            }
        }
    }
    if wanted.name.is_empty() {
        let usual = usual.ok_or_else(|| problem(1, "the application has no name; add `name: NAME`"))?;
        check_name(usual, false).map_err(|why| {
            problem(1, format!("add `name: NAME`: the names of folder and file make {usual:?}, which {why}"))
        })?;
        wanted.name = usual.to_owned();
    }
    for mount in services.iter_mut().flat_map(|service| &mut service.attachments.mounts) {
        let volume = wanted.volumes.iter().find(|volume| volume.name == mount.volume);
        mount.size_mib = mount.size_mib.or(volume.and_then(|volume| volume.size_mib));
        mount.storage = mount.storage.take().or_else(|| volume?.storage.clone());
    }
    let services = jobs::take(services, &mut wanted.jobs)?;
    wanted.services = sort(services)?;
    wanted.warnings = reader.notes.lines();
    wanted.notes = reader.notes;
    Ok(wanted)
}

fn service(reader: &mut Reader<'_>, name: &str, line: usize, node: &Node) -> Result<ComposeService, Problem> {
    let draft = reader.service(name, line, node)?;
    let mut service = draft.service;
    service.vms = match draft.replicas {
        None => vec![name.to_owned()],
        Some(count) => {
            service.attachments.aliases.insert(0, name.to_owned());
            service.series = Some(format!("{name}-"));
            (1..=count).map(|number| format!("{name}-{number}")).collect()
        }
    };
    for vm in std::iter::once(name).chain(service.vms.iter().map(String::as_str)) {
        check_name(vm, false).map_err(|why| problem(line, format!("vms.{name}: the name {why}")))?;
    }
    let aliases = service.attachments.aliases.clone();
    let mut nics = draft.membership.nics.into_iter().map(|(nic, _)| Nic { aliases: aliases.clone(), ..nic });
    service.spec.network = nics.next().map(|nic| nic.network);
    service.attachments.more_nics = nics.collect();
    if service.spec.network.as_deref() == Some("none") {
        service.attachments.aliases.clear();
    }
    Ok(service)
}

/// A name with its line and its settings.
type Named<'a> = (String, usize, Option<&'a Node>);

/// Names with settings: a map, or a list of names.
fn named(node: &Node) -> Result<Vec<Named<'_>>, Problem> {
    if let Value::Map(entries) = &node.value {
        return Ok(entries.iter().map(|entry| (entry.key.clone(), entry.line, Some(&entry.node))).collect());
    }
    items(node).into_iter().map(|item| Ok((text(item, "the name")?.to_owned(), item.line, None))).collect()
}

/// A volume with its settings, or only with its size.
fn volume(name: String, line: usize, node: Option<&Node>) -> Result<VolumeSpec, Problem> {
    let mut volume = VolumeSpec { name, ..VolumeSpec::default() };
    match node {
        None => {}
        Some(node) if matches!(node.value, Value::Text(_)) => volume.size_mib = Some(mib(node, "size")?),
        Some(node) => {
            for entry in map(node, "size")? {
                match entry.key.as_str() {
                    "size" => volume.size_mib = Some(mib(&entry.node, "size")?),
                    "storage" => volume.storage = Some(storage(&entry.node)?),
                    "standby" => volume.standby_ms = Some(parsed(&entry.node, "standby", parse_standby)?),
                    other => {
                        return Err(problem(line, unknown(other, "it", &["size", "storage", "standby"])));
                    }
                }
            }
        }
    }
    Ok(volume)
}

/// A network with its settings, or only with its subnet.
fn network(name: String, line: usize, node: Option<&Node>) -> Result<NetworkSpec, Problem> {
    let mut network = NetworkSpec { name, ..NetworkSpec::default() };
    let Some(node) = node.filter(|node| !matches!(node.value, Value::Null)) else { return Ok(network) };
    if matches!(node.value, Value::Text(_)) {
        return Ok(NetworkSpec { subnet: Some(text(node, "subnet")?.to_owned()), ..network });
    }
    for entry in map(node, "a network")? {
        match entry.key.as_str() {
            "subnet" => network.subnet = Some(text(&entry.node, "subnet")?.to_owned()),
            "internal" => network.internal = truth(&entry.node, "internal")?,
            "ipv6_names" => network.ipv6_names = Some(truth(&entry.node, "ipv6_names")?),
            other => return Err(problem(line, unknown(other, "it", &["subnet", "internal", "ipv6_names"]))),
        }
    }
    Ok(network)
}

fn quota(node: &Node) -> Result<Quota, Problem> {
    let mut quota = Quota::default();
    for entry in map(node, "quota")? {
        let (key, node) = (entry.key.as_str(), &entry.node);
        match key {
            "vms" => quota.vms = Some(parsed(node, key, str::parse)?),
            "vcpus" => quota.vcpus = Some(parsed(node, key, str::parse)?),
            "memory" => quota.memory_mib = Some(mib(node, key)?),
            "disk" => quota.disk_mib = Some(mib(node, key)?),
            _ => return Err(problem(entry.line, unknown(key, "quota", &["vms", "vcpus", "memory", "disk"]))),
        }
    }
    Ok(quota)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::{toml, yaml};

    /// The file that the manual refers to.
    const EXAMPLE: &str = include_str!("../../../docs/examples/shop.yaml");

    fn wanted(text: &str) -> Result<Wanted, Problem> {
        read(&yaml(text)?, Some("usual"), &|name| (name == "HOME_TOWN").then(|| "Ulm".to_owned()))
    }

    #[test]
    fn the_example_of_the_manual_is_valid() {
        let wanted = wanted(EXAMPLE).unwrap();
        assert_eq!(wanted.name, "shop");
        assert_eq!(wanted.services.first().unwrap().name, "db", "others depend on it");
        let app = wanted.services.iter().find(|service| service.name == "app").unwrap();
        assert_eq!(app.vms, ["app-1", "app-2"]);
        assert_eq!(app.attachments.aliases, ["app"]);
    }

    #[test]
    fn yaml_and_toml_files_have_the_same_result() {
        let in_yaml = wanted(
            "name: shop\nvms:\n  web:\n    image: nginx\n    memory: 1G\n    ports: [8080:80, 443]\n    env: {A: 1, HOME_TOWN: }\n\
             ---\nvolumes: {data: 10G}\nquota: {vms: 3}",
        );
        let in_toml = toml(
            "name = 'shop'\nvolumes.data = '10G'\nquota.vms = 3\n[vms.web]\nimage = 'nginx'\nmemory = '1G'\n\
             ports = ['8080:80', 443]\nenv = ['A=1', 'HOME_TOWN']",
        );
        let mut in_toml = read(&[in_toml.unwrap()], None, &|_| Some("Ulm".to_owned())).unwrap();
        let in_yaml = in_yaml.unwrap();
        in_toml.services[0].line = in_yaml.services[0].line;
        assert_eq!(in_toml, in_yaml);
        let spec = &in_yaml.services[0].spec;
        assert_eq!((spec.memory_mib, spec.env["HOME_TOWN"].as_str()), (1024, "Ulm"));
    }

    #[test]
    fn errors_are_reported_with_line_field_and_next_step() {
        for (text, line, part) in [
            ("vms:\n  web:\n    imgae: nginx", 3, "did you mean \"image\""),
            ("vm:\n  web:\n    image: nginx", 1, "did you mean \"vms\""),
            ("vms:\n  web: {memory: 1G}", 2, "no image"),
            ("vms:\n  web:\n    image: a\n    memory: 512", 4, "512M"),
            ("vms:\n  web:\n    image: a\n    disk_bps: 50M", 4, "50MB or 50Mbit"),
            ("vms:\n  web:\n    image: a\n    disk_iops: many", 4, "for example 500"),
            ("vms:\n  web:\n    image: a\n    ports: [80:http]", 4, "8080:80"),
            ("vms:\n  web:\n    image: a\n    depends_on: [db]", 2, "not in the file"),
            ("vms:\n  a: {image: a, depends_on: b}\n  b: {image: a, depends_on: a}", 2, "itself"),
            ("vms:\n  Web_1: {image: a}", 2, "lower-case"),
            ("vms:\n  a: {image: a}\n---\nvms:\n  a: {image: a}", 5, "twice"),
            ("vms:\n  a: {image: a, replicas: 1}\n  a-1: {image: a}", 3, "both have a VM"),
            ("vms: [a]", 1, "names with values"),
            ("quota: {ram: 1G}", 1, "use one of"),
            ("vms:\n  a:\n    image: a\n    volumes: [data:srv]", 4, "absolute path"),
        ] {
            let error = wanted(text).unwrap_err();
            assert!(error.line == line && error.message.contains(part), "{text}: {error}");
        }
    }
}
