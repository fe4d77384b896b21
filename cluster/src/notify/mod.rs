//! Sends messages to notifiers. No error contains more of a URL than its server, because the rest is secret.

mod mail;
pub(crate) mod message;
mod webhook;

use std::time::Duration;

use blixard_api::notify::{Message, NotifierKind, PutNotifier};
use blixard_http_client::Reach;
use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use self::mail::Mail;
use self::webhook::Webhook;

/// Longest time for one attempt to send a message.
const SEND_MAX: Duration = Duration::from_secs(20);
/// Longest wait for one address of a server.
const ADDRESS_MAX: Duration = Duration::from_secs(8);

/// A field of the settings, and what is wrong with it.
pub(crate) type Wrong = (&'static str, &'static str);

/// The checked settings of a notifier.
pub(crate) struct Destination {
    pub kind: NotifierKind,
    /// Scheme, host and port.
    pub server: String,
    way: Way,
}

enum Way {
    Webhook(Webhook),
    Mail(Mail),
}

/// What both ways take from the settings.
struct Place {
    url: url::Url,
    /// User name and password.
    login: Option<(String, String)>,
    authorities: Vec<CertificateDer<'static>>,
    reach: Reach,
}

impl Destination {
    pub fn new(settings: &PutNotifier) -> Result<Self, Wrong> {
        let place = Place::new(settings)?;
        let (scheme, host) = (place.url.scheme(), place.url.host_str().unwrap_or_default());
        let port = place.url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let (server, is_mail) = (format!("{scheme}://{host}{port}"), scheme.starts_with("smtp"));
        let kind = settings.kind.unwrap_or(match host {
            _ if is_mail => NotifierKind::Mail,
            "hooks.slack.com" => NotifierKind::Slack,
            "ntfy.sh" => NotifierKind::Ntfy,
            _ => NotifierKind::Json,
        });
        let way = match kind {
            NotifierKind::Mail if is_mail => Way::Mail(Mail::new(place, settings)?),
            NotifierKind::Json | NotifierKind::Slack | NotifierKind::Ntfy if !is_mail => {
                if settings.from.is_some() || !settings.to.is_empty() {
                    return Err(("to", "a webhook has no sender and no recipients"));
                }
                Way::Webhook(Webhook::new(place)?)
            }
            _ => return Err(("kind", "does not fit the scheme of the URL")),
        };
        Ok(Self { kind, server, way })
    }

    /// Makes one attempt. The error is the reason.
    pub async fn send(&self, message: &Message) -> Result<(), String> {
        let sent = async {
            match &self.way {
                Way::Webhook(webhook) => webhook.send(self.kind, message).await,
                Way::Mail(mail) => mail.send(message).await,
            }
        };
        let late = |_| format!("no answer within {} s", SEND_MAX.as_secs());
        let sent = tokio::time::timeout(SEND_MAX, sent).await.map_err(late).flatten();
        sent.map_err(|reason| format!("cannot send to {}: {}", self.server, message::one_line(&reason)))
    }
}

impl Place {
    fn new(settings: &PutNotifier) -> Result<Self, Wrong> {
        let url = url::Url::parse(&settings.url).map_err(|_| ("url", "is not a URL"))?;
        let host = url.host_str().filter(|host| !host.is_empty()).ok_or(("url", "names no server"))?;
        // A name must not lead to this host, whose own services trust local clients.
        let reach = Reach { local: blixard_api::is_loopback(host), private: true, plain: true };
        let decoded = |text| {
            let text =
                percent_decode_str(text).decode_utf8().ok().filter(|it| !it.contains(char::is_control));
            text.map(String::from).ok_or(("url", "has a user name or a password that is not plain text"))
        };
        let login = (decoded(url.username())?, decoded(url.password().unwrap_or_default())?);
        let login = Some(login).filter(|(user, password)| !user.is_empty() || !password.is_empty());
        let pem = settings.ca_pem.as_deref().unwrap_or_default();
        let authorities: Vec<_> =
            CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect();
        if settings.ca_pem.is_some() && authorities.is_empty() {
            return Err(("ca_pem", "has no certificate"));
        }
        Ok(Self { url, login, authorities, reach })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(url: &str, to: &[&str]) -> Result<(NotifierKind, String), &'static str> {
        let (from, to) = (to.first().map(|it| (*it).into()), to.iter().map(|it| (*it).into()).collect());
        let settings = PutNotifier { url: url.into(), from, to, ..PutNotifier::default() };
        Destination::new(&settings).map(|it| (it.kind, it.server)).map_err(|(field, _)| field)
    }

    #[test]
    fn the_url_chooses_the_kind_and_only_its_server_is_shown() {
        for (url, to, kind, server) in [
            ("https://hooks.slack.com/services/T/B/x", None, NotifierKind::Slack, "https://hooks.slack.com"),
            ("https://:tk_x@ntfy.sh/topic", None, NotifierKind::Ntfy, "https://ntfy.sh"),
            ("http://u:p@[::1]:81/a?token=x", None, NotifierKind::Json, "http://[::1]:81"),
            ("smtp://a%40b:p@mail.example", Some("a@b.example"), NotifierKind::Mail, "smtp://mail.example"),
        ] {
            assert_eq!(read(url, to.as_slice()), Ok((kind, server.into())), "{url}");
        }
    }

    #[test]
    fn settings_that_cannot_work_or_would_expose_a_password_are_refused() {
        for (url, to, field) in [
            ("mail.example", None, "url"),
            ("ftp://a.example", None, "url"),
            ("http://u:p@a.example", None, "url"),
            ("https://a.example", Some("a@b.example"), "to"),
            ("smtp://a.example", None, "from"),
            ("smtp://a.example", Some("a@b.example\r\nBcc: c@d.example"), "from"),
            ("smtp://u:p%0D%0A@a.example", Some("a@b.example"), "url"),
            ("smtp+plain://u:p@a.example", Some("a@b.example"), "url"),
            ("smtp://a.example/path", Some("a@b.example"), "url"),
        ] {
            assert_eq!(read(url, to.as_slice()), Err(field), "{url}");
        }
    }
}
