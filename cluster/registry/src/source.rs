//! One server that has the wanted image: the registry that the user names, or a mirror of it.

use std::time::{Duration, Instant};

use blixard_api::image::Credentials;
use blixard_api::retry::{Pauses, Policy};
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Response, StatusCode};
use tokio::sync::Mutex;

use crate::challenge::Challenge;
use crate::client::{Call, Client};
use crate::connector::Reach;
use crate::error::{Kind, RegistryError, login_command};
use crate::login::{Login, too_many_requests};
use crate::refusal::Refusal;
use crate::url::Url;

/// Most bytes of an error response that are read.
const REFUSAL_BYTES_MAX: usize = 64 << 10;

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
    /// What the registry accepted last. Requests share it, because a token service allows few requests.
    pub authorization: Mutex<Option<HeaderValue>>,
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
    /// most `time` if the registry is overloaded.
    pub async fn get(&self, item: Item<'_>, time: Duration) -> Result<Response<Incoming>, RegistryError> {
        let started = Instant::now();
        let mut pauses = Pauses::new(self.policy);
        loop {
            let response = self.authorized(item).await?;
            if response.status().is_success() {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            // The body only explains the status, so the status counts even if the body is missing.
            let body = self.client.read(&self.server, body, REFUSAL_BYTES_MAX).await.unwrap_or_default();
            let refusal = Refusal::new(head.status, &head.headers, &body);
            let left = time.saturating_sub(started.elapsed());
            let Some(pause) = refusal.pause(&mut pauses, self.tries, left) else {
                return Err(self.refused(item, &refusal));
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Reads a body of at most `max` bytes.
    pub async fn read(&self, response: Response<Incoming>, max: usize) -> Result<Bytes, RegistryError> {
        self.client.read(&self.server, response.into_body(), max).await
    }

    async fn authorized(&self, item: Item<'_>) -> Result<Response<Incoming>, RegistryError> {
        let used = self.authorization.lock().await.clone();
        let (response, reach) = self.client.send(self.call(item, used.clone()), self.reach).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        let Some(challenge) = Challenge::from_headers(response.headers()) else { return Ok(response) };
        let login = self.login();
        let mut authorization = self.authorization.lock().await;
        // Another request may have logged in since.
        if *authorization == used {
            let Some(answer) = login.answer(&challenge, reach).await? else {
                return Err(self.login_needed(item, None));
            };
            *authorization = Some(answer);
        }
        let current = authorization.clone();
        drop(authorization);
        let (response, _) = self.client.send(self.call(item, current), self.reach).await?;
        if response.status() == StatusCode::UNAUTHORIZED && challenge == Challenge::Basic {
            return Err(login.wrong_credentials());
        }
        Ok(response)
    }

    fn login(&self) -> Login<'_> {
        Login {
            client: &self.client,
            registry: &self.name,
            repository: &self.repository,
            credentials: self.credentials.as_ref(),
        }
    }

    fn call(&self, item: Item<'_>, authorization: Option<HeaderValue>) -> Call {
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
        Call { url, method: Method::GET, headers, authorization, body: Bytes::new(), patience }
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
                // What has arrived is kept if only this server lacks the layer: another one can continue.
                let is_missing = refusal.status == StatusCode::NOT_FOUND;
                RegistryError::new(if is_missing { Kind::NotFound } else { Kind::Damaged }, message)
            }
            _ => {
                let message = format!("{} answered {}", self.name, refusal.shown());
                RegistryError::new(Kind::Unavailable, message)
            }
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

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Source({})", self.name)
    }
}
