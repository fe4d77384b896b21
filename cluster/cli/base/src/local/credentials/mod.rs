//! Credentials for registries, read from the configurations of Docker and Podman on this machine.
//!
//! The formats are those of docker/cli (`cli/config/configfile/file.go`) and of containers-auth.json(5).
//! Warnings never quote a configuration, because any part of it may be a password.

mod helper;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use blixard_api::image::Credentials;
use blixard_api::reference::Reference;
use blixard_text::Text;
use serde::Deserialize;

/// Largest configuration that is read, in MiB.
const MIB_MAX: u64 = 4;
/// The registry of images that name none, and what Docker calls it in its configuration and to its helpers.
const DOCKER_HUB: (&str, &str) = ("docker.io", "https://index.docker.io/v1/");
/// Other names of that registry.
const DOCKER_HUB_HOSTS: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

/// Where the user's configurations are, in the order in which they are read.
#[derive(Debug, PartialEq, Eq)]
pub struct Places {
    /// The value of `DOCKER_AUTH_CONFIG`, which is a configuration itself.
    inline: Option<String>,
    files: Vec<PathBuf>,
}

impl Places {
    /// Returns the places of Docker and Podman for these environment variables. Files that the user names
    /// precede the usual ones.
    pub fn new(variable: impl Fn(&str) -> Option<OsString>) -> Self {
        let path = |name: &str| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let home = |below: &str| path("HOME").map(|home| home.join(below));
        let docker = path("DOCKER_CONFIG").map(|folder| folder.join("config.json"));
        let podman = path("REGISTRY_AUTH_FILE");
        let docker_usual = home(".docker/config.json").filter(|_| docker.is_none());
        let podman_usual = match path("XDG_RUNTIME_DIR") {
            Some(folder) => folder.join("containers/auth.json"),
            None => format!("/run/containers/{}/auth.json", nix::unistd::getuid()).into(),
        };
        let podman_usual = podman.is_none().then_some(podman_usual);
        let podman_kept = path("XDG_CONFIG_HOME").or_else(|| home(".config"));
        let podman_kept = podman_kept.map(|folder| folder.join("containers/auth.json"));
        Self {
            inline: variable("DOCKER_AUTH_CONFIG").and_then(|text| text.into_string().ok()),
            files: [docker, podman, docker_usual, podman_usual, podman_kept].into_iter().flatten().collect(),
        }
    }
}

/// Returns the user's credentials for the registry of an image. `warn` gets what could not be read or asked:
/// the image may be public, so the caller can continue.
pub async fn find(image: &Reference, places: &Places, mut warn: impl FnMut(String)) -> Option<Credentials> {
    let inline = places.inline.as_ref().filter(|text| !text.trim().is_empty());
    let inline = inline.map(|text| ("DOCKER_AUTH_CONFIG".to_owned(), Config::parse(text)));
    let files = places.files.iter().map(|path| (path.display().to_string(), read(path)));
    for (name, config) in inline.into_iter().chain(files) {
        let config = match config {
            Ok(config) => config,
            Err(problem) => {
                warn(format!("{name} is ignored: {problem}"));
                continue;
            }
        };
        if let Some((helper, server)) = config.helper(image) {
            match helper::get(&helper, &server).await {
                Ok(None) => {}
                Ok(found) => return found,
                Err(problem) => warn(problem),
            }
        }
        match config.entry(image) {
            Ok(None) => {}
            Ok(found) => return found,
            Err(Malformed) => warn(format!(
                "the entry of {name} for {} is ignored: `auth` must be USER:PASSWORD in base64",
                image.registry
            )),
        }
    }
    None
}

/// Reads a configuration. One that does not exist is empty.
fn read(path: &Path) -> Result<Config, String> {
    match blixard_text::read_file(path, MIB_MAX).and_then(Text::intact) {
        Ok(text) => Config::parse(&text),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Config::default())
        }
        Err(error) => Err(error.to_string()),
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    auths: Option<BTreeMap<String, Option<Entry>>>,
    #[serde(rename = "credHelpers")]
    helpers: Option<BTreeMap<String, String>>,
    #[serde(rename = "credsStore")]
    store: Option<String>,
}

/// Credentials in a configuration. With a helper the entry exists too, but is empty.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    auth: String,
    username: String,
    password: String,
    #[serde(rename = "identitytoken")]
    identity_token: String,
}

/// An entry whose `auth` is not a user name and a password.
#[derive(Debug, PartialEq, Eq)]
struct Malformed;

impl Config {
    fn parse(text: &str) -> Result<Self, String> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        // The text of the error itself may quote values.
        serde_json::from_str(text).map_err(|error| {
            let what = if error.is_data() { "it has a value of the wrong type" } else { "it is not JSON" };
            format!("{what} (line {}, column {})", error.line(), error.column())
        })
    }

    /// Returns the helper that has the credentials for the registry, and what it calls the registry.
    fn helper(&self, image: &Reference) -> Option<(String, String)> {
        let registry = Reference { repository: String::new(), ..image.clone() };
        let helpers = self.helpers.iter().flatten().filter(|(_, helper)| !helper.is_empty());
        if let Some((server, helper)) = best(helpers, &registry) {
            return Some((helper.clone(), server.clone()));
        }
        let store = self.store.as_ref().filter(|helper| !helper.is_empty())?;
        Some((store.clone(), docker_name(&image.registry).to_owned()))
    }

    fn entry(&self, image: &Reference) -> Result<Option<Credentials>, Malformed> {
        let entries = self.auths.iter().flatten().filter_map(|(key, entry)| Some((key, entry.as_ref()?)));
        let full = entries.filter(|(_, entry)| !entry.is_empty());
        best(full, image).map(|(_, entry)| entry.credentials()).transpose()
    }
}

impl Entry {
    fn is_empty(&self) -> bool {
        [&self.auth, &self.username, &self.identity_token].iter().all(|text| text.is_empty())
    }

    fn credentials(&self) -> Result<Credentials, Malformed> {
        if !self.identity_token.is_empty() {
            return Ok(Credentials::IdentityToken(self.identity_token.clone()));
        }
        if self.auth.is_empty() {
            return Ok(Credentials::Password {
                username: self.username.clone(),
                password: self.password.clone(),
            });
        }
        // `base64` of coreutils breaks lines, which Docker accepts.
        let text: String = self.auth.chars().filter(|c| !c.is_ascii_whitespace()).collect();
        let bytes = BASE64_STANDARD_NO_PAD.decode(text.trim_end_matches('=')).map_err(|_| Malformed)?;
        let text = String::from_utf8(bytes).map_err(|_| Malformed)?;
        let (username, password) = text.split_once(':').ok_or(Malformed)?;
        if username.is_empty() {
            return Err(Malformed);
        }
        let password = password.trim_matches('\0');
        Ok(Credentials::Password { username: username.into(), password: password.into() })
    }
}

/// Returns the entry that fits an image best: that of the longest path, of the registry as Docker or Podman
/// write it, or of any URL of the registry.
fn best<'a, T>(entries: impl Iterator<Item = (&'a String, T)>, image: &Reference) -> Option<(&'a String, T)> {
    let whole = format!("{}/{}", image.registry, image.repository);
    let fit = |key: &str| match whole.strip_prefix(key) {
        Some(rest) if rest.starts_with('/') || rest.is_empty() => Some(key.len()),
        _ if key == docker_name(&image.registry) => Some(image.registry.len()),
        _ => (registry_of(key) == Some(&image.registry)).then_some(0),
    };
    let fitting = entries.filter_map(|entry| Some((fit(entry.0)?, entry)));
    fitting.max_by_key(|(fit, _)| *fit).map(|(_, entry)| entry)
}

/// The registry as Docker names it in its configuration and to its helpers.
fn docker_name(registry: &str) -> &str {
    if registry == DOCKER_HUB.0 { DOCKER_HUB.1 } else { registry }
}

/// Returns the registry that a key such as `https://ghcr.io/v2/` stands for. Docker keeps other secrets below
/// further paths, for example `https://index.docker.io/v1/refresh-token`.
fn registry_of(key: &str) -> Option<&str> {
    let key = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://")).unwrap_or(key);
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let host = if DOCKER_HUB_HOSTS.contains(&host) { DOCKER_HUB.0 } else { host };
    matches!(path.trim_end_matches('/'), "" | "v1" | "v2").then_some(host)
}

#[cfg(test)]
mod tests;
