//! Sends the notice of a hook to its URL. Errors do not contain the URL, whose path may be a credential.

use std::path::{Path, PathBuf};

use blixard_api::IDEMPOTENCY_HEADER;
use blixard_http_client::trust::{Roots, Trust, read_certificates};
use blixard_http_client::{Client, Error, Options, Url, UrlError};
use blixard_text::Text;
use http_body_util::BodyExt;
use hyper::{Request, StatusCode, header};

use super::{OUTPUT_MAX, Unsuccessful, text_of};
use crate::errors::chain;
use crate::telemetry::trace::{TRACEPARENT, TraceContext};

/// The URL of a hook.
pub(super) struct Endpoint {
    url: Url,
    client: Client,
    token_file: Option<PathBuf>,
}

impl Endpoint {
    /// Checks the URL and loads the certificate authorities. The error is the reason.
    pub fn new(url: &str, ca_file: Option<&Path>, token_file: Option<&Path>) -> Result<Self, String> {
        let url = Url::configured(url).map_err(|error| match error {
            UrlError::User => "has a user name; credentials belong into token-file",
            UrlError::Invalid(reason) => reason,
        })?;
        if !url.tls && ca_file.is_some() {
            return Err("has no TLS, but there is a ca-file".into());
        }
        let trust = url.tls.then(|| trust(&url, ca_file)).transpose()?;
        let client = Client::new(Options { trust, ..Options::default() });
        Ok(Self { url, client, token_file: token_file.map(Path::to_owned) })
    }

    /// Sends a notice once. Redirects are not followed.
    pub async fn post(&self, id: &str, json: Vec<u8>) -> Result<(), Unsuccessful> {
        let (status, body) = self.request(id, json).await.map_err(Unsuccessful::Fails)?;
        let is_busy = matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
        if status.is_success() {
            Ok(())
        } else if status.is_client_error() && !is_busy {
            Err(Unsuccessful::Refuses(text_of(&body, format!("status {status}"))))
        } else {
            Err(Unsuccessful::Fails(format!("its URL replies with status {status}")))
        }
    }

    /// Returns the status of the response, and the beginning of its body if that has a reason.
    async fn request(&self, id: &str, json: Vec<u8>) -> Result<(StatusCode, Vec<u8>), String> {
        let mut request = Request::post("/")
            .header(header::CONTENT_TYPE, "application/json")
            .header(IDEMPOTENCY_HEADER, id);
        if let Some(context) = TraceContext::current() {
            request = request.header(TRACEPARENT, context.to_string());
        }
        // It is read each time, so that it can be replaced while the node runs.
        if let Some(file) = self.token_file.clone() {
            let token = tokio::task::spawn_blocking(move || blixard_text::read_file(&file, 1)).await;
            let token = token.map_err(std::io::Error::other).flatten().and_then(Text::intact);
            let token = token.map_err(|error| format!("cannot read its token-file: {error}"))?;
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", token.trim()));
        }
        let request = request.body(json.into()).map_err(|_| "its token-file has more than one line")?;
        let mut response = self.client.send(&self.url, request).await.map_err(|error| match error {
            Error::Http(_) => format!("the request to its URL failed: {}", chain(&error)),
            _ => format!("cannot connect to its URL: {error}"),
        })?;
        let (status, mut body) = (response.status(), Vec::new());
        while status.is_client_error()
            && body.len() < OUTPUT_MAX
            && let Some(Ok(frame)) = response.frame().await
        {
            body.extend(frame.into_data().unwrap_or_default());
        }
        Ok((status, body))
    }
}

fn trust(url: &Url, ca_file: Option<&Path>) -> Result<Trust, String> {
    url.certified_name().map_err(|_| "has no valid host name")?;
    let own = ca_file.map(read_certificates).transpose();
    let own = own.map_err(|error| format!("cannot read its ca-file: {error}"))?;
    match Trust::fixed(own.map_or(Roots::HostAnd(vec![]), Roots::Only)) {
        Ok(trust) if trust.is_empty() => {
            Err("needs certificate authorities, on this host or in ca-file".into())
        }
        trust => trust.map_err(|error| error.to_string()),
    }
}
