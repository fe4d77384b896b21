//! Opens the folder or the bucket of a target.

use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use blixard_backup::{Bucket, Error, Patience, Store};
use blixard_backup_api::{ErrorKind, Place, Target, protocol};
use blixard_http_client::proxy::Proxies;
use blixard_http_client::trust::{Trust, TrustError};
use blixard_http_client::{Client, Options, Url};

use crate::failure::Failure;

/// For the first requests. A user may be waiting, and no work is lost if they fail.
const AT_FIRST: Patience = Patience { silence: Duration::from_secs(10), retries: Duration::from_secs(2) };
const AT_WORK: Patience = Patience { silence: Duration::from_secs(60), retries: Duration::from_secs(60) };
/// Longest wait for one address of a server that has several.
const ADDRESS_TIME: Duration = Duration::from_secs(8);

/// The root of a target, with little and with much patience.
pub struct Root {
    pub at_first: Store,
    pub at_work: Store,
}

pub fn address(place: &Place) -> String {
    match place {
        Place::Folder { path } => path.display().to_string(),
        Place::Bucket { endpoint, name, .. } => format!("s3:{}/{name}", endpoint.trim_end_matches('/')),
    }
}

/// A missing folder is an error of the kind `if_missing`.
pub fn open(target: &Target, if_missing: ErrorKind) -> Result<Root, Failure> {
    let root = open_place(&target.place, if_missing)?;
    if target.read_only {
        return Ok(Root { at_first: root.at_first.read_only(), at_work: root.at_work.read_only() });
    }
    Ok(root)
}

fn open_place(place: &Place, if_missing: ErrorKind) -> Result<Root, Failure> {
    match place.clone() {
        Place::Folder { path } => {
            check_folder(&path, if_missing)?;
            let store = Store::folder(&path)?;
            Ok(Root { at_first: store.clone(), at_work: store })
        }
        Place::Bucket { endpoint, name, prefix, region, access_key, secret_key, ca_pem } => {
            // The node checks only the characters of these fields, and `object_store` panics at a wrong URL.
            if let Err(error) = Url::configured(&endpoint) {
                return Err(invalid(format!("the endpoint of the bucket {error}")));
            }
            let bucket = Bucket { endpoint, name, region, access_key, secret_key };
            let client = Client::new(Options {
                trust: Some(trust(ca_pem)?),
                proxies: Proxies::of_environment(),
                address_time: Some(ADDRESS_TIME),
                ..Options::default()
            });
            let store = |patience| -> Result<Store, Error> {
                Store::bucket(&bucket, client.clone(), patience)?.below(&prefix)
            };
            Ok(Root { at_first: store(AT_FIRST)?, at_work: store(AT_WORK)? })
        }
    }
}

fn invalid(message: String) -> Failure {
    Failure::new(ErrorKind::Invalid, message)
}

fn check_folder(path: &Path, if_missing: ErrorKind) -> Result<(), Failure> {
    let shown = path.display();
    if !path.is_absolute() {
        return Err(invalid(format!("the folder {shown} is not an absolute path")));
    }
    let Err(error) = fs::read_dir(path) else { return Ok(()) };
    // The node's unit hides these folders.
    let is_hidden = ["/home", "/root", "/tmp", "/var/tmp"].iter().any(|hidden| path.starts_with(hidden));
    let hint = if is_hidden {
        " (as a service, the node cannot see /home, /root and /tmp; use /mnt or /srv)"
    } else {
        ""
    };
    let (kind, advice) = match error.kind() {
        io::ErrorKind::NotFound if if_missing == ErrorKind::NotPrepared => {
            (if_missing, "is the folder mounted on this host?")
        }
        io::ErrorKind::NotFound => (if_missing, "create it, with the user `blixard` as its owner"),
        io::ErrorKind::PermissionDenied => {
            (ErrorKind::Target, "make the user `blixard` the owner of the folder")
        }
        _ => (ErrorKind::Target, "check the folder"),
    };
    Err(Failure::new(kind, format!("cannot open {shown}: {error}; {advice}{hint}")))
}

fn trust(ca_pem: Option<String>) -> Result<Trust, Failure> {
    let refused = |cause: &dyn std::fmt::Display| {
        invalid(format!("cannot use the certificate authorities of the target: {cause}"))
    };
    let file = ca_pem.map(|pem| protocol::attach(pem.as_bytes())).transpose().map_err(|it| refused(&it))?;
    // The file stays open, because it is read again after a refusal.
    let path = file.map(|file| PathBuf::from(format!("/proc/self/fd/{}", file.into_raw_fd())));
    Trust::like_docker(path.as_slice()).map_err(|error| match error {
        TrustError::File(_, cause) | TrustError::Tls(cause) => refused(&cause),
    })
}
