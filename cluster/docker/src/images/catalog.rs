//! The images of a project as Docker sees them. Docker's id covers files and settings, and one image has many
//! names. Here each name has a record, whose digest covers only the files.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::client::random;
use blixard_api::image::{COMMON, ImageView};
use blixard_api::reference::Reference;
use blixard_api::vm::VmView;
use blixard_workflow::error::unless;

use crate::error::{Error, Result};
use crate::gateway::Gateway;
use crate::ids;

/// Begins the names of records for images that have none in Docker.
const UNTAGGED: &str = "docker-untagged:";

/// Docker's id of an image.
pub fn id(image: &ImageView) -> String {
    let config = serde_json::to_string(&image.config).unwrap_or_default();
    format!("sha256:{}", ids::digest(&format!("{}{config}", image.digest)))
}

/// A name for the record of an image without a tag.
pub fn untagged() -> Result<String> {
    Ok(format!("{UNTAGGED}{:032x}", random()?))
}

/// The name of a record as Docker shows it, such as `nginx:latest` or `nginx@sha256:…`.
pub fn shown_name(image: &ImageView) -> Option<String> {
    if !image.has_name() || image.name.starts_with(UNTAGGED) {
        return None;
    }
    let is_latest = |it: &Reference| it.tag.as_deref() == Some("latest") && it.digest.is_none();
    Some(match image.name.parse::<Reference>() {
        Ok(reference) if is_latest(&reference) => format!("{}:latest", reference.name()),
        _ => image.name.clone(),
    })
}

/// A name without its tag and digest.
pub fn repository(name: &str) -> &str {
    let name = name.split('@').next().unwrap_or(name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

/// The name that the parameters for a repository and a tag give. The tag may be a digest.
pub fn joined(repository: &str, tag: Option<&str>) -> Result<Reference> {
    let text = match tag {
        None => repository.to_owned(),
        Some(digest) if digest.contains(':') => format!("{}@{digest}", self::repository(repository)),
        Some(tag) => format!("{}:{tag}", self::repository(repository)),
    };
    text.parse().map_err(|error| Error::invalid(format!("invalid reference format: {error}")))
}

/// The records with one id.
#[derive(Debug, Clone)]
pub struct Image {
    pub id: String,
    /// The oldest one.
    pub first: ImageView,
    pub records: Vec<ImageView>,
}

impl Image {
    pub fn tags(&self) -> Vec<String> {
        self.records.iter().filter_map(shown_name).filter(|name| !name.contains('@')).collect()
    }

    /// Its names by the digests of registries.
    pub fn digests(&self) -> BTreeSet<String> {
        let pulled = self.records.iter().filter_map(|record| {
            let (source, name) = record.source.as_ref().map(|it| (it, it.reference.parse::<Reference>()))?;
            Some(format!("{}@{}", repository(&name.ok()?.name()), source.digest))
        });
        pulled.chain(self.records.iter().filter_map(shown_name).filter(|name| name.contains('@'))).collect()
    }
}

pub struct Catalog {
    /// The newest first.
    pub images: Vec<Image>,
}

impl Catalog {
    pub async fn read(gateway: &Gateway) -> Result<Self> {
        let mut records = gateway.client().list_images(gateway.project()).await?.items;
        // An image of the project hides the common one with its name.
        let own: BTreeSet<_> =
            records.iter().filter(|it| it.project != COMMON).filter_map(shown_name).collect();
        records.retain(|it| it.project != COMMON || shown_name(it).is_none_or(|name| !own.contains(&name)));
        records.sort_by_key(|record| record.created_at_ms);
        let mut images = BTreeMap::new();
        for record in records {
            let new = |id: &String| Image { id: id.clone(), first: record.clone(), records: vec![] };
            images.entry(id(&record)).or_insert_with_key(new).records.push(record);
        }
        let mut images: Vec<_> = images.into_values().collect();
        images.sort_by_key(|image| std::cmp::Reverse(image.first.created_at_ms));
        Ok(Self { images })
    }

    /// The image that a text means, and its record if the text is a name.
    pub async fn find(&self, gateway: &Gateway, text: &str) -> Result<(Image, Option<ImageView>)> {
        let digits = text.trim_prefix("sha256:");
        let is_id = ids::is_prefix(digits) && (digits.len() == 64 || digits != text);
        if !is_id
            && blixard_api::check_name(text, true).is_ok()
            && let Some(record) = unless(404, gateway.client().image(gateway.project(), text, true).await)?
        {
            let (id, first) = (id(&record), record.clone());
            let listed = self.images.iter().find(|image| image.id == id).cloned();
            return Ok((
                listed.unwrap_or_else(|| Image { id, records: vec![first.clone()], first }),
                Some(record),
            ));
        }
        let has = |id: &str| ids::is_prefix(digits) && id.trim_prefix("sha256:").starts_with(digits);
        let mut fitting: Vec<_> =
            self.images.iter().filter(|it| has(&it.id) || it.digests().contains(text)).collect();
        if fitting.is_empty() {
            fitting
                .extend(self.images.iter().filter(|image| digits.len() == 64 && image.first.digest == text));
        }
        match fitting.as_slice() {
            [image] => Ok(((*image).clone(), None)),
            [] => Err(Error::no_image(text)),
            _ => Err(Error::invalid(format!("multiple IDs found with provided prefix: {text}"))),
        }
    }

    /// A name under which the node knows the image that a text means.
    pub async fn name_for(gateway: &Gateway, text: &str) -> Result<String> {
        if !ids::is_prefix(text.trim_prefix("sha256:")) && !text.contains('@') {
            return Ok(text.to_owned());
        }
        let (image, record) = Self::read(gateway).await?.find(gateway, text).await?;
        let named = image.records.into_iter().min_by_key(|it| (!it.has_name(), shown_name(it).is_none()));
        Ok(record.or(named).unwrap_or(image.first).name)
    }

    /// The id of the image of a VM. If that is gone, the digest of its files.
    pub fn id_of(&self, vm: &VmView) -> String {
        let same = self.images.iter().filter(|image| image.first.digest == vm.image_digest);
        let found = same.min_by_key(|image| image.records.iter().all(|record| record.name != vm.spec.image));
        found.map_or(&vm.image_digest, |image| &image.id).clone()
    }
}
