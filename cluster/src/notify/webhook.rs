//! Posts a message as JSON, or in the form that Slack or ntfy takes. Redirects are not followed.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_api::notify::{Message, NotifierKind, ProblemKind};
use blixard_http_client::proxy::Proxies;
use blixard_http_client::trust::{Roots, Trust};
use blixard_http_client::{Client, Options, Url};
use bytes::Bytes;
use hyper::{Request, header};
use serde_json::json;

use super::{ADDRESS_MAX, Place, SEND_MAX, Wrong};

pub(super) struct Webhook {
    /// The URL without user name and password.
    url: Url,
    place: Place,
}

impl Webhook {
    pub fn new(place: Place) -> Result<Self, Wrong> {
        if place.login.is_some() && place.url.scheme() == "http" && !place.reach.local {
            return Err(("url", "would send a password without TLS"));
        }
        let (server, rest) = (place.url.origin().ascii_serialization(), place.url.path());
        let query = place.url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let url = Url::parse(&format!("{server}{rest}{query}"));
        Ok(Self { url: url.ok_or(("url", "must begin with https, http, smtp, smtps or smtp+plain"))?, place })
    }

    pub async fn send(&self, kind: NotifierKind, message: &Message) -> Result<(), String> {
        let own = Roots::HostAnd(self.place.authorities.clone());
        let trust = self.url.tls.then(|| Trust::fixed(own)).transpose().map_err(|error| error.to_string())?;
        let (proxies, address_time) = (Proxies::of_environment(), Some(ADDRESS_MAX));
        let client = Client::new(Options { trust, proxies, address_time, ..Options::default() });
        let request = request(kind, message, self.place.login.as_ref())?;
        let mut reach = self.place.reach;
        let response = client.send_within(&mut reach, &self.url, request, SEND_MAX).await;
        // The body is left out, because a server may repeat the path there.
        match response.map_err(|error| error.to_string())?.status() {
            status if status.is_success() => Ok(()),
            status => Err(format!("it replies with status {status}")),
        }
    }
}

fn request(
    kind: NotifierKind,
    message: &Message,
    login: Option<&(String, String)>,
) -> Result<Request<Bytes>, String> {
    let mut request = Request::post("/");
    if let Some((user, password)) = login {
        let encoded = STANDARD.encode(format!("{user}:{password}"));
        request = request.header(header::AUTHORIZATION, format!("Basic {encoded}"));
    }
    let (media_type, body) = match kind {
        NotifierKind::Slack => {
            // Slack reads mentions and links in angle brackets, also without `mrkdwn`.
            let text = message.text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            let body = json!({ "text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false });
            ("application/json", body.to_string())
        }
        NotifierKind::Ntfy => {
            let mut notices = message.notices.iter();
            let is_bad = notices.any(|it| it.ended_at_ms.is_none() && it.problem.kind != ProblemKind::Test);
            let (priority, tag) = if is_bad { ("high", "warning") } else { ("default", "white_check_mark") };
            // ntfy decodes the words of RFC 2047 in headers, which begin with `=?`.
            let title = message.title.replace(|c: char| !c.is_ascii() || c == '=', "_");
            request = request.header("title", title).header("priority", priority).header("tags", tag);
            ("text/plain; charset=utf-8", message.text.clone())
        }
        _ => ("application/json", serde_json::to_string(message).map_err(|error| error.to_string())?),
    };
    request.header(header::CONTENT_TYPE, media_type).body(body.into()).map_err(|error| error.to_string())
}
