//! Checks the place of a target, and joins it with its secrets.

use blixard_api::Detail;
use blixard_api::backup::{TargetBucket, TargetPlace};
use blixard_backup_api::Place;

use crate::operations::Failure;
use crate::operations::error::detail;

/// Longest path, address, name or key in bytes.
const TEXT_MAX: usize = 1024;
/// Longest text of certificates in bytes.
const PEM_MAX: usize = 256 << 10;

fn is_line(text: &str) -> bool {
    !text.is_empty() && !text.contains(char::is_control)
}

/// Whether a path has only one spelling, so that two targets cannot have one place.
fn is_plain(path: &str) -> bool {
    is_line(path) && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

fn check_bucket(bucket: &TargetBucket, secret_key: Option<&str>) -> Vec<Detail> {
    let is_word =
        |text: &str| is_line(text) && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-:".contains(&b));
    let is_token = |text: &str| is_line(text) && text.bytes().all(|byte| byte.is_ascii_graphic());
    let server = bucket.endpoint.strip_prefix("https://").or_else(|| bucket.endpoint.strip_prefix("http://"));
    let is_server = server.is_some_and(|it| is_token(it) && !it.contains(['@', '?', '#']));
    let has_prefix = bucket.prefix.is_empty() || is_plain(&bucket.prefix);
    let has_pem = bucket.ca_pem.as_ref().is_none_or(|pem| pem.len() <= PEM_MAX);
    let rules = [
        ("place.bucket.endpoint", is_server, "must be a URL such as https://s3.example.org, without a user"),
        ("place.bucket.name", is_word(&bucket.name), "must be letters, digits and `._-:`"),
        ("place.bucket.prefix", has_prefix, "must be a path without empty parts, `.` and `..`"),
        ("place.bucket.region", is_word(&bucket.region), "must be a name such as us-east-1"),
        ("place.bucket.access_key", is_token(&bucket.access_key), "must be one word"),
        ("place.bucket.ca_pem", has_pem, "must have at most 256 KiB"),
        ("secret_key", secret_key.is_some_and(is_line), "is required for a bucket, as one line"),
    ];
    let broken = rules.into_iter().filter(|(_, holds, _)| !holds);
    broken.map(|(field, _, text)| detail(field, "bad_format", text)).collect()
}

fn check_lengths(place: &TargetPlace, secret_key: Option<&str>) -> Result<(), Failure> {
    let bucket = place.bucket.as_ref();
    let texts = [
        ("place.folder", place.folder.as_deref().map(|path| path.trim_prefix('/'))),
        ("place.bucket.endpoint", bucket.map(|it| it.endpoint.as_str())),
        ("place.bucket.name", bucket.map(|it| it.name.as_str())),
        ("place.bucket.prefix", bucket.map(|it| it.prefix.as_str())),
        ("place.bucket.region", bucket.map(|it| it.region.as_str())),
        ("place.bucket.access_key", bucket.map(|it| it.access_key.as_str())),
        ("secret_key", secret_key),
    ];
    let long = texts.into_iter().filter(|(_, text)| text.is_some_and(|text| text.len() > TEXT_MAX));
    let form = format!("at most {TEXT_MAX} bytes are allowed");
    let wrong: Vec<_> = long.map(|(field, _)| detail(field, "bad_format", form.as_str())).collect();
    if wrong.is_empty() { Ok(()) } else { Err(Failure::invalid(wrong)) }
}

/// The place as the program takes it. The error is 422.
pub(super) fn with_secret(place: &TargetPlace, secret_key: Option<&str>) -> Result<Place, Failure> {
    check_lengths(place, secret_key)?;
    match (&place.folder, &place.bucket) {
        (Some(path), None) => {
            if !path.strip_prefix('/').is_some_and(is_plain) {
                let form = "must be an absolute path without empty parts, `.` and `..`";
                return Err(Failure::field("place.folder", "bad_format", form));
            }
            Ok(Place::Folder { path: path.into() })
        }
        (None, Some(bucket)) => {
            let wrong = check_bucket(bucket, secret_key);
            if !wrong.is_empty() {
                return Err(Failure::invalid(wrong));
            }
            let TargetBucket { endpoint, name, prefix, region, access_key, ca_pem } = bucket.clone();
            let secret_key = secret_key.unwrap_or_default().to_owned();
            Ok(Place::Bucket { endpoint, name, prefix, region, access_key, secret_key, ca_pem })
        }
        _ => Err(Failure::field("place", "bad_format", "needs either a folder or a bucket")),
    }
}
