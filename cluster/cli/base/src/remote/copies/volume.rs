//! Copies volumes in their sparse form. The target checks the digest before any VM can mount the volume.

use std::collections::BTreeMap;

use blixard_api::application::OWNER_LABELS;
use blixard_api::client::{ByteStream, ClientError};
use blixard_api::endpoint;
use blixard_api::volume::{CreateVolume, DiskFormat, NamedVolume, check_volume_name};
use blixard_images::extents;
use blixard_workflow::error::unless;

use super::relay::{Download, relay};
use super::sites::Sites;
use crate::error::{CliError, code};
use crate::options::copy::{Destination, DiskOptions};
use crate::output::progress::Progress;
use crate::remote::context::{Context, new_id};
use crate::remote::volumes::until_there;

/// Label of a copy, with the id of its original. A repeated command removes only what has this label.
pub const COPY_LABEL: &str = "blixard.copy-of";
/// Bytes at the end of a sparse disk that contain its digest.
const TAIL: usize = 64;

/// A volume of the source, and what the target needs for it.
pub struct VolumeCopy {
    original: NamedVolume,
    /// The request that creates the copy.
    pub wanted: CreateVolume,
    /// The target has a volume with this name and content.
    pub present: Option<NamedVolume>,
}

/// `volume copy`.
pub async fn copy(
    sites: &Sites<'_>,
    name: &str,
    to: &Destination,
    options: &DiskOptions,
) -> Result<NamedVolume, CliError> {
    let original = sites.source.client.call(endpoint::GetVolume.at((&sites.source.project, name))).await?;
    let own = original.name.split('@').next().unwrap_or_default();
    let name = to.name.clone().unwrap_or_else(|| own.to_owned());
    let planned = VolumeCopy::plan(sites, original, name, options).await?;
    if planned.present.is_some() {
        sites.source.note(&format!("The context {} has this volume already.", sites.name));
    }
    let work = async {
        planned.clear(sites).await?;
        planned.carry_out(sites, None).await
    };
    sites.or_clear(work, planned.clear(sites)).await
}

impl VolumeCopy {
    /// Checks that the target can take a volume under this name. It changes nothing.
    pub async fn plan(
        sites: &Sites<'_>,
        original: NamedVolume,
        name: String,
        options: &DiskOptions,
    ) -> Result<Self, CliError> {
        let wrong = |possible| CliError::Value {
            message: format!("{name:?} is not a valid name"),
            field: "name",
            possible,
        };
        check_volume_name(&name).map_err(wrong)?;
        check_original(&original, options)?;
        let mut labels = original.labels.clone();
        // An application finds its volumes by their names, so a copy with another name is not its own.
        labels.retain(|label, _| name == original.name || !label.starts_with(OWNER_LABELS));
        labels.insert(COPY_LABEL.into(), original.id.to_string());
        let wanted = CreateVolume {
            size_mib: Some(original.size_mib),
            grows: original.grows,
            storage: Some(sites.storage(original.storage.as_deref(), options).await?),
            labels,
            import: original.exists,
            ..CreateVolume::new(new_id()?, name)
        };
        let mut copy = Self { original, wanted, present: None };
        if let Some(found) = copy.find(sites).await?.filter(|found| !copy.is_unfinished(found)) {
            copy.check_apart(sites, &found)?;
            copy.check_same(sites, &found).await?;
            copy.present = Some(found);
        }
        Ok(copy)
    }

    /// Name of the copy.
    pub fn name(&self) -> &str {
        self.wanted.name.as_deref().unwrap_or_default()
    }

    async fn find(&self, sites: &Sites<'_>) -> Result<Option<NamedVolume>, CliError> {
        sites.there(unless(
            404,
            sites.target.client.call(endpoint::GetVolume.at((&sites.target.project, self.name()))).await,
        ))
    }

    /// Whether an earlier copy has created this volume, and has not filled it.
    fn is_unfinished(&self, found: &NamedVolume) -> bool {
        let is_own = found.labels.get(COPY_LABEL) == self.wanted.labels.get(COPY_LABEL);
        is_own && self.wanted.import && !found.exists && found.copy_of.is_none() && found.used_by.is_empty()
    }

    /// Users remove the original after a copy. So equal content must not make the original count as its own
    /// copy, nor the volume of some other VM.
    fn check_apart(&self, sites: &Sites<'_>, found: &NamedVolume) -> Result<(), CliError> {
        let (name, is_own) =
            (&found.name, found.labels.get(COPY_LABEL) == self.wanted.labels.get(COPY_LABEL));
        let message = if found.id == self.original.id {
            format!("the volume {name:?} is the original itself")
        } else if let Some(user) = found.used_by.first().filter(|_| !is_own) {
            format!("the volume {name:?} exists already, and belongs to the VM {:?}", user.vm)
        } else {
            return Ok(());
        };
        Err(sites.conflict(message, "choose another --name, --to or --to-project".into()))
    }

    async fn check_same(&self, sites: &Sites<'_>, found: &NamedVolume) -> Result<(), CliError> {
        let digest = async |context: &Context, volume: &NamedVolume| {
            let id = volume.id.to_string();
            digest(context, context.client.export_volume_as(&context.project, &id, DiskFormat::Digest).await?)
                .await
        };
        let is_same = if found.exists && self.original.exists {
            let _progress =
                Progress::start(sites.source.output, &format!("comparing the volume {}", found.name));
            let there = async { sites.there(digest(&sites.target, found).await) };
            let (original, copy) = tokio::try_join!(digest(sites.source, &self.original), there)?;
            original == copy
        } else {
            found.node.is_none() && self.original.node.is_none()
        };
        if is_same {
            return Ok(());
        }
        Err(sites.conflict(
            format!("the volume {:?} exists already, with other content", found.name),
            format!("choose another --name, or remove it: {} volume rm {}", sites.command(), found.name),
        ))
    }

    /// Removes the volume if a copy has created it, and has not filled it.
    pub async fn clear(&self, sites: &Sites<'_>) -> Result<(), CliError> {
        match self.find(sites).await?.filter(|found| self.is_unfinished(found)) {
            Some(found) => remove(sites, &found).await,
            None => Ok(()),
        }
    }

    /// Copies the volume to this node or to any, unless the target has it.
    pub async fn carry_out(&self, sites: &Sites<'_>, node: Option<&str>) -> Result<NamedVolume, CliError> {
        if let Some(present) = &self.present {
            return Ok(present.clone());
        }
        let (source, target) = (sites.source, &sites.target);
        if !self.wanted.import {
            return sites.there(
                target.client.call(endpoint::CreateVolume.at([&target.project]).json(&self.wanted)).await,
            );
        }
        if let Some(user) = self.original.used_by.iter().find(|user| user.active && !user.read_only) {
            source.note(&format!(
                "{} can write to {}, so the copy is as after a power failure at this moment.",
                user.vm, self.original.name
            ));
        }
        let id = self.original.id.to_string();
        let disk = source.client.export_volume_as(&source.project, &id, DiskFormat::Sparse).await?;
        let wanted = CreateVolume { node: node.map(str::to_owned), ..self.wanted.clone() };
        fill(sites, &format!("the volume {}", self.name()), Download::new(source, disk), wanted).await
    }
}

fn check_original(volume: &NamedVolume, options: &DiskOptions) -> Result<(), CliError> {
    let name = &volume.name;
    let (message, suggestion) = if volume.shared && !options.unshare {
        (
            format!("the volume {name:?} is shared, and a host accepts no file system from outside for that"),
            "add --unshare to copy it as an ordinary volume".to_owned(),
        )
    } else if !volume.exists && volume.node.is_some() {
        (
            format!("the volume {name:?} does not have its content yet"),
            format!("blixard volume inspect {name}"),
        )
    } else {
        return Ok(());
    };
    Err(CliError::Vm { message, suggestion, code: code::CONFLICT })
}

/// The size in MiB of a sparse disk that is being downloaded. It is 0 for a VM without a disk.
pub async fn size_mib(disk: &mut Download<'_>, from: &Context) -> Result<u64, CliError> {
    let bytes = extents::size_of(disk.peek(extents::HEAD).await?).ok_or_else(|| foreign(from))?;
    Ok(bytes.div_ceil(1 << 20))
}

/// Creates a volume in the target, and returns it when it has the content of a sparse disk.
pub async fn fill(
    sites: &Sites<'_>,
    what: &str,
    mut disk: Download<'_>,
    mut wanted: CreateVolume,
) -> Result<NamedVolume, CliError> {
    let target = &sites.target;
    // The original may have grown since it was read.
    wanted.size_mib = wanted.size_mib.max(Some(size_mib(&mut disk, sites.source).await?));
    let id = sites
        .there(target.client.call(endpoint::CreateVolume.at([&target.project]).json(&wanted)).await)?
        .id
        .to_string();
    relay(sites, what, disk, async |upload| target.client.import_volume(&target.project, &id, upload).await)
        .await?;
    sites.there(until_there(target, &id).await)
}

/// Removes a volume of the target by its id, so that a newer one of its name stays.
pub async fn remove(sites: &Sites<'_>, volume: &NamedVolume) -> Result<(), CliError> {
    let removed = sites
        .target
        .client
        .call(endpoint::DeleteVolume.at((&volume.project, &volume.id.to_string())).unread())
        .await;
    sites.there(unless(404, removed)).map(drop)
}

/// The labels of a temporary VM or volume for a copy of the object with this id.
pub fn marked(id: &impl ToString) -> BTreeMap<String, String> {
    [(COPY_LABEL.to_owned(), id.to_string())].into()
}

/// Reads an export in the format `digest` to its end.
pub async fn digest(from: &Context, stream: ByteStream) -> Result<[u8; 32], CliError> {
    let (mut download, mut tail) = (Download::new(from, stream), vec![]);
    while let Some(more) = download.next().await? {
        tail.extend(more);
        tail.drain(..tail.len().saturating_sub(TAIL));
    }
    Ok(extents::digest_of(&tail).ok_or_else(|| foreign(from))?)
}

fn foreign(from: &Context) -> ClientError {
    ClientError::Foreign { host: from.client.host().clone(), what: "it is not a complete sparse disk".into() }
}
