//! Sends the requests of pulls, and follows redirects.

use std::time::Duration;

use blixard_http_client::trust::{Trust, TrustError};
use blixard_http_client::{Body, Error, Options, Reach, Url};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, LOCATION};
use hyper::{Method, Request, Response};
use tokio::time::timeout;

use crate::Settings;
use crate::advice::explain;
use crate::error::{Kind, RegistryError, Retry};

/// Longest wait for one address of a server.
const ADDRESS_TIME: Duration = Duration::from_secs(8);
/// Most redirects of one request.
const REDIRECTS_MAX: usize = 5;

/// How long to wait for registries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Patience {
    /// Until a connection is open, until a response begins, and until a document is complete.
    pub answer: Duration,
    /// For a blob without progress. Some caches first download the whole blob themselves.
    pub blob: Duration,
}

#[derive(Clone)]
pub(crate) struct Client {
    pub http: blixard_http_client::Client,
    pub patience: Patience,
}

/// A request.
pub(crate) struct Call {
    pub url: Url,
    pub method: Method,
    pub headers: HeaderMap,
    /// Goes to the server of `url` only, not to others that it redirects to.
    pub authorization: Option<HeaderValue>,
    pub body: Bytes,
    /// How long to wait until the response begins.
    pub patience: Duration,
}

/// The response at the end of all redirects.
pub(crate) struct Answer {
    pub response: Response<Body>,
    /// Where it came from.
    pub url: Url,
    /// Where its server may lead next.
    pub reach: Reach,
}

/// A server, and the value of `Authorization` for it.
pub(crate) type Authorization = (Url, HeaderValue);

pub(crate) fn authorization_for(all: &[Authorization], url: &Url) -> Option<HeaderValue> {
    all.iter().find(|(server, _)| server.same_origin(url)).map(|(_, value)| value.clone())
}

impl Client {
    pub fn new(settings: &Settings, patience: Patience) -> Result<Self, RegistryError> {
        let trust = Trust::like_docker(&settings.ca_files).map_err(|error| match error {
            TrustError::File(file, cause) => {
                format!("cannot read certificate authorities of registries from {}: {cause}", file.display())
            }
            TrustError::Tls(_) => error.to_string(),
        });
        let plain_http = settings.plain_http.iter().filter_map(|name| Url::parse(&format!("http://{name}")));
        let http = blixard_http_client::Client::new(Options {
            trust: Some(trust.map_err(|message| RegistryError::new(Kind::Invalid, message))?),
            proxies: settings.proxies()?,
            plain_http: plain_http.collect(),
            // Docker also accepts a registry without TLS on its own host.
            local_tls_is_optional: true,
            address_time: Some(ADDRESS_TIME),
            connect_time: Some(patience.answer),
        });
        Ok(Self { http, patience })
    }

    /// Sends a request. A server that a redirect leads to gets its own entry of `tokens`.
    pub async fn send(
        &self,
        mut call: Call,
        mut reach: Reach,
        tokens: &[Authorization],
    ) -> Result<Answer, RegistryError> {
        let asked = call.url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let mut request = Request::new(call.body.clone());
            (*request.method_mut(), *request.headers_mut()) = (call.method.clone(), call.headers.clone());
            request.headers_mut().extend(call.authorization.clone().map(|value| (AUTHORIZATION, value)));
            let response = self.http.send_within(&mut reach, &call.url, request, call.patience).await;
            let response = response.map_err(|error| explain(&call.url, &error))?;
            let location = response.headers().get(LOCATION);
            // The body of another request can contain credentials.
            let follows = response.status().is_redirection() && call.method.is_safe();
            let (true, Some(location)) = (follows, location) else {
                return Ok(Answer { response, url: call.url, reach });
            };
            let next = location.to_str().ok().and_then(|location| call.url.follow(location));
            let next = next.ok_or_else(|| {
                let message = format!("{} redirects to an invalid address", call.url.authority());
                RegistryError::new(Kind::Unavailable, message)
            })?;
            if !next.same_origin(&call.url) {
                // Another server must not choose a request that carries the user's credentials.
                call.authorization = authorization_for(tokens, &next).filter(|_| !next.same_origin(&asked));
            }
            call.url = next;
        }
        let message = format!("{} redirects more than {REDIRECTS_MAX} times", call.url.authority());
        Err(RegistryError::new(Kind::Unavailable, message))
    }

    /// Reads a body of at most `max` bytes.
    pub async fn read(&self, url: &Url, body: Body, max: usize) -> Result<Bytes, RegistryError> {
        let collected = timeout(self.patience.answer, Limited::new(body, max).collect()).await;
        match collected.map_err(|_| explain(url, &Error::Late(self.patience.answer)))? {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) if error.is::<LengthLimitError>() => {
                let message = format!("{} sent a document of more than {max} bytes", url.authority());
                Err(RegistryError::new(Kind::TooLarge, message))
            }
            Err(error) => {
                let message = format!("the connection to {} broke: {error}", url.authority());
                Err(RegistryError::new(Kind::Unavailable, message).with_retry(Retry::Soon))
            }
        }
    }
}
