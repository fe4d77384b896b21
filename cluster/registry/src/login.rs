//! Answers a registry's question for credentials (distribution's token and OAuth2 specifications).

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blixard_api::image::Credentials;
use blixard_http_client::{Reach, Url};
use form_urlencoded::Serializer;
use hyper::body::Bytes;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, StatusCode};
use serde::Deserialize;

use crate::challenge::Challenge;
use crate::client::{Call, Client};
use crate::error::{Kind, RegistryError, login_command};
use crate::refusal::Refusal;

/// Longest response of a token service.
const TOKEN_BYTES_MAX: usize = 256 << 10;
/// Who asks for a token, for the logs of the token service.
const CLIENT_ID: &str = "blixard";

/// Who asks for what.
pub(crate) struct Login<'a> {
    pub client: &'a Client,
    pub registry: &'a str,
    pub repository: &'a str,
    pub credentials: Option<&'a Credentials>,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

impl Login<'_> {
    /// Returns the value of `Authorization` that answers the challenge. `None`: the registry wants
    /// credentials, and there are none.
    pub async fn answer(
        &self,
        challenge: &Challenge,
        reach: Reach,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        match (challenge, self.credentials) {
            (Challenge::Basic, None) => Ok(None),
            (Challenge::Basic, Some(Credentials::Password { username, password })) => {
                self.secret(&basic(username, password)).map(Some)
            }
            (Challenge::Basic, Some(Credentials::IdentityToken(_))) => {
                let message = format!("{} wants a password, and there is only a token", self.registry);
                Err(self.login_again(message))
            }
            (Challenge::Bearer { realm, service, scope }, _) => {
                let scope = scope.clone().unwrap_or_else(|| format!("repository:{}:pull", self.repository));
                let mut parameters = vec![("scope", scope.as_str())];
                parameters.extend(service.as_deref().map(|service| ("service", service)));
                let token = self.token(realm, parameters, reach).await?;
                token.map(|token| self.secret(&format!("Bearer {token}"))).transpose()
            }
        }
    }

    async fn token(
        &self,
        realm: &str,
        mut parameters: Vec<(&str, &str)>,
        reach: Reach,
    ) -> Result<Option<String>, RegistryError> {
        let unavailable = |cause: String| {
            let message = format!("the token service of {} {cause}", self.registry);
            RegistryError::new(Kind::Unavailable, message)
        };
        let mut url = Url::parse(realm).ok_or_else(|| unavailable("has an invalid address".into()))?;
        let mut call = Call {
            url: url.clone(),
            method: Method::GET,
            headers: HeaderMap::new(),
            authorization: None,
            body: Bytes::new(),
            patience: self.client.patience.answer,
        };
        if let Some(Credentials::IdentityToken(token)) = self.credentials {
            parameters.extend([
                ("grant_type", "refresh_token"),
                ("client_id", CLIENT_ID),
                ("refresh_token", token),
            ]);
            let form = HeaderValue::from_static("application/x-www-form-urlencoded");
            call.method = Method::POST;
            call.headers.insert(header::CONTENT_TYPE, form);
            call.body = encode(&parameters).into();
        } else {
            url.path.push(if url.path.contains('?') { '&' } else { '?' });
            url.path.push_str(&encode(&parameters));
            call.url = url.clone();
        }
        if let Some(Credentials::Password { username, password }) = self.credentials {
            call.authorization = Some(self.secret(&basic(username, password))?);
        }
        let response = self.client.send(call, reach, &[]).await?.response;
        let (head, body) = response.into_parts();
        let body = self.client.read(&url, body, TOKEN_BYTES_MAX).await?;
        if head.status.is_success() {
            let response: TokenResponse =
                serde_json::from_slice(&body).map_err(|_| unavailable("sent no token".into()))?;
            let mut tokens = [response.token, response.access_token].into_iter().flatten();
            let token = tokens.find(|token| !token.is_empty());
            return token.map(Some).ok_or_else(|| unavailable("sent no token".into()));
        }
        let refusal = Refusal::new(head.status, &head.headers, &[]);
        match head.status {
            StatusCode::TOO_MANY_REQUESTS => {
                Err(too_many_requests(self.registry, &refusal).with_retry(refusal.retry()))
            }
            status if !status.is_client_error() => {
                Err(unavailable(format!("answered {status}")).with_retry(refusal.retry()))
            }
            _ if self.credentials.is_none() => Ok(None),
            _ => Err(self.wrong_credentials()),
        }
    }

    /// The registry does not accept the credentials.
    pub fn wrong_credentials(&self) -> RegistryError {
        self.login_again(format!("{} refuses the user name or password", self.registry))
    }

    fn login_again(&self, message: String) -> RegistryError {
        RegistryError::new(Kind::Denied, message).suggest(login_command(self.registry))
    }

    fn secret(&self, value: &str) -> Result<HeaderValue, RegistryError> {
        let mut value = HeaderValue::from_str(value).map_err(|_| {
            let message = format!("the token of {} has invalid characters", self.registry);
            RegistryError::new(Kind::Unavailable, message)
        })?;
        value.set_sensitive(true);
        Ok(value)
    }
}

/// The registry refuses requests for now.
pub(crate) fn too_many_requests(registry: &str, refusal: &Refusal) -> RegistryError {
    let seconds = refusal.retry_after.map(|after| u32::try_from(after.as_secs()).unwrap_or(u32::MAX));
    let when = seconds.map_or_default(|seconds| format!(" in {seconds} seconds"));
    let message = format!("{registry} allows no more requests for now ({})", refusal.shown());
    RegistryError::new(Kind::TooManyRequests { retry_after_s: seconds }, message)
        .suggest(format!("try again{when}, or log in for a higher limit: {}", login_command(registry)))
}

fn basic(username: &str, password: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(format!("{username}:{password}")))
}

fn encode(parameters: &[(&str, &str)]) -> String {
    Serializer::new(String::new()).extend_pairs(parameters).finish()
}
