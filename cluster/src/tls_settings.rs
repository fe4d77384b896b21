//! The settings of the certificate for clients such as curl.

use std::net::IpAddr;
use std::path::PathBuf;

use garde::Validate;
use rustls::pki_types::ServerName;
use serde::Deserialize;

use crate::auth::api_certificate::{ApiCertificate, read};
use crate::errors::chain;
use crate::setting_rules::{require, wrong_table};

/// Most further names.
const NAMES_MAX: usize = 64;

/// The table `[tls]` of a node's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Validate)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[garde(allow_unvalidated)]
#[garde(custom(has_usable_files))]
pub struct Settings {
    /// Host names and addresses by which clients reach the node, besides its name and address.
    #[garde(inner(custom(is_host)), custom(are_few))]
    pub names: Vec<String>,
    /// A file with a certificate of another authority and its chain, PEM.
    pub certificate: Option<PathBuf>,
    /// A file with the key of that certificate, PEM.
    pub key: Option<PathBuf>,
}

fn is_host<C>(name: &str, _: &C) -> garde::Result {
    let is_name = ServerName::try_from(name.trim_prefix("*.")).is_ok();
    require(is_name, name, "is not a name", "host names and addresses, without a port")
}

fn are_few<C>(names: &[String], _: &C) -> garde::Result {
    require(names.len() <= NAMES_MAX, names.len(), "are too many", &format!("at most {NAMES_MAX}"))
}

/// Reads the files, so that the check finds unusable ones before a restart.
fn has_usable_files<C>(settings: &Settings, _: &C) -> garde::Result {
    let result = match (&settings.certificate, &settings.key) {
        (None, None) => Ok(()),
        (Some(certificate), Some(key)) => {
            let texts = read(certificate, key).map_err(|error| chain(&error));
            texts.and_then(|(chain, key)| ApiCertificate::default().replace(&chain, &key))
        }
        _ => Err("certificate and key are only possible together".to_owned()),
    };
    result.map_err(|reason| wrong_table(&reason, "files with a certificate and its key, in PEM"))
}

impl Settings {
    /// The names in the certificate of a node with this name and address.
    pub fn names_of(&self, node: &str, address: IpAddr) -> Vec<String> {
        let own = [address.to_canonical().to_string(), node.to_owned()];
        own.into_iter()
            .filter(|name| ServerName::try_from(name.as_str()).is_ok())
            .chain(self.names.clone())
            .collect()
    }
}
