//! Reads the secrets and configs of a compose file.

use std::collections::BTreeMap;

use blixard_api::application_spec::CopiedFiles;
use blixard_api::secret::{SecretUse, check_secret_name};

use crate::local::folder;
use crate::manifest::fields::{items, map, text, truth};
use crate::manifest::tree::{Node, Problem, problem};
use crate::manifest::wanted::Service;

/// Where a secret or a config of a compose file comes from.
pub enum Source {
    /// A file of this computer, which is copied.
    File(String),
    /// The secret of the project with this name.
    Secret(String),
}

/// Where secrets and configs come from.
///
/// # Errors
/// A definition has the wrong form.
pub fn sources(document: &Node) -> Result<BTreeMap<String, Source>, Problem> {
    let mut all = BTreeMap::new();
    for kind in ["secrets", "configs"] {
        let Some(node) = document.get(kind) else { continue };
        for entry in map(node, kind)? {
            if let Some(file) = entry.node.get("file") {
                let file = text(file, "file")?;
                let is_path = folder::is_path(file);
                let file = if is_path { file.to_owned() } else { format!("./{file}") };
                all.insert(entry.key.clone(), Source::File(file));
            } else if let Some(external) = entry.node.get("external").filter(|_| kind == "secrets") {
                // Older files have the name below `external`.
                let name = entry.node.get("name").or_else(|| external.get("name"));
                let name = name.map_or(Ok(entry.key.as_str()), |name| text(name, "name"))?;
                if external.get("name").is_some() || truth(external, "external")? {
                    all.insert(entry.key.clone(), Source::Secret(name.to_owned()));
                }
            }
        }
    }
    Ok(all)
}

/// Reads the `secrets` or `configs` of a service. Relative targets are in `folder`.
///
/// # Errors
/// One is not defined, or its target is not possible.
pub fn read(
    known: &BTreeMap<String, Source>,
    service: &mut Service,
    node: &Node,
    folder: &str,
) -> Result<(), Problem> {
    for item in items(node) {
        let name = text(item.get("source").unwrap_or(item), "source")?;
        let target = item.get("target").map_or(Ok(name), |node| text(node, "target"))?;
        let Some(from) = known.get(name) else {
            return Err(problem(
                item.line,
                format!(
                    "{name:?} needs a `file`, or as a secret `external: true`; variables and inline contents are not possible"
                ),
            ));
        };
        let to = if target.starts_with('/') { target.to_owned() } else { format!("{folder}{target}") };
        match from {
            Source::File(from) => service.files.push(CopiedFiles { from: from.clone(), to, read_only: true }),
            Source::Secret(secret) => {
                let file = to.strip_prefix("/run/secrets/").filter(|file| check_secret_name(file).is_ok());
                let wrong =
                    || problem(item.line, format!("the target of {name:?} must be a file in /run/secrets"));
                let file = Some(file.ok_or_else(wrong)?.to_owned()).filter(|file| file != secret);
                service.attachments.secrets.push(SecretUse {
                    name: secret.clone(),
                    file,
                    ..SecretUse::default()
                });
            }
        }
    }
    Ok(())
}
