//! Makes the secrets of a compose file secrets of the project, so that guests have them only in memory.
//!
//! Each value has its own name, `APPLICATION.compose.NAME.KEY.DIGEST`. So a new value is a change of the
//! service, which replaces its VMs one by one, and a rollback finds the earlier value.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;

use blixard_api::application::{compose_secret_parts, key_name};
use blixard_api::endpoint;
use blixard_api::rollout::Goal;
use blixard_api::secret::VALUE_BYTES_MAX;
use blixard_manifest::local::folder::Folder;
use blixard_manifest::storage::files::short_digest;
use blixard_manifest::storage::secrets::add_use;
use blixard_manifest::wanted::{ComposeService, FileDetails, Wanted};
use blixard_workflow::error::unless;
use blixard_workflow::survey;

use super::digests;
use crate::error::CliError;
use crate::remote::context::Context;

/// Characters of a name before its key, and of its digest. The whole name has at most 128.
const STEM_MAX: usize = 80;
const DIGEST_LENGTH: usize = 16;
/// Stands for the key where the cluster gives none. The name is then the same for all values.
const NO_KEY: &str = "none";

/// The values of an application's secrets, by their names in the project.
#[derive(Default)]
pub struct Values(BTreeMap<String, Vec<u8>>);

fn prefix(application: &str) -> String {
    format!("{application}.compose.")
}

fn stem_of(name: &str) -> Option<&str> {
    compose_secret_parts(name).map(|(stem, _)| stem)
}

fn name_of(application: &str, secret: &str, key: Option<&str>, value: &[u8]) -> String {
    let allowed = secret.chars().map(|it| if it.is_ascii_alphanumeric() || it == '_' { it } else { '-' });
    let stem: String = prefix(application).chars().chain(allowed).take(STEM_MAX).collect();
    // A digest without a key would let viewers guess a weak password.
    let mut digest = short_digest(&(secret, key.map(|key| (key, value))));
    digest.truncate(DIGEST_LENGTH);
    format!("{stem}.{}.{digest}", key.and_then(key_name).unwrap_or(NO_KEY))
}

/// The value of a secret, and its details with the owner and the mode of its file, as in Docker.
fn read(name: &str, source: &Folder, details: &FileDetails) -> Result<(Vec<u8>, FileDetails), CliError> {
    let refusal = |what: String| CliError::Usage {
        message: format!("the secret {name:?} {what}"),
        suggestion: "split it into several secrets; or list it under `configs`, which are copied to the disk"
            .into(),
    };
    let (mut value, mut details) = (source.content.clone().unwrap_or_default(), details.clone());
    if source.content.is_none() {
        let failed = |error| CliError::local(format!("cannot read {}", source.from.display()), error);
        let file = File::open(&source.from).map_err(failed)?;
        let found = file.metadata().map_err(failed)?;
        if found.is_dir() {
            return Err(refusal("is a folder".into()));
        }
        file.take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value).map_err(failed)?;
        details.uid = details.uid.or(Some(found.uid()));
        details.gid = details.gid.or(Some(found.gid()));
        details.mode = details.mode.or(Some(found.mode() & 0o777));
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(refusal(format!("has more than {VALUE_BYTES_MAX} bytes")));
    }
    Ok((value, details))
}

impl Values {
    /// Takes the secrets out of the files that services get copies of. It changes nothing in the cluster.
    pub async fn take(context: &Context, wanted: &Wanted) -> Result<(Self, Wanted), CliError> {
        let (mut values, mut wanted) = (Self::default(), wanted.clone());
        if wanted.services.iter().flat_map(ComposeService::each_file).all(|(_, it)| it.secret.is_none()) {
            return Ok((values, wanted));
        }
        let key = digests::key(context, &wanted.name).await?;
        for service in &mut wanted.services {
            for source in service.folders.clone() {
                let Some(details) = service.details.get(&source.to) else { continue };
                let Some(secret) = &details.secret else { continue };
                let (value, details) = read(secret, &source, details)?;
                // No secret of a project is empty, and an empty copy reveals nothing.
                if value.is_empty() {
                    continue;
                }
                let name = name_of(&wanted.name, secret, key.as_deref(), &value);
                service.files.retain(|files| files.to != source.to);
                service.folders.retain(|folder| folder.to != source.to);
                service.details.remove(&source.to);
                add_use(service, &name, &source.to, &details);
                values.0.insert(name, value);
            }
        }
        Ok((values, wanted))
    }

    fn without_key(&self) -> impl Iterator<Item = &String> {
        self.0.keys().filter(|name| compose_secret_parts(name).is_some_and(|(_, key)| key == NO_KEY))
    }

    /// Lets a preview that has no key take the secrets as unchanged.
    pub async fn assume_unchanged(&self, context: &Context, wanted: &mut Wanted) -> Result<(), CliError> {
        let unknown: BTreeSet<&String> = self.without_key().collect();
        if unknown.is_empty() {
            return Ok(());
        }
        context.note(
            "Warning: secrets are not compared, because the cluster gave no key for their digests. That \
             needs the rights application:read and application:update",
        );
        let vms = survey::vms(&context.client, &context.project, &wanted.name).await?;
        for service in &mut wanted.services {
            let Some(vm) = vms.iter().find(|vm| service.vms.contains(&vm.name)) else { continue };
            for used in service.attachments.secrets.iter_mut().filter(|it| unknown.contains(&it.name)) {
                let mut same = vm.secrets.iter().filter(|it| it.file == used.file);
                if let Some(known) = same.find(|it| stem_of(&it.name) == stem_of(&used.name)) {
                    used.name.clone_from(&known.name);
                }
            }
        }
        Ok(())
    }

    /// Gives the project the values that it lacks.
    pub async fn store(&self, context: &Context) -> Result<(), CliError> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut stored = names(context).await?;
        stored.retain(|name| self.without_key().all(|unknown| unknown != name));
        for (name, value) in self.0.iter().filter(|(name, _)| !stored.contains(*name)) {
            context
                .client
                .call(endpoint::PutSecret.at((&context.project, name)).bytes(value.clone()))
                .await?;
        }
        Ok(())
    }

    /// Removes the values that neither a VM nor a revision needs: other values of these secrets, or all after
    /// a removal. Another command may be about to use the other secrets of the application.
    pub async fn tidy(&self, context: &Context, wanted: &Wanted, goal: Goal) -> Result<(), CliError> {
        let is_removal = goal == Goal::Remove && wanted.together;
        if self.0.is_empty() && !is_removal {
            return Ok(());
        }
        let (prefix, mut unused) = (prefix(&wanted.name), names(context).await?);
        let is_replaced = |name: &String| {
            !self.0.contains_key(name) && self.0.keys().any(|new| stem_of(new) == stem_of(name))
        };
        unused.retain(|name| name.starts_with(&prefix) && (is_removal || is_replaced(name)));
        if unused.is_empty() {
            return Ok(());
        }
        let known = survey::application(&context.client, &context.project, &wanted.name).await?;
        if known.is_none() && !is_removal {
            return Ok(());
        }
        let revisions = || known.iter().flat_map(|known| &known.revisions);
        for name in unused.iter().filter(|name| !revisions().any(|it| it.content.contains(name.as_str()))) {
            match context.client.call(endpoint::DeleteSecret.at((&context.project, name))).await {
                // The cluster refuses to remove what a VM needs.
                Err(error) if !matches!(error.status(), Some(403 | 404 | 409)) => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }
}

/// The names of the project's secrets, as far as the user may list them.
async fn names(context: &Context) -> Result<BTreeSet<String>, CliError> {
    // The oldest clusters have no secrets.
    let listed = unless(403, context.client.call(endpoint::ListSecrets.at([&context.project])).await)?;
    Ok(listed.into_iter().flat_map(|page| page.items).map(|secret| secret.name).collect())
}
