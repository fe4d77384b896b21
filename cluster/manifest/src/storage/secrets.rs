//! Reads the secrets and configs of a compose file.

use std::collections::BTreeMap;

use blixard_api::application_spec::CopiedFiles;
use blixard_api::secret::{SecretUse, check_secret_name};

use super::mounts::{local_path, mode};
use super::volumes::external_name;
use crate::fields::{items, map, parsed, text};
use crate::local::folder::clean;
use crate::tree::{Entry, Node, Problem, problem};
use crate::wanted::{ComposeService, FileDetails};

const FOLDER: &str = "/run/secrets/";
/// The permissions of a file that has no original.
const MODE: u32 = 0o444;

/// Where a secret or a config of a compose file comes from.
pub enum Source {
    /// A file of this computer, which is copied.
    File(String),
    /// A text of the compose file or of a variable.
    Text(String),
    /// The secret of the project with this name.
    Secret(String),
    /// No service can have it, for this reason.
    Refused(String),
}

/// Where secrets and configs come from, by names such as `secrets.key`.
///
/// # Errors
/// A setting has the wrong form.
pub fn sources(
    document: &Node,
    variables: &dyn Fn(&str) -> Option<String>,
) -> Result<BTreeMap<String, Source>, Problem> {
    let mut all = BTreeMap::new();
    for kind in ["secrets", "configs"] {
        let Some(node) = document.get(kind) else { continue };
        for entry in map(node, kind)? {
            all.insert(format!("{kind}.{}", entry.key), source(entry, variables)?);
        }
    }
    Ok(all)
}

fn source(entry: &Entry, variables: &dyn Fn(&str) -> Option<String>) -> Result<Source, Problem> {
    let part = |name: &str| entry.node.get(name).map(|node| text(node, name)).transpose();
    Ok(if part("driver")?.or(part("template_driver")?).is_some() {
        Source::Refused("has a driver, which only a swarm can use; put its value into a `file`".into())
    } else if let Some(file) = part("file")? {
        Source::File(local_path(file))
    } else if let Some(content) = part("content")? {
        Source::Text(content.to_owned())
    } else if let Some(name) = part("environment")? {
        let unset = || Source::Refused(format!("needs the variable {name}; set it, or add it to .env"));
        variables(name).map_or_else(unset, Source::Text)
    } else if let Some(name) = external_name(entry)? {
        Source::Secret(name)
    } else {
        Source::Refused("needs `file`, `content`, `environment` or `external: true`".into())
    })
}

/// Reads the `secrets` or the `configs` of a service.
///
/// # Errors
/// One has the wrong form, or the file does not define it.
pub fn read(
    sources: &BTreeMap<String, Source>,
    service: &mut ComposeService,
    entry: &Entry,
) -> Result<(), Problem> {
    let kind = entry.key.as_str();
    for item in items(&entry.node) {
        let (name, line) = (text(item.get("source").unwrap_or(item), "source")?, item.line);
        let target = item.get("target").map_or(Ok(name), |node| text(node, "target"))?;
        let folder = if kind == "secrets" && !target.starts_with('/') { FOLDER } else { "/" };
        let (from, to) = (
            format!("{kind}.{name}"),
            clean(&format!("{folder}{target}")).map_err(|why| problem(line, why))?,
        );
        let number = |key: &str| item.get(key).map(|node| parsed(node, key, str::parse::<u32>)).transpose();
        let (uid, gid, mode) = (number("uid")?, number("gid")?, item.get("mode").map(mode).transpose()?);
        let secret = (kind == "secrets").then(|| name.to_owned());
        let details = FileDetails {
            line,
            must_exist: true,
            is_copy: true,
            secret,
            uid,
            gid,
            mode,
            ..FileDetails::default()
        };
        match sources.get(&from) {
            None => return Err(problem(line, format!("{name:?} is not in the file; add it under `{kind}`"))),
            Some(Source::Refused(why)) => service.refusals.push((line, format!("{from} {why}"))),
            Some(Source::File(path)) => {
                service.add_files(CopiedFiles { from: path.clone(), to, read_only: true }, details);
            }
            Some(Source::Text(text)) => {
                let details =
                    FileDetails { content: Some(text.clone()), mode: mode.or(Some(MODE)), ..details };
                service.add_files(CopiedFiles { from, to, read_only: true }, details);
            }
            Some(Source::Secret(secret)) => add_use(service, secret, &to, &details),
        }
    }
    Ok(())
}

/// Gives a service a secret of the project as the file `to`.
pub fn add_use(service: &mut ComposeService, secret: &str, to: &str, details: &FileDetails) {
    let (uses, FileDetails { uid, gid, mode, .. }) = (&mut service.attachments.secrets, details);
    let (file, path) = match to.strip_prefix(FOLDER).filter(|file| check_secret_name(file).is_ok()) {
        Some(file) => ((file != secret).then(|| file.to_owned()), None),
        // Each use needs a name of its own.
        None => (Some(format!("target-{}", uses.len())), Some(to.to_owned())),
    };
    let name = secret.to_owned();
    uses.push(SecretUse { name, file, path, uid: *uid, gid: *gid, mode: *mode, ..SecretUse::default() });
}
