//! Sends a message as plain text over SMTP.

use blixard_api::notify::{Message, ProblemKind, PutNotifier};
use blixard_http_client::{Client, Options, Url};
use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use rustls::crypto::CryptoProvider;

use super::{ADDRESS_MAX, Place, Wrong};

/// Maximum number of recipients.
const RECIPIENTS_MAX: usize = 50;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Security {
    /// TLS from the first byte.
    Tls,
    /// A server without STARTTLS gets nothing.
    StartTls,
    Plain,
}

pub(super) struct Mail {
    /// Host and port, in the form that the address filter takes.
    server: Url,
    security: Security,
    place: Place,
    from: Mailbox,
    to: Vec<Mailbox>,
}

impl Mail {
    pub fn new(place: Place, settings: &PutNotifier) -> Result<Self, Wrong> {
        let url = &place.url;
        let (security, port) = match url.scheme() {
            "smtps" => (Security::Tls, 465),
            "smtp" => (Security::StartTls, 587),
            "smtp+plain" => (Security::Plain, 25),
            _ => return Err(("url", "must begin with smtp, smtps or smtp+plain")),
        };
        if security == Security::Plain && place.login.is_some() {
            return Err(("url", "would send a password without TLS"));
        }
        if url.path().len() > 1 || url.query().is_some() || url.fragment().is_some() {
            return Err(("url", "has something after its server; percent-encode a password"));
        }
        let (host, port) = (url.host_str().unwrap_or_default(), url.port().unwrap_or(port));
        let server = Url::parse(&format!("https://{host}:{port}/")).ok_or(("url", "names no server"))?;
        let mailbox =
            |text: &String| text.parse::<Mailbox>().ok().filter(|_| !text.contains(char::is_control));
        let from = settings.from.as_ref().and_then(mailbox).ok_or(("from", "must be a mail address"))?;
        let to: Option<Vec<_>> = settings.to.iter().map(mailbox).collect();
        let to = to.filter(|to| (1..=RECIPIENTS_MAX).contains(&to.len()));
        Ok(Self { server, security, place, from, to: to.ok_or(("to", "must be 1 to 50 mail addresses"))? })
    }

    pub async fn send(&self, message: &Message) -> Result<(), String> {
        let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
        let builder = lettre::Message::builder()
            .from(self.from.clone())
            .subject(format!("Blixard: {}", message.title))
            .message_id(Some(format!("<{:032x}@{}>", rand::random::<u128>(), self.from.email.domain())))
            .raw_header(HeaderValue::new(automatic, "auto-generated".to_owned()))
            .header(ContentType::TEXT_PLAIN);
        let builder = self.to.iter().fold(builder, |builder, to| builder.to(to.clone()));
        let mail = builder.body(message.text.clone()).map_err(|error| error.to_string())?;
        let client = Client::new(Options::default());
        let addresses = client.addresses(&self.server, Some(self.place.reach)).await;
        let addresses = addresses.map_err(|error| error.to_string())?;
        let Err(error) = self.deliver(&addresses, mail.envelope(), &mail).await else { return Ok(()) };
        // One recipient that is refused must not silence the others. A test is there to find it.
        let is_test = message.notices.iter().any(|notice| notice.problem.kind == ProblemKind::Test);
        let mut has_arrived = false;
        if error.is_permanent() && self.to.len() > 1 && !is_test {
            for to in &self.to {
                let envelope = Envelope::new(Some(self.from.email.clone()), vec![to.email.clone()]);
                let envelope = envelope.map_err(|error| error.to_string())?;
                has_arrived |= self.deliver(&addresses, &envelope, &mail).await.is_ok();
            }
        }
        if has_arrived { Ok(()) } else { Err(error.to_string()) }
    }

    async fn deliver(
        &self,
        addresses: &[std::net::SocketAddr],
        envelope: &Envelope,
        mail: &lettre::Message,
    ) -> Result<(), Error> {
        let hello = ClientId::Domain(self.from.email.domain().to_owned());
        let tls = (self.security == Security::Tls).then(|| self.tls()).transpose()?;
        let mut connection =
            AsyncSmtpConnection::connect_tokio1(addresses, Some(ADDRESS_MAX), &hello, tls, None).await?;
        if self.security == Security::StartTls {
            let tls = self.tls()?;
            connection.starttls(tls, &hello).await?;
        }
        if let Some((user, password)) = self.place.login.clone() {
            connection.auth(&[Mechanism::Plain, Mechanism::Login], &Credentials::new(user, password)).await?;
        }
        connection.send(envelope, &mail.formatted()).await?;
        // The server has accepted the mail, so a failure must not repeat it.
        tokio::time::timeout(ADDRESS_MAX / 8, connection.quit()).await.ok();
        Ok(())
    }

    fn tls(&self) -> Result<TlsParameters, Error> {
        // lettre takes only the provider of the process. The error means that there is one.
        CryptoProvider::clone(&blixard_tls::provider()).install_default().ok();
        let mut builder = TlsParameters::builder(self.server.host.clone());
        for authority in &self.place.authorities {
            builder = builder.add_root_certificate(Certificate::from_der(authority.to_vec())?);
        }
        builder.build_rustls()
    }
}
