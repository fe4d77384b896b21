//! Downloads images from registries as Docker does (OCI distribution-spec).
//!
//! [`Registries::resolve`] finds out which image a name means, and [`Registries::download`] stores it as an
//! OCI layout. Everything that registries send is limited and checked. Registries, their token services and
//! redirects cannot lead to addresses that the caller may not reach.
#![forbid(unsafe_code)]

mod advice;
mod blob;
mod cache;
mod challenge;
mod client;
mod download;
mod error;
mod file;
mod login;
mod manifest;
mod platform;
mod proxy;
mod refusal;
mod resolve;
mod rules;
mod source;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use blixard_api::image::Credentials;
use blixard_api::reference::Reference;
use blixard_http_client::{Reach, Url};
use hyper::body::Bytes;
use serde::Deserialize;
use tokio::sync::Mutex;

pub use cache::Cache;
use client::{Client, Patience};
pub use error::{Kind, RegistryError};
use manifest::Manifest;
use platform::Platform;
use rules::DefaultRules;
pub use rules::{Report, Rules};
use source::Source;

/// What an operator sets about registries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Settings {
    /// For each registry the URLs that are asked first: `"docker.io" = ["https://mirror.example"]`. The path
    /// of a URL becomes the beginning of the repository, as for a proxy project of Harbor.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// Registries without TLS, and other servers without TLS that registries lead to, such as their storage.
    /// Each as `host` or `host:port`.
    pub plain_http: Vec<String>,
    /// Registries for which [`Wanted::confined`] has no effect, as they are named in images.
    pub for_projects: Vec<String>,
    /// Files with further certificate authorities, or with registries' own certificates (PEM).
    pub ca_files: Vec<PathBuf>,
    /// Proxy for registries without TLS, as `http://user:password@host:port`.
    pub http_proxy: Option<String>,
    /// Proxy for registries with TLS.
    pub https_proxy: Option<String>,
    /// Servers that are reached without a proxy: names, which include their subdomains, addresses and
    /// networks, with commas between them.
    #[serde(deserialize_with = "proxy::text_or_list")]
    pub no_proxy: Option<String>,
    /// Time in which a registry has to accept a connection, and to send a token or a manifest.
    pub answer_timeout_ms: Option<u32>,
    /// Time for which the download of a layer may stand still, over all attempts at one server.
    pub layer_timeout_ms: Option<u32>,
    /// Most disk space of the [`Cache`]. With 0, pulls do not use it.
    pub cache_mib: Option<u32>,
}

impl Settings {
    /// The limit of the [`Cache`].
    pub fn cache_bytes(&self) -> u64 {
        u64::from(self.cache_mib.unwrap_or(CACHE_MIB)) << 20
    }
}

/// The default of [`Settings::answer_timeout_ms`].
pub const ANSWER_TIMEOUT_MS: u32 = 10_000;
/// The default of [`Settings::layer_timeout_ms`].
pub const LAYER_TIMEOUT_MS: u32 = 30_000;
/// The default of [`Settings::cache_mib`].
pub const CACHE_MIB: u32 = 10_240;

/// A client of all registries. Cheap to clone.
#[derive(Clone)]
pub struct Registries {
    client: Client,
    mirrors: Arc<BTreeMap<String, Vec<Url>>>,
    for_projects: Arc<[String]>,
    rules: Arc<dyn Rules>,
    cache: Option<Cache>,
}

/// The image that a caller wants.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// Its name.
    pub reference: Reference,
    /// `linux/amd64` or a variant of it such as `linux/amd64/v3`. The default is `linux/amd64`.
    pub platform: Option<String>,
    /// What the registry asks for. Mirrors do not get it.
    pub credentials: Option<Credentials>,
    /// The caller may name registries on this host's loopback addresses.
    pub local: bool,
    /// The caller gets no private addresses, mirrors or proxies. These may trust the node, but not its users.
    pub confined: bool,
    /// Bytes of the disk that stay free.
    pub free_bytes: u64,
}

/// An image that a registry has.
#[derive(Debug, Clone)]
pub struct Resolved {
    /// `sha256:…` of the manifest for the platform.
    pub digest: String,
    /// Bytes of all layers, compressed.
    pub bytes: u64,
    document: Bytes,
    manifest: Manifest,
    sources: Vec<Arc<Source>>,
}

/// How far a download is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that have arrived, also in earlier calls.
    pub received_bytes: u64,
    /// Bytes of all layers together.
    pub total_bytes: u64,
}

impl Registries {
    /// Reads the certificate authorities of the host and of `settings`.
    ///
    /// # Errors
    /// If a setting is wrong.
    pub fn new(settings: &Settings) -> Result<Self, RegistryError> {
        let mirror = |text: &String| {
            let message = format!("the mirror {text:?} is not a URL such as https://mirror.example");
            Url::parse(text).ok_or_else(|| RegistryError::new(Kind::Invalid, message))
        };
        let mirrors = settings.mirrors.iter().map(|(registry, urls)| {
            let urls = urls.iter().map(mirror).collect::<Result<Vec<Url>, _>>()?;
            Ok::<_, RegistryError>((registry.to_ascii_lowercase(), urls))
        });
        let patience = Patience {
            answer: Duration::from_millis(settings.answer_timeout_ms.unwrap_or(ANSWER_TIMEOUT_MS).into()),
            blob: Duration::from_millis(settings.layer_timeout_ms.unwrap_or(LAYER_TIMEOUT_MS).into()),
        };
        Ok(Self {
            client: Client::new(settings, patience)?,
            mirrors: Arc::new(mirrors.collect::<Result<_, _>>()?),
            for_projects: settings.for_projects.as_slice().into(),
            rules: Arc::new(DefaultRules),
            cache: None,
        })
    }

    /// Uses the caller's retry policy and circuit breakers.
    #[must_use]
    pub fn with_rules(self, rules: Arc<dyn Rules>) -> Self {
        Self { rules, ..self }
    }

    /// Reuses what earlier pulls have downloaded. The caller has to [trim](Cache::trim) the cache.
    #[must_use]
    pub fn with_cache(self, cache: Option<Cache>) -> Self {
        Self { cache, ..self }
    }

    /// Asks the registry which image the name means now.
    ///
    /// # Errors
    /// If the registry does not answer, or has no such image for the platform.
    pub async fn resolve(&self, wanted: &Wanted) -> Result<Resolved, RegistryError> {
        let platform = Platform::wanted(wanted.platform.as_deref())?;
        let reference = &wanted.reference;
        let version = reference.digest.as_deref().or(reference.tag.as_deref()).unwrap_or("latest");
        resolve::resolve(&self.sources(wanted)?, version, platform, self.rules.as_ref()).await
    }

    /// Downloads manifest, configuration and layers into `folder`, which then is an OCI layout with one
    /// image. After an interruption, the next call with the same cache continues; without a cache it needs
    /// the same folder. `progress` is called often and must return at once.
    ///
    /// # Errors
    /// If the registry fails, sends something else than it announced, or the disk is full. What has arrived
    /// stays.
    pub async fn download(
        &self,
        wanted: &Wanted,
        image: &Resolved,
        folder: &Path,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), RegistryError> {
        download::download(image, folder, wanted.free_bytes, progress).await
    }

    /// The servers to ask, in this order.
    fn sources(&self, wanted: &Wanted) -> Result<Vec<Arc<Source>>, RegistryError> {
        let Reference { registry, repository, .. } = &wanted.reference;
        let host = if registry == "docker.io" { "registry-1.docker.io" } else { registry };
        let url = |scheme| Url::parse(&format!("{scheme}://{host}"));
        let plain = url("http").filter(|url| self.client.http.allows_plain(url));
        let server = plain.or_else(|| url("https")).ok_or_else(|| {
            RegistryError::new(Kind::Invalid, format!("{registry:?} is not the name of a registry"))
        })?;
        let private =
            !wanted.confined || self.for_projects.iter().any(|open| open.eq_ignore_ascii_case(registry));
        let mirrors = self.mirrors.get(registry).filter(|_| private).into_iter().flatten().map(|url| {
            let folder = url.path.trim_matches('/');
            let repository =
                if folder.is_empty() { repository.clone() } else { format!("{folder}/{repository}") };
            // The operator chose it, so it may be on this host.
            self.source(
                url.authority(),
                url.clone(),
                repository,
                None,
                Reach { local: true, private, plain: !url.tls },
            )
        });
        let reach = Reach { local: wanted.local, private, plain: !server.tls };
        let itself =
            self.source(registry.clone(), server, repository.clone(), wanted.credentials.clone(), reach);
        Ok(mirrors.chain([itself]).map(Arc::new).collect())
    }

    fn source(
        &self,
        name: String,
        server: Url,
        repository: String,
        credentials: Option<Credentials>,
        reach: Reach,
    ) -> Source {
        let client = Client { http: self.client.http.fresh(), patience: self.client.patience };
        let (policy, tries) = (self.rules.policy(), self.rules.tries());
        let (authorizations, cache) = (Mutex::default(), self.cache.clone());
        Source {
            client,
            policy,
            tries,
            name,
            server,
            repository,
            credentials,
            reach,
            authorizations,
            cache,
            has_repository: OnceLock::new(),
        }
    }
}

impl std::fmt::Debug for Registries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Registries").finish_non_exhaustive()
    }
}
