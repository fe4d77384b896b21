//! Copies an image as an archive. The target checks its layer against the digest that the source computed.

use blixard_api::ProjectName;
use blixard_api::action::Action;
use blixard_api::image::{COMMON, ImageView};
use blixard_api::vm::VmView;
use blixard_workflow::error::unless;

use super::relay::{Download, relay};
use super::sites::Sites;
use crate::error::CliError;
use crate::local::place::fingerprint;
use crate::local::upload::check_name;
use crate::options::copy::Destination;
use crate::remote::images::{Owners, owners, warn_if_hidden};
use crate::remote::kernels;

/// An image of the source, and its place in the target.
pub struct ImageCopy {
    original: ImageView,
    owner: ProjectName,
    /// Its name in the target.
    pub name: String,
    /// The target has it under that name.
    pub present: Option<ImageView>,
}

/// `image copy`.
pub async fn copy(
    sites: &Sites<'_>,
    name: &str,
    common: bool,
    to: &Destination,
) -> Result<ImageView, CliError> {
    let original = sites.source.client.image(&sites.source.project, name, true).await?;
    let name =
        to.name.clone().unwrap_or_else(|| own_name(&original).unwrap_or_else(|| derived_name(&original)));
    check_name(&name)?;
    let present = find(sites, &name)
        .await?
        .filter(|found| is_same(found, &original) && (!common || found.project == COMMON));
    // Images have no id. The time of the import tells the original from a copy.
    if present.as_ref().is_some_and(|found| {
        (&found.project, &found.name, found.created_at_ms)
            == (&original.project, &original.name, original.created_at_ms)
    }) {
        let message = format!("the image {name:?} is the original itself");
        return Err(sites.conflict(message, "choose another --name or --to".into()));
    }
    if present.is_some() {
        sites.source.note(&format!("The context {} has this image already.", sites.name));
    }
    let planned = ImageCopy::new(sites, original, name, present, common).await?;
    let copy = sites.or_clear(planned.carry_out(sites), async { Ok(()) }).await?;
    warn_if_hidden(&sites.target, &copy).await;
    Ok(copy)
}

impl ImageCopy {
    /// Plans the copy of the image below a VM's disk. It takes no name that users choose: even a free one may
    /// mean an image of a registry, or one of another project.
    pub async fn of_vm(sites: &Sites<'_>, vm: &VmView) -> Result<Self, CliError> {
        let (client, project) = (&sites.source.client, &sites.source.project);
        // The name may refer to a newer image by now.
        let mut original = client.image(project, &vm.image_digest, true).await?;
        let named = unless(404, client.image(project, &vm.spec.image, true).await)?;
        original = named.filter(|named| named.digest == original.digest).unwrap_or(original);
        let mut name = derived_name(&original);
        let mut present = find(sites, &name).await?.filter(|found| is_same(found, &original));
        if present.is_none() && !is_digest(&vm.spec.image) {
            present = find(sites, &vm.spec.image).await?.filter(|found| is_same(found, &original));
            if present.is_some() {
                name.clone_from(&vm.spec.image);
            }
        }
        Self::new(sites, original, name, present, false).await
    }

    async fn new(
        sites: &Sites<'_>,
        original: ImageView,
        name: String,
        present: Option<ImageView>,
        common: bool,
    ) -> Result<Self, CliError> {
        // Kernels come from common images only. Nothing else is a reason to show it to other projects.
        let has_kernel = original.project == COMMON && original.kernel.is_some();
        let is_common = match sites.there(owners(&sites.target, Action::ImageImport).await)? {
            Owners::Project => common,
            Owners::Both => common || has_kernel,
        };
        let owner = if is_common { COMMON.to_owned() } else { sites.target.project.clone() };
        let copy = Self { original, owner, name, present };
        if copy.lacks_kernel(copy.present.as_ref()) && !is_common {
            return Err(sites.conflict(
                format!("the image {} has its own kernel, so it must be a common one", copy.original.name),
                "copy it with a token for the whole cluster".into(),
            ));
        }
        Ok(copy)
    }

    fn lacks_kernel(&self, copy: Option<&ImageView>) -> bool {
        self.original.kernel.is_some() && copy.is_none_or(|copy| copy.kernel.is_none())
    }

    /// Copies the image and imports its kernel, unless the target has them.
    pub async fn carry_out(&self, sites: &Sites<'_>) -> Result<ImageView, CliError> {
        let copy = match &self.present {
            Some(present) => present.clone(),
            None => self.send(sites).await?,
        };
        if self.lacks_kernel(Some(&copy)) {
            sites.there(kernels::import_from(&sites.target, &copy.name).await)?;
        }
        Ok(copy)
    }

    /// Checks that the name still means `copy`, the result of [`Self::carry_out`].
    pub async fn check_unchanged(&self, sites: &Sites<'_>, copy: &ImageView) -> Result<(), CliError> {
        if find(sites, &self.name).await?.is_some_and(|found| is_same(&found, copy)) {
            return Ok(());
        }
        let message = format!("the image {} has changed during the copy", self.name);
        Err(sites.conflict(message, "repeat the command".into()))
    }

    /// Removes the image of a VM that the target has refused, unless it was there before.
    pub async fn take_back(&self, sites: &Sites<'_>) -> Result<(), CliError> {
        if self.present.is_none() {
            // It may not have arrived, and the target keeps it if the copy of another VM needs it by now.
            sites.target.client.delete_image(&self.owner, &self.name).await.ok();
        }
        Ok(())
    }

    async fn send(&self, sites: &Sites<'_>) -> Result<ImageView, CliError> {
        let Self { original, owner, name, .. } = self;
        let source = sites.source;
        let archive =
            source.client.save_images(&original.project, std::slice::from_ref(&original.name)).await?;
        // A pull may have given the name to another image just before.
        if !is_same(&source.client.image(&source.project, &original.name, true).await?, original) {
            return Err(CliError::Vm {
                message: format!("the image {} has changed during the copy", original.name),
                suggestion: "repeat the command".into(),
                code: crate::error::code::CONFLICT,
            });
        }
        let send = async |upload| sites.target.client.import_image(owner, name, upload).await;
        let copy = relay(sites, &format!("the image {name}"), Download::new(source, archive), send).await?;
        if copy.digest != original.digest {
            source.note(&format!("The copy of {name} has the same files, but another layout and digest."));
        }
        Ok(copy)
    }
}

async fn find(sites: &Sites<'_>, name: &str) -> Result<Option<ImageView>, CliError> {
    sites.there(unless(404, sites.target.client.image(&sites.target.project, name, true).await))
}

fn is_same(one: &ImageView, other: &ImageView) -> bool {
    one.digest == other.digest && one.config == other.config
}

fn is_digest(name: &str) -> bool {
    name.contains("sha256:")
}

fn own_name(image: &ImageView) -> Option<String> {
    Some(image.name.clone()).filter(|name| !is_digest(name))
}

/// A name that follows from content and settings, so that a repeated command finds it.
fn derived_name(image: &ImageView) -> String {
    let settings = serde_json::to_string(&image.config).unwrap_or_default();
    format!("copy-{}", fingerprint(format!("{}{settings}", image.digest).as_bytes()))
}
