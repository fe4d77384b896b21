//! Filters of lists, as in `--filter status=running`.
//!
//! As in Docker, several values of one key mean any of them, and different keys must all match. Each label
//! must match, too. `!=` excludes a value.

use std::str::FromStr;

use blixard_api::health::HealthState;
use blixard_api::reference::Reference;
use blixard_api::vm::{Phase, VmView};

/// One filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter<K> {
    key: K,
    value: String,
    /// Exclude what has this value.
    excludes: bool,
}

/// Some filters, given as one word: `status=running,node=a`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filters<K>(pub Vec<Filter<K>>);

/// The keys of a list's filters.
pub trait Key: Copy + PartialEq + 'static {
    /// All names of the keys. The first name of each key is the usual one.
    const NAMES: &'static [(&'static str, Self)];

    /// Whether each value must match, and not just one of them.
    fn needs_all(self) -> bool {
        false
    }

    /// Checks a value, and returns it in its usual form.
    ///
    /// # Errors
    /// What is possible.
    fn check(self, value: &str) -> Result<String, String> {
        Ok(value.to_owned())
    }
}

fn key_of<K: Key>(text: &str) -> Option<(K, bool, &str)> {
    let (key, value) = text.split_once('=')?;
    let (key, excludes) = key.strip_suffix('!').map_or((key, false), |key| (key, true));
    let known = K::NAMES.iter().find(|(name, _)| *name == key.trim())?;
    Some((known.1, excludes, value))
}

impl<K: Key> FromStr for Filters<K> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A comma can also be part of a value, unless another filter follows.
        let mut words: Vec<String> = vec![];
        for part in text.split(',') {
            match words.last_mut() {
                Some(last) if key_of::<K>(part).is_none() => {
                    last.push(',');
                    last.push_str(part);
                }
                _ => words.push(part.to_owned()),
            }
        }
        let read = |word: String| {
            let (key, excludes, value) = key_of::<K>(&word).ok_or_else(|| {
                let mut names: Vec<&str> = vec![];
                let mut seen: Vec<K> = vec![];
                for (name, key) in K::NAMES {
                    if !seen.contains(key) {
                        seen.push(*key);
                        names.push(name);
                    }
                }
                format!("expected KEY=VALUE, where KEY is one of {}", names.join(", "))
            })?;
            Ok::<_, String>(Filter { key, value: key.check(value.trim())?, excludes })
        };
        words.into_iter().map(read).collect::<Result<_, _>>().map(Self)
    }
}

/// Whether something passes all filters. `has` says whether it has a value.
pub fn passes<K: Key>(filters: &[Filters<K>], has: impl Fn(K, &str) -> bool) -> bool {
    let all = || filters.iter().flat_map(|filters| &filters.0);
    all().all(|filter| {
        if filter.excludes {
            return !has(filter.key, &filter.value);
        }
        let mut alike = all().filter(|other| other.key == filter.key && !other.excludes);
        if filter.key.needs_all() {
            has(filter.key, &filter.value)
        } else {
            alike.any(|other| has(other.key, &other.value))
        }
    })
}

/// Whether some filter has this key.
pub fn mentions<K: Key>(filters: &[Filters<K>], key: K) -> bool {
    filters.iter().flat_map(|filters| &filters.0).any(|filter| filter.key == key)
}

/// Whether a name fits: it contains the wanted text. `^` and `$` mean its beginning and its end, and `*`
/// means any text.
pub fn fits(name: &str, wanted: &str) -> bool {
    let (wanted, from_begin) = wanted.strip_prefix('^').map_or((wanted, false), |rest| (rest, true));
    let (wanted, to_end) = wanted.strip_suffix('$').map_or((wanted, false), |rest| (rest, true));
    let is_pattern = wanted.contains('*');
    let (from_begin, to_end) = (from_begin || is_pattern, to_end || is_pattern);
    let mut parts = wanted.split('*').peekable();
    let (mut rest, mut is_first) = (name, true);
    while let Some(part) = parts.next() {
        let is_last = parts.peek().is_none();
        let after = match (is_first && from_begin, is_last && to_end) {
            (true, true) => return rest == part,
            (true, false) => rest.strip_prefix(part),
            (false, true) => return rest.ends_with(part),
            (false, false) => rest.split_once(part).map(|(_, after)| after),
        };
        let Some(after) = after else { return false };
        (rest, is_first) = (after, false);
    }
    true
}

/// Whether an image has this name, in any form that a registry's names have.
pub fn is_image(image: &str, wanted: &str) -> bool {
    let same = || Some(image.parse::<Reference>().ok()? == wanted.parse::<Reference>().ok()?);
    image == wanted || same().unwrap_or(false)
}

/// Keys of filters of VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmKey {
    /// Part of the name.
    Name,
    /// Beginning of the id.
    Id,
    /// Phase.
    Status,
    /// `KEY` or `KEY=VALUE`.
    Label,
    /// Name of the node.
    Node,
    /// Name of the image.
    Image,
    /// Result of the health check, or `none`.
    Health,
}

impl Key for VmKey {
    const NAMES: &'static [(&'static str, Self)] = &[
        ("name", Self::Name),
        ("status", Self::Status),
        ("label", Self::Label),
        ("node", Self::Node),
        ("image", Self::Image),
        ("health", Self::Health),
        ("id", Self::Id),
        // Names that docker and kubectl have for them.
        ("ancestor", Self::Image),
        ("phase", Self::Status),
        ("status.phase", Self::Status),
        ("spec.nodeName", Self::Node),
        ("metadata.name", Self::Name),
    ];

    fn needs_all(self) -> bool {
        self == Self::Label
    }

    fn check(self, value: &str) -> Result<String, String> {
        let lower = value.to_ascii_lowercase();
        match self {
            Self::Status => {
                let known = match lower.as_str() {
                    // As docker calls them.
                    "exited" | "dead" => "ended",
                    "asleep" => "sleeping",
                    other => other,
                };
                let is_phase = serde_json::from_value::<Phase>(known.into()).is_ok();
                let possible = "pending, preparing, starting, running, paused, suspended, stopping, stopped, \
                    failed, sleeping, moving, unknown";
                let wrong = || format!("there is no status {value:?}; use one of {possible}");
                (is_phase || matches!(known, "ended" | "created" | "sleeping" | "moving" | "unknown"))
                    .then(|| known.to_owned())
                    .ok_or_else(wrong)
            }
            Self::Health if ["healthy", "unhealthy", "starting", "none"].contains(&lower.as_str()) => {
                Ok(lower)
            }
            Self::Health => Err("healthy, unhealthy, starting and none are allowed".into()),
            _ => Ok(value.to_owned()),
        }
    }
}

/// Whether a VM has this value.
pub fn vm_has(view: &VmView, key: VmKey, value: &str) -> bool {
    match key {
        VmKey::Name => fits(&view.name, value),
        VmKey::Id => view.id.to_string().starts_with(&value.to_ascii_uppercase()),
        VmKey::Status if view.unknown.is_some() => value == "unknown",
        VmKey::Status if value == "ended" => {
            matches!(view.phase, Phase::Stopped | Phase::Failed) && !view.is_unstarted()
        }
        VmKey::Status if value == "created" => view.phase == Phase::Pending || view.is_unstarted(),
        VmKey::Status if value == "sleeping" => view.asleep,
        VmKey::Status if value == "moving" => view.migration.is_some(),
        VmKey::Status => view.phase.to_string() == value,
        VmKey::Label => match value.split_once('=') {
            Some((key, value)) => view.spec.labels.get(key).is_some_and(|has| has == value),
            None => view.spec.labels.contains_key(value),
        },
        VmKey::Node => view.node.as_deref() == Some(value),
        VmKey::Image => is_image(&view.present_spec().image, value),
        VmKey::Health => match view.health.as_ref().map(|health| health.state) {
            None => value == "none",
            Some(HealthState::Starting) => value == "starting",
            Some(HealthState::Healthy) => value == "healthy",
            Some(HealthState::Unhealthy) => value == "unhealthy",
        },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shows(view: &VmView, words: &[&str]) -> bool {
        let filters: Vec<Filters<VmKey>> = words.iter().map(|word| word.parse().unwrap()).collect();
        passes(&filters, |key, value| vm_has(view, key, value))
    }

    #[test]
    fn filters_select_vms_as_in_docker_and_kubectl() {
        let view: VmView = serde_json::from_value(json!({
            "id": "01ARZ3NDEKTSV4RRFFQ69G5FAV", "name": "web-1", "project": "default",
            "spec": { "image": "nginx:latest", "labels": { "app": "web", "list": "a,b" } }, "generation": 1,
            "created_at_ms": 1, "desired": "running", "phase": "failed", "node": "n1", "epoch": 1, "start": 1,
            "image_digest": "sha256:00"
        }))
        .unwrap();
        for good in [
            &["name=web"][..],
            &["name=^web-1$"],
            &["name=w*1"],
            &["status=exited"],
            &["status=running", "status=failed"],
            &["status=running,status=failed,node=n1"],
            &["status!=running"],
            &["label=app"],
            &["label=app=web", "label=list=a,b"],
            &["image=docker.io/library/nginx"],
            &["ancestor=nginx"],
            &["health=none"],
            &["id=01arz"],
            &["status.phase=Failed"],
        ] {
            assert!(shows(&view, good), "{good:?}");
        }
        for other in [
            &["name=db"][..],
            &["name=^eb"],
            &["name=web$"],
            &["name=w*2"],
            &["status=running"],
            &["status=failed", "node=n2"],
            &["node!=n1"],
            &["label=app=web", "label=tier"],
            &["image=nginx:1"],
            &["health=healthy"],
        ] {
            assert!(!shows(&view, other), "{other:?}");
        }
    }

    #[test]
    fn unknown_keys_and_values_are_refused_with_the_valid_ones() {
        let wrong = |text: &str| text.parse::<Filters<VmKey>>().unwrap_err();
        assert!(wrong("colour=red").contains("name, status, label, node, image, health, id"));
        assert!(wrong("web").contains("KEY=VALUE"));
        assert!(wrong("status=up").contains("running"));
        assert!(wrong("health=fine").contains("unhealthy"));
    }
}
