//! Chooses the image for the wanted platform.

use crate::error::{Kind, RegistryError};
use crate::manifest::Entry;

/// A level of x86-64: 1 to 4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Platform(u8);

impl Platform {
    /// Reads what a user wants: `linux/amd64` or `linux/amd64/v2`.
    pub fn wanted(text: Option<&str>) -> Result<Self, RegistryError> {
        let Some(text) = text else { return Ok(Self(1)) };
        blixard_api::platform::amd64_level(text).map(Self).ok_or_else(|| {
            let message = format!("VMs run images for linux/amd64, not for {text:?}");
            RegistryError::new(Kind::NoPlatform, message).suggest("--platform linux/amd64")
        })
    }

    /// `None` if VMs cannot run it.
    pub fn new(os: &str, architecture: &str, variant: Option<&str>) -> Option<Self> {
        let level = match variant.unwrap_or_default() {
            "" | "v1" => 1,
            "v2" => 2,
            "v3" => 3,
            "v4" => 4,
            _ => return None,
        };
        (os == "linux" && matches!(architecture, "amd64" | "x86_64")).then_some(Self(level))
    }
}

/// Chooses the entry with the highest level that is not above the wanted one.
pub(crate) fn choose(entries: &[Entry], wanted: Platform) -> Result<&Entry, RegistryError> {
    let images: Vec<&Entry> = entries.iter().filter(|entry| !entry.is_attestation()).collect();
    let suiting = images.iter().filter_map(|entry| {
        let platform = entry.platform.as_ref()?;
        let level = Platform::new(&platform.os, &platform.architecture, platform.variant.as_deref())?;
        (level <= wanted).then_some((level, *entry))
    });
    // Of equal ones Docker takes the first.
    let best = suiting.reduce(|best, next| if next.0 > best.0 { next } else { best });
    if let Some((_, entry)) = best {
        return Ok(entry);
    }
    if let [only] = images.as_slice()
        && only.platform.is_none()
    {
        return Ok(only);
    }
    let mut found: Vec<String> =
        images.iter().filter_map(|entry| Some(entry.platform.as_ref()?.to_string())).collect();
    found.sort();
    found.dedup();
    let runs = found.iter().find(|platform| platform.starts_with("linux/amd64"));
    let advice = match runs {
        Some(platform) => format!("--platform {platform}, if the processors of the cluster support it"),
        None => "look for an image that exists for linux/amd64".into(),
    };
    let message = if found.is_empty() {
        "the image does not exist for linux/amd64: its index names no platform".into()
    } else {
        format!("the image does not exist for linux/amd64, only for: {}", found.join(", "))
    };
    Err(RegistryError::new(Kind::NoPlatform, message).suggest(advice))
}

#[cfg(test)]
mod tests {
    use super::{Platform, choose};
    use crate::manifest::Document;

    const INDEX: &str = r#"{"manifests":[
        {"digest":"sha256:0000000000000000000000000000000000000000000000000000000000000000","size":1,
         "platform":{"os":"unknown","architecture":"unknown"}},
        {"digest":"sha256:1111111111111111111111111111111111111111111111111111111111111111","size":1,
         "platform":{"os":"linux","architecture":"arm64","variant":"v8"}},
        {"digest":"sha256:2222222222222222222222222222222222222222222222222222222222222222","size":1,
         "platform":{"os":"linux","architecture":"amd64","variant":"v2"}},
        {"digest":"sha256:3333333333333333333333333333333333333333333333333333333333333333","size":1,
         "platform":{"os":"linux","architecture":"amd64"}}]}"#;

    fn chosen(index: &str, platform: Option<&str>) -> Result<char, String> {
        let Document::Index(entries) = Document::parse(index.as_bytes(), "r").unwrap() else { panic!() };
        let platform = Platform::wanted(platform).map_err(|error| error.to_string())?;
        let entry = choose(&entries, platform).map_err(|error| error.to_string())?;
        Ok(entry.digest.chars().last().unwrap())
    }

    #[test]
    fn the_platform_of_vms_is_chosen_and_higher_levels_only_if_asked_for() {
        assert_eq!(chosen(INDEX, None), Ok('3'));
        assert_eq!(chosen(INDEX, Some("linux/amd64")), Ok('3'));
        assert_eq!(chosen(INDEX, Some("linux/amd64/v3")), Ok('2'));
        assert!(chosen(INDEX, Some("linux/arm64")).unwrap_err().contains("not for \"linux/arm64\""));
    }

    #[test]
    fn without_a_matching_image_the_error_lists_the_available_platforms() {
        let others = INDEX.replace(r#""amd64"}"#, r#""riscv64"}"#);
        let error = chosen(&others, None).unwrap_err();
        assert!(error.ends_with("only for: linux/amd64/v2, linux/arm64/v8, linux/riscv64"), "{error}");
    }
}
