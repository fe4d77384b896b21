//! Names of images in registries.

use std::str::FromStr;

use thiserror::Error;

/// The registry of names that have none.
const DEFAULT_REGISTRY: &str = "docker.io";
/// Other names of that registry.
const DEFAULT_REGISTRY_ALIAS: &str = "index.docker.io";
/// Where that registry keeps images whose repository has one part.
const OFFICIAL: &str = "library/";
/// The tag of names that have neither a tag nor a digest.
const DEFAULT_TAG: &str = "latest";
/// Longest name of a registry or repository.
const NAME_BYTES_MAX: usize = 255;
/// Longest tag.
const TAG_BYTES_MAX: usize = 128;

/// The name of an image in a registry, read as Docker reads it: `nginx` is `docker.io/library/nginx:latest`.
///
/// The part before the first slash is a registry if it contains a dot or a colon or is `localhost`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    /// Host name of the registry, with a port if it was given: `docker.io`, `localhost:5000`.
    pub registry: String,
    /// Path in the registry: `library/nginx`.
    pub repository: String,
    /// The tag. Absent only if there is a digest.
    pub tag: Option<String>,
    /// `sha256:…` of a manifest. It decides which image is meant, whatever the tag points to.
    pub digest: Option<String>,
}

/// Why a text does not name an image.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{name:?} does not name an image: {cause}")]
pub struct BadReference {
    name: String,
    cause: String,
}

impl FromStr for Reference {
    type Err = BadReference;

    fn from_str(text: &str) -> Result<Self, BadReference> {
        parse(text).map_err(|cause| BadReference { name: text.chars().take(NAME_BYTES_MAX).collect(), cause })
    }
}

impl Reference {
    /// The short name under which a cluster lists the image: `nginx`, `nginx:1.27`, `ghcr.io/a/b`,
    /// `nginx@sha256:…`. The tag `latest` is left out.
    #[must_use]
    pub fn name(&self) -> String {
        let mut name = match self.registry.as_str() {
            DEFAULT_REGISTRY => match self.repository.strip_prefix(OFFICIAL) {
                Some(official) if !official.contains('/') => official.to_owned(),
                // Without the registry, the first part would be read as one.
                _ if splits_off_a_registry(&self.repository) => self.path(),
                _ => self.repository.clone(),
            },
            _ => self.path(),
        };
        self.append_version(&mut name, self.tag.as_deref().filter(|tag| *tag != DEFAULT_TAG));
        name
    }

    /// The whole name: `docker.io/library/nginx:latest`.
    #[must_use]
    pub fn canonical(&self) -> String {
        let mut name = self.path();
        self.append_version(&mut name, self.tag.as_deref());
        name
    }

    fn path(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }

    fn append_version(&self, name: &mut String, tag: Option<&str>) {
        for (mark, version) in [(':', tag), ('@', self.digest.as_deref())] {
            if let Some(version) = version {
                name.push(mark);
                name.push_str(version);
            }
        }
    }
}

fn parse(text: &str) -> Result<Reference, String> {
    if text.is_empty() {
        return Err("it is empty".into());
    }
    if text.contains("://") {
        return Err("leave out https:// and write REGISTRY/REPOSITORY:TAG".into());
    }
    let (rest, digest) = match text.split_once('@') {
        Some((rest, digest)) => (rest, Some(digest)),
        None => (text, None),
    };
    // A colon before the last slash belongs to the registry's port.
    let (path, tag) = match rest.rsplit_once(':') {
        Some((path, tag)) if !tag.contains('/') => (path, Some(tag)),
        _ => (rest, None),
    };
    let (registry, repository) = match path.split_once('/') {
        Some((first, rest)) if splits_off_a_registry(path) => (first.to_ascii_lowercase(), rest.to_owned()),
        _ => (DEFAULT_REGISTRY.to_owned(), path.to_owned()),
    };
    let registry = if registry == DEFAULT_REGISTRY_ALIAS { DEFAULT_REGISTRY.to_owned() } else { registry };
    check_registry(&registry)?;
    check_repository(&repository)?;
    if let Some(tag) = tag {
        check_tag(tag)?;
    }
    if let Some(digest) = digest {
        check_digest(digest)?;
    }
    let official = registry == DEFAULT_REGISTRY && !repository.contains('/');
    if official && is_hash(&repository) {
        return Err(format!("it is a digest; write NAME@sha256:{repository}"));
    }
    Ok(Reference {
        registry,
        repository: if official { format!("{OFFICIAL}{repository}") } else { repository },
        tag: tag.or(digest.is_none().then_some(DEFAULT_TAG)).map(str::to_owned),
        digest: digest.map(str::to_owned),
    })
}

/// Whether the part before the first slash is a registry.
fn splits_off_a_registry(path: &str) -> bool {
    path.split_once('/').is_some_and(|(first, _)| first.contains(['.', ':']) || first == "localhost")
}

fn check_registry(registry: &str) -> Result<(), String> {
    let wrong = || Err(format!("{registry:?} is not a host name with an optional port"));
    let (host, port) = match registry.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (registry, None),
    };
    if port.is_some_and(|port| !port.bytes().all(|b| b.is_ascii_digit()) || port.parse::<u16>().is_err()) {
        return wrong();
    }
    let good = match host.strip_circumfix('[', ']') {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.split('.').all(|label| {
            let inner = label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
            inner && !label.is_empty() && !label.starts_with('-') && !label.ends_with('-')
        }),
    };
    if good && registry.len() <= NAME_BYTES_MAX { Ok(()) } else { wrong() }
}

fn check_repository(repository: &str) -> Result<(), String> {
    if repository.is_empty() {
        return Err("the repository is missing".into());
    }
    if repository.len() > NAME_BYTES_MAX {
        return Err(format!("the repository has more than {NAME_BYTES_MAX} characters"));
    }
    if repository.bytes().any(|b| b.is_ascii_uppercase()) {
        return Err(format!("the repository {repository:?} has capitals; write it in lower case"));
    }
    if repository.split('/').all(is_path_component) {
        return Ok(());
    }
    Err(format!(
        "each part of the repository {repository:?} must be lower-case letters and digits, with single . or _ \
         or hyphens between them"
    ))
}

/// Whether `part` is letters and digits with separators inside: `.`, `_`, `__` or hyphens.
fn is_path_component(part: &str) -> bool {
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let separators: Vec<&str> = part.split(alphanumeric).filter(|s| !s.is_empty()).collect();
    part.starts_with(alphanumeric)
        && part.ends_with(alphanumeric)
        && separators.iter().all(|s| matches!(*s, "." | "_" | "__") || s.bytes().all(|b| b == b'-'))
}

fn check_tag(tag: &str) -> Result<(), String> {
    let good = |b: u8| b.is_ascii_alphanumeric() || b"_.-".contains(&b);
    if !tag.is_empty() && tag.len() <= TAG_BYTES_MAX && tag.bytes().all(good) && !tag.starts_with(['.', '-'])
    {
        return Ok(());
    }
    Err(format!(
        "the tag {tag:?} must be 1 to {TAG_BYTES_MAX} letters, digits, _ . and -, and not begin with . or -"
    ))
}

/// Checks that `digest` is `sha256:` and 64 lower-case hexadecimal digits.
///
/// # Errors
/// What is wrong with it.
pub fn check_digest(digest: &str) -> Result<(), String> {
    if digest.strip_prefix("sha256:").is_some_and(is_hash) {
        return Ok(());
    }
    Err(format!("the digest {digest:?} must be sha256: and 64 lower-case hexadecimal digits"))
}

fn is_hash(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::Reference;

    const HASH: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    #[test]
    fn image_names_are_parsed_as_in_docker() {
        let pinned = |name: &str| format!("{name}@sha256:{HASH}");
        for (text, canonical, name) in [
            ("nginx", "docker.io/library/nginx:latest", "nginx"),
            ("nginx:1.27-Alpine", "docker.io/library/nginx:1.27-Alpine", "nginx:1.27-Alpine"),
            ("docker.io/nginx", "docker.io/library/nginx:latest", "nginx"),
            ("index.docker.io/library/nginx:latest", "docker.io/library/nginx:latest", "nginx"),
            ("grafana/grafana", "docker.io/grafana/grafana:latest", "grafana/grafana"),
            ("docker.io/a.b/c", "docker.io/a.b/c:latest", "docker.io/a.b/c"),
            ("ghcr.io/a/b__c/d--e", "ghcr.io/a/b__c/d--e:latest", "ghcr.io/a/b__c/d--e"),
            ("GHCR.io/a/b:1", "ghcr.io/a/b:1", "ghcr.io/a/b:1"),
            ("localhost/a", "localhost/a:latest", "localhost/a"),
            ("localhost:5000/a", "localhost:5000/a:latest", "localhost:5000/a"),
            ("localhost:5000", "docker.io/library/localhost:5000", "localhost:5000"),
            ("[::1]:5000/a:b", "[::1]:5000/a:b", "[::1]:5000/a:b"),
            (&pinned("nginx"), &pinned("docker.io/library/nginx"), &pinned("nginx")),
            (&pinned("r:5/a:b"), &pinned("r:5/a:b"), &pinned("r:5/a:b")),
        ] {
            let reference: Reference = text.parse().unwrap();
            assert_eq!(reference.canonical(), canonical, "{text}");
            assert_eq!(reference.name(), name, "{text}");
            assert_eq!(reference.name().parse::<Reference>().unwrap(), reference, "{text}");
        }
    }

    #[test]
    fn image_names_that_docker_refuses_are_refused_with_a_reason() {
        for (text, cause) in [
            ("", "empty"),
            ("https://ghcr.io/a", "leave out https://"),
            ("Nginx", "capitals"),
            ("ghcr.io/Org/app", "capitals"),
            ("ghcr.io/", "missing"),
            ("a//b", "each part"),
            ("a/-b", "each part"),
            ("a..b", "each part"),
            ("../b", "host name"),
            ("nginx:", "tag"),
            ("nginx:a b", "tag"),
            ("nginx@sha256:12", "digest"),
            ("nginx@sha512:12", "digest"),
            ("-a.example/b", "host name"),
            ("a.example:99999/b", "host name"),
            (HASH, "write NAME@sha256:"),
            (&"a".repeat(256), "255"),
        ] {
            let error = text.parse::<Reference>().unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
