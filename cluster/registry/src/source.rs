//! One server that has the wanted image: the registry that the user names, or a mirror of it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use blixard_api::image::Credentials;
use blixard_api::retry::{Pauses, Policy};
use blixard_http_client::{Body, Reach, Url};
use hyper::body::Bytes;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Response, StatusCode};
use tokio::sync::Mutex;

use crate::cache::{Cache, Entry};
use crate::challenge::Challenge;
use crate::client::{Answer, Authorization, Call, Client, authorization_for};
use crate::error::{Kind, RegistryError, Retry, login_command};
use crate::login::{Login, too_many_requests};
use crate::manifest::DOCUMENT_BYTES_MAX;
use crate::refusal::Refusal;

/// Most bytes of an error response that are read.
const REFUSAL_BYTES_MAX: usize = 64 << 10;
/// Most servers whose tokens are kept, and most logins for one request.
const LOGINS_MAX: usize = 6;

pub(crate) struct Source {
    pub client: Client,
    pub policy: Policy,
    pub tries: u32,
    /// The registry as users name it, or the host of a mirror.
    pub name: String,
    /// Scheme and host; the path is not used.
    pub server: Url,
    pub repository: String,
    pub credentials: Option<Credentials>,
    pub reach: Reach,
    /// What the registry and the servers that it redirects to accepted last. Requests share it, because a
    /// token service allows few requests.
    pub authorizations: Mutex<Vec<Authorization>>,
    pub cache: Option<Cache>,
    /// Whether the server has answered for the first manifest itself, without a redirect to another one.
    pub has_repository: OnceLock<bool>,
}

/// What a request asks for.
#[derive(Clone, Copy)]
pub(crate) enum Item<'a> {
    /// A manifest by tag or digest.
    Manifest(&'a str),
    /// A blob by digest, from this byte on.
    Blob(&'a str, u64),
}

impl Source {
    /// Returns a successful response. Logs in if the registry asks for it, and repeats the request for at
    /// most `time` after temporary failures.
    pub async fn get(&self, item: Item<'_>, time: Duration) -> Result<Response<Body>, RegistryError> {
        Ok(self.repeat(time, || self.get_once(item)).await?.response)
    }

    /// Downloads a manifest or an index in the same way.
    pub async fn manifest(&self, version: &str) -> Result<Bytes, RegistryError> {
        let attempt = || async move {
            let Answer { response, url, .. } = self.get_once(Item::Manifest(version)).await?;
            self.client.read(&url, response.into_body(), DOCUMENT_BYTES_MAX).await
        };
        self.repeat(self.client.patience.answer, attempt).await
    }

    /// Returns the headers of a successful response to HEAD. After `None` the caller has to use GET: servers
    /// without HEAD answer with any status, or close the connection.
    pub async fn head(&self, item: Item<'_>) -> Result<Option<HeaderMap>, RegistryError> {
        match self.authorized(Method::HEAD, item).await {
            Ok(Answer { response, .. }) => {
                Ok(response.status().is_success().then(|| response.into_parts().0.headers))
            }
            Err(error) => match error.retry {
                Retry::Soon => Ok(None),
                Retry::After(pause) if self.tries > 1 && pause <= self.client.patience.answer => {
                    tokio::time::sleep(pause).await;
                    Ok(None)
                }
                _ => Err(error),
            },
        }
    }

    /// The place of an item in the cache. The repositories of a server share blobs, except those that it
    /// redirects to another server, which could claim to have any blob.
    pub fn cached(&self, item: Item<'_>) -> Option<Arc<Entry>> {
        let name = match item {
            Item::Manifest(version) => format!("{} manifest {version}", self.repository),
            Item::Blob(digest, _) if self.has_repository.get() == Some(&true) => digest.to_owned(),
            Item::Blob(digest, _) => format!("{} blob {digest}", self.repository),
        };
        Some(self.cache.as_ref()?.entry(&self.server, &name))
    }

    async fn repeat<T, F>(&self, time: Duration, attempt: impl Fn() -> F) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        let started = Instant::now();
        let mut pauses = Pauses::new(self.policy);
        loop {
            let error = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let left = time.saturating_sub(started.elapsed());
            let Some(pause) = error.retry.pause(&mut pauses, self.tries, left) else { return Err(error) };
            tokio::time::sleep(pause).await;
        }
    }

    async fn get_once(&self, item: Item<'_>) -> Result<Answer, RegistryError> {
        let answer = self.authorized(Method::GET, item).await?;
        if answer.response.status().is_success() {
            return Ok(answer);
        }
        let (head, body) = answer.response.into_parts();
        // The body only explains the status, so the status counts even if the body is missing.
        let body = self.client.read(&answer.url, body, REFUSAL_BYTES_MAX).await.unwrap_or_default();
        let refusal = Refusal::new(head.status, &head.headers, &body);
        let error = if answer.url.same_origin(&self.server) {
            self.refused(item, &refusal)
        } else {
            self.refused_elsewhere(item, &refusal, &answer.url.authority())
        };
        Err(error.with_retry(refusal.retry()))
    }

    /// Sends a request, and answers one challenge of each server on its way.
    async fn authorized(&self, method: Method, item: Item<'_>) -> Result<Answer, RegistryError> {
        let mut answered: Vec<Url> = Vec::new();
        loop {
            let used = self.authorizations.lock().await.clone();
            let call = self.call(method.clone(), item, authorization_for(&used, &self.server));
            let answer = self.client.send(call, self.reach, &used).await?;
            if matches!(item, Item::Manifest(_)) && answer.response.status().is_success() {
                self.has_repository.get_or_init(|| answer.url.same_origin(&self.server));
            }
            if answer.response.status() != StatusCode::UNAUTHORIZED {
                return Ok(answer);
            }
            let Some(challenge) = Challenge::from_headers(answer.response.headers()) else {
                return Ok(answer);
            };
            let (url, host) = (answer.url.clone(), answer.url.authority());
            let login = self.login(&url, &host);
            if answered.len() == LOGINS_MAX || answered.iter().any(|server| server.same_origin(&url)) {
                let is_wrong = challenge == Challenge::Basic && login.credentials.is_some();
                return if is_wrong { Err(login.wrong_credentials()) } else { Ok(answer) };
            }
            let mut all = self.authorizations.lock().await;
            // Another request may have logged in since.
            if authorization_for(&all, &url) == authorization_for(&used, &url) {
                let Some(value) = login.answer(&challenge, answer.reach).await? else { return Ok(answer) };
                all.retain(|(server, _)| !server.same_origin(&url));
                all.insert(0, (url.clone(), value));
                all.truncate(LOGINS_MAX);
            }
            answered.push(url);
        }
    }

    /// The login at the server of `url`. It is anonymous at a server that a redirect has led to.
    fn login<'a>(&'a self, url: &'a Url, host: &'a str) -> Login<'a> {
        let client = &self.client;
        if url.same_origin(&self.server) {
            let credentials = self.credentials.as_ref();
            return Login { client, registry: &self.name, repository: &self.repository, credentials };
        }
        let repository = repository_of(url).unwrap_or(&self.repository);
        Login { client, registry: host, repository, credentials: None }
    }

    fn call(&self, method: Method, item: Item<'_>, authorization: Option<HeaderValue>) -> Call {
        let mut headers = HeaderMap::new();
        let mut url = self.server.clone();
        let patience = match item {
            Item::Manifest(version) => {
                url.path = format!("/v2/{}/manifests/{version}", self.repository);
                headers.insert(header::ACCEPT, HeaderValue::from_static(crate::manifest::ACCEPT));
                self.client.patience.answer
            }
            Item::Blob(digest, from) => {
                url.path = format!("/v2/{}/blobs/{digest}", self.repository);
                if let (1.., Ok(range)) = (from, format!("bytes={from}-").parse()) {
                    headers.insert(header::RANGE, range);
                }
                // The download has a limit over all of its requests, which has to expire first.
                self.client.patience.blob * 2
            }
        };
        Call { url, method, headers, authorization, body: Bytes::new(), patience }
    }

    fn refused(&self, item: Item<'_>, refusal: &Refusal) -> RegistryError {
        match (refusal.status, item) {
            (StatusCode::UNAUTHORIZED, _) => self.login_needed(item, None),
            (StatusCode::FORBIDDEN, _) => self.login_needed(item, refusal.message.as_deref()),
            (StatusCode::NOT_FOUND, Item::Manifest(version)) => {
                let message = format!("{} has no image {}", self.name, self.shown(version));
                RegistryError::new(Kind::NotFound, message).suggest("check the name and the tag of the image")
            }
            (StatusCode::TOO_MANY_REQUESTS, _) => too_many_requests(&self.name, refusal),
            (StatusCode::NOT_FOUND | StatusCode::RANGE_NOT_SATISFIABLE, Item::Blob(digest, _)) => {
                let message = format!("{} lacks a part of the image ({digest})", self.name);
                // What has arrived is kept if the layer is missing: another repository may have it.
                let is_missing = refusal.status == StatusCode::NOT_FOUND;
                RegistryError::new(if is_missing { Kind::NotFound } else { Kind::Damaged }, message)
            }
            _ => {
                let message = format!("{} answered {}", self.name, refusal.shown());
                RegistryError::new(Kind::Unavailable, message)
            }
        }
    }

    /// A refusal by `host`, to which the registry has redirected the request.
    fn refused_elsewhere(&self, item: Item<'_>, refusal: &Refusal, host: &str) -> RegistryError {
        let message = format!("{} redirects to {host}, which answered {}", self.name, refusal.shown());
        match refusal.status {
            StatusCode::UNAUTHORIZED => RegistryError::new(Kind::NotFound, message).suggest(format!(
                "check the name of the image; if it is private, pull it by its name at {host}, because \
                 credentials do not follow redirects"
            )),
            StatusCode::FORBIDDEN => RegistryError::new(Kind::Denied, message)
                .suggest(format!("check that no proxy or web filter blocks {host} for the node")),
            _ => self.refused(item, refusal).through(host),
        }
    }

    /// Registries do not tell whether an image is missing or the user may not see it.
    fn login_needed(&self, item: Item<'_>, explanation: Option<&str>) -> RegistryError {
        let (Item::Manifest(version) | Item::Blob(version, _)) = item;
        let (image, login) = (self.shown(version), login_command(&self.name));
        let (reason, advice) = match self.credentials {
            Some(_) => ("this user may not pull it", "log in as another user"),
            None => ("only users who log in may pull it", "log in"),
        };
        let explanation = explanation.map(|text| format!(" ({text})")).unwrap_or_default();
        let message = format!("{} has no image {image}, or {reason}{explanation}", self.name);
        RegistryError::new(Kind::NotFound, message)
            .suggest(format!("check the name of the image, or {advice}: {login}"))
    }

    fn shown(&self, version: &str) -> String {
        let mark = if version.contains(':') { '@' } else { ':' };
        format!("{}{mark}{version}", self.repository)
    }
}

/// The repository in the URL of a manifest or a blob.
fn repository_of(url: &Url) -> Option<&str> {
    url.path.split('?').next()?.strip_prefix("/v2/")?.rsplitn(3, '/').nth(2)
}

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Source({})", self.name)
    }
}
