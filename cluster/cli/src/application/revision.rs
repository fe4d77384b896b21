//! What the cluster stores of an applied file.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::plan::short;
use super::wanted::Wanted;

/// What is kept of a file.
#[derive(Debug, Serialize, Deserialize)]
pub struct Kept {
    /// See [`Wanted::together`].
    #[serde(default)]
    pub together: bool,
    /// See [`Wanted::inactive`].
    #[serde(default)]
    pub inactive: Vec<String>,
    /// Digest of the image of each service: its name may refer to another image later.
    #[serde(default)]
    pub digests: BTreeMap<String, String>,
    /// The services have [`Service::data_on_disk`]. Older versions drop both when they store a revision.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub records_data: bool,
    /// The wanted state.
    pub wanted: Wanted,
}

/// The wanted state with the images that it had.
pub fn restored(kept: Kept, images: &HashMap<String, String>) -> Wanted {
    let Kept { together, inactive, digests, records_data, mut wanted } = kept;
    wanted.is_data_unknown = !records_data;
    (wanted.together, wanted.inactive) = (together, inactive);
    for service in &mut wanted.services {
        let image = &mut service.spec.image;
        let Some(digest) = digests.get(&service.name) else { continue };
        match images.get(&short(image)) {
            Some(now) if now == digest => {}
            _ if images.values().any(|known| known == digest) => image.clone_from(digest),
            Some(_) => wanted.warnings.push(format!(
                "{image} refers to a newer image by now, which {} keeps: the cluster no longer has the earlier one",
                service.name
            )),
            // It is pulled again.
            None => {}
        }
    }
    wanted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::own;
    use crate::manifest::tree::yaml;

    #[test]
    fn a_rollback_restores_the_image_that_a_name_referred_to() {
        let text =
            "name: shop\nvms:\n  app: {image: 'shop:latest', volumes: ['./a:/a']}\n  db: {image: postgres}";
        let wanted = own::read(&yaml(text).unwrap(), None, &|_| None).unwrap();
        let kept = |digest: &str| {
            let digests = [("app".to_owned(), digest.to_owned())].into();
            let kept = Kept {
                together: true,
                inactive: vec!["x".into()],
                digests,
                records_data: true,
                wanted: wanted.clone(),
            };
            serde_json::from_str(&serde_json::to_string(&kept).unwrap()).unwrap()
        };
        let images = |all: &[(&str, &str)]| {
            all.iter().map(|(name, digest)| ((*name).to_owned(), (*digest).to_owned())).collect()
        };
        let image = |digest: &str, all: &[(&str, &str)]| {
            let restored = restored(kept(digest), &images(all));
            assert!(restored.together && restored.inactive == ["x"]);
            let app = restored.services.iter().find(|service| service.name == "app").unwrap();
            (app.spec.image.clone(), restored.warnings.len())
        };
        assert_eq!(image("sha256:1", &[("shop", "sha256:1")]), ("shop:latest".into(), 0));
        assert_eq!(image("sha256:1", &[("shop", "sha256:2"), ("old", "sha256:1")]), ("sha256:1".into(), 0));
        assert_eq!(image("sha256:1", &[("shop", "sha256:2")]), ("shop:latest".into(), 1));
        assert_eq!(image("sha256:1", &[]), ("shop:latest".into(), 0));
    }
}
