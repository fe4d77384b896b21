//! The volumes that keep layers between builds. Only one VM can write to a volume, so builds that run at the
//! same time use one each.

use blixard_api::client::{now_ms, random};
use blixard_api::volume::{CreateVolume, NamedVolume};
use blixard_api::{Client, ProjectStr, VolumeId, endpoint};
use blixard_workflow::error::{Error, unless};

/// Marks a volume as a cache. A volume without it is never used or deleted, whatever its name is.
const LABEL: (&str, &str) = ("blixard.build-cache", "true");
/// Most caches of a project. Further builds at the same time run without one.
pub(crate) const COUNT: u32 = 4;

/// Returns the name of the cache with this number, which is created if necessary. `None` if another volume
/// has its name, or if there is no room for it.
pub(crate) async fn provide(
    client: &Client,
    project: &ProjectStr,
    number: u32,
) -> Result<Option<String>, Error> {
    let name = format!("build-cache-{number}");
    let mut found = unless(404, client.call(endpoint::GetVolume.at((project, &name))).await)?;
    if found.is_none() {
        let id = VolumeId::from_parts(now_ms(), random()?);
        let labels = [(LABEL.0.to_owned(), LABEL.1.to_owned())].into();
        let wanted = CreateVolume { labels, ..CreateVolume::new(id, &name) };
        found = match client.call(endpoint::CreateVolume.at([project]).json(&wanted)).await {
            // With 409, another build has just created it.
            Err(error) if matches!(error.status(), Some(409 | 507)) => None,
            created => Some(created?),
        };
    }
    let is_cache = |volume: &NamedVolume| volume.labels.contains_key(LABEL.0);
    Ok(found.filter(is_cache).map(|volume| volume.name))
}

/// Lists the caches of a project.
///
/// # Errors
/// The node refuses the request.
pub async fn list(client: &Client, project: &ProjectStr) -> Result<Vec<NamedVolume>, Error> {
    let mut all = client
        .call(endpoint::ListVolumes.at([project]).labelled(&[format!("{}={}", LABEL.0, LABEL.1)]))
        .await?
        .items;
    // A user's copy may have the label too.
    all.retain(|volume| volume.copy_of.is_none() && !volume.snapshot);
    Ok(all)
}
