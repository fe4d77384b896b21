//! Explains the errors of `object_store` in one line. Pure.

use std::error::Error;
use std::io;

use object_store::client::HttpError;

/// Longest part of a server's text that is passed on, in characters.
const TEXT_MAX: usize = 300;
/// Begins the causes that name the next step themselves.
pub const UNUSABLE: &str = "cannot use the server";

fn sources<'a>(error: &'a object_store::Error) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error as &(dyn Error + 'static)), |error| (*error).source())
}

/// An element of the XML with which S3 refuses a request.
fn element(error: &object_store::Error, name: &str) -> Option<String> {
    let text = error.to_string();
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0.to_owned())
}

/// Whether the file does not exist. A missing bucket, and a proxy without its server, have the same status.
pub fn is_absent(error: &object_store::Error) -> bool {
    let is_local = || sources(error).any(|source| source.is::<io::Error>()) && !is_unanswered(error);
    matches!(error, object_store::Error::NotFound { .. })
        && element(error, "Code").map_or_else(is_local, |code| code == "NoSuchKey")
}

/// Whether the server has not answered.
pub fn is_unanswered(error: &object_store::Error) -> bool {
    sources(error).any(|source| source.is::<HttpError>())
}

/// The cause of an error, and the next step if one is known.
pub fn explain(error: &object_store::Error) -> String {
    let (cause, advice) = match element(error, "Code") {
        Some(code) => {
            let message = element(error, "Message").unwrap_or_default();
            (format!("the server answered {code}: {}", message.trim_end_matches('.')), advice_for(&code))
        }
        None if is_unanswered(error) => {
            let transport = sources(error).skip_while(|source| !source.is::<HttpError>()).nth(1);
            let cause = transport.map(ToString::to_string).unwrap_or_default();
            let advice = advice_for_transport(&cause);
            (cause, advice)
        }
        None => {
            let kind = sources(error).find_map(|source| source.downcast_ref()).map(io::Error::kind);
            (
                sources(error).last().map(ToString::to_string).unwrap_or_default(),
                kind.and_then(advice_for_folder),
            )
        }
    };
    let printable = |letter: char| if letter.is_control() { ' ' } else { letter };
    let cause: String = cause.chars().map(printable).take(TEXT_MAX).collect();
    advice.map_or_else(|| cause.clone(), |advice| format!("{cause}; {advice}"))
}

fn advice_for(code: &str) -> Option<&'static str> {
    Some(match code {
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" => "check the access key and its secret",
        "AccessDenied" => "let the access key list, read, write and delete objects of the bucket",
        "NoSuchBucket" => "create the bucket, or check its name",
        "AuthorizationHeaderMalformed" | "InvalidRegion" | "InvalidRegionName" => {
            "name the bucket's region with --region"
        }
        // Google's and Cloudflare's locks forbid deletions. Object Lock only keeps the old versions.
        "RetentionPolicyNotMet" | "ObjectLockedByBucketPolicy" => {
            "use a bucket in which objects can be deleted, because each backup deletes its lock"
        }
        "RequestTimeTooSkewed" => "set the clock of this host",
        "QuotaExceeded" | "XMinioStorageFull" => "make room in the bucket",
        _ => return None,
    })
}

/// The errors of TLS arrive here as text.
fn advice_for_transport(cause: &str) -> Option<&'static str> {
    Some(match cause {
        _ if cause.starts_with(UNUSABLE) => return None,
        _ if cause.contains("InvalidContentType") => {
            "the server has no TLS, so its place begins with s3:http://"
        }
        _ if cause.contains("certificate") => "check the server's name, or give its authority with --ca-file",
        _ => "check the server and the network",
    })
}

fn advice_for_folder(kind: io::ErrorKind) -> Option<&'static str> {
    match kind {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Some("make room in the folder"),
        io::ErrorKind::PermissionDenied => Some("make the user `blixard` the owner of the folder"),
        io::ErrorKind::ReadOnlyFilesystem => Some(
            "mount the folder for writing, and use one below /mnt, /media, /srv or /var/backups, or add it to \
             ReadWritePaths of blixard-node.service",
        ),
        _ => None,
    }
}
