//! The JSON documents of an archive: the configuration of each image (OCI image specification, config.md) and
//! the list of images, which Docker calls manifest.

use std::time::Duration;

use ring::digest::{Context, SHA256};
use serde_json::{Map, Value, json};

use super::SavedImage;
use crate::config::{Healthcheck, ImageConfig};
use crate::hash;
use crate::oci::hex;

/// What is written about an image.
#[derive(Debug)]
pub struct Documents {
    /// Name of the file with its layer.
    pub layer: String,
    names: Vec<String>,
    /// The configuration without the digest of the layer.
    config: Value,
}

/// Returns the SHA-256 of a document.
pub fn digest(bytes: &[u8]) -> [u8; 32] {
    let mut hash = Context::new(&SHA256);
    hash.update(bytes);
    hash::digest(hash)
}

impl Documents {
    /// Describes the image with this number in the archive.
    pub fn new(number: usize, image: &SavedImage) -> Self {
        let created = time(image.created_at_ms);
        let config = json!({
            "architecture": image.architecture,
            "os": "linux",
            "created": created,
            "config": run_config(&image.config),
            "history": [{ "created": created, "created_by": "blixard image save" }],
        });
        Self { layer: format!("layer{number}.tar"), names: image.names.clone(), config }
    }

    /// The configuration of an image whose layer has this digest.
    pub fn config(&self, layer: &[u8; 32]) -> Vec<u8> {
        let mut config = self.config.clone();
        if let Some(config) = config.as_object_mut() {
            let layers = json!({ "type": "layers", "diff_ids": [format!("sha256:{}", hex(layer))] });
            config.insert("rootfs".into(), layers);
        }
        // The digest must not depend on whether serde_json is built to keep the order of keys.
        config.sort_all_objects();
        config.to_string().into_bytes()
    }
}

/// The list of images with the digests of their configurations.
pub fn manifest<'a>(images: impl Iterator<Item = (&'a Documents, &'a [u8; 32])>) -> Vec<u8> {
    let images = images.map(|(image, config)| {
        json!({
            "Config": format!("{}.json", hex(config)),
            "Layers": [image.layer],
            "RepoTags": image.names,
        })
    });
    Value::Array(images.collect()).to_string().into_bytes()
}

/// The member `config` of a configuration.
pub fn run_config(config: &ImageConfig) -> Value {
    let set = |names: &[String]| names.iter().map(|name| (name.clone(), json!({}))).collect::<Map<_, _>>();
    let fields = [
        ("Entrypoint", json!(config.entrypoint)),
        ("Cmd", json!(config.cmd)),
        ("Env", json!(config.env)),
        ("WorkingDir", json!(config.cwd)),
        ("User", json!(config.user)),
        ("ExposedPorts", set(&config.exposed_ports).into()),
        ("Volumes", set(&config.volumes).into()),
        ("Labels", json!(config.labels)),
        ("StopSignal", json!(config.stop_signal.clone().unwrap_or_default())),
        ("Healthcheck", config.health.as_ref().map(healthcheck).unwrap_or_default()),
    ];
    let is_set = |value: &Value| match value {
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        Value::String(text) => !text.is_empty(),
        _ => false,
    };
    let fields = fields.into_iter().filter(|(_, value)| is_set(value));
    Value::Object(fields.map(|(name, value)| (name.to_owned(), value)).collect())
}

fn healthcheck(check: &Healthcheck) -> Value {
    let kind = if check.command.is_empty() { "NONE" } else { "CMD" };
    let test: Vec<&str> = std::iter::once(kind).chain(check.command.iter().map(String::as_str)).collect();
    let mut fields = Map::from_iter([("Test".to_owned(), json!(test))]);
    let times =
        [("Interval", check.interval), ("Timeout", check.timeout), ("StartPeriod", check.start_period)];
    for (name, time) in times {
        let ns = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
        fields.extend(time.map(|time| (name.to_owned(), json!(ns(time)))));
    }
    fields.extend(check.retries.map(|retries| ("Retries".to_owned(), json!(retries))));
    fields.into()
}

/// Writes a time as RFC 3339 requires: `2026-01-31T12:00:00.5Z`. Its year has four digits.
fn time(unix_ms: u64) -> String {
    const DAY: u64 = 24 * 60 * 60;
    const LAST: u64 = 253_402_300_799_999;
    let (seconds, ms) = (unix_ms.min(LAST) / 1000, unix_ms.min(LAST) % 1000);
    let (mut days, in_day) = (seconds / DAY, seconds % DAY);
    let is_leap =
        |year: u64| year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    let mut year = 1970;
    while days >= 365 + u64::from(is_leap(year)) {
        days -= 365 + u64::from(is_leap(year));
        year += 1;
    }
    let mut month = 1;
    for length in [31, 28 + u64::from(is_leap(year)), 31, 30, 31, 30, 31, 31, 30, 31, 30] {
        if days < length {
            break;
        }
        days -= length;
        month += 1;
    }
    let (hour, minute, second) = (in_day / 3600, in_day / 60 % 60, in_day % 60);
    format!("{year}-{month:02}-{:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z", days + 1)
}

#[cfg(test)]
mod tests {
    use super::time;

    #[test]
    fn times_are_written_as_in_other_images() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (4_107_542_399_999, "2100-02-28T23:59:59.999Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (1_798_761_599_001, "2026-12-31T23:59:59.001Z"),
            (u64::MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(time(ms), text);
        }
    }
}
