//! Passes the request of another HTTP client on to the node.

use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;

use super::{Client, ClientError};

impl Client {
    /// Sends a request with this client's credentials, and returns the response whatever its status. The
    /// caller must have checked that the sender may use them.
    ///
    /// # Errors
    /// The node cannot be reached, or the connection breaks.
    pub async fn relay(&self, mut request: Request<Incoming>) -> Result<Response<Incoming>, ClientError> {
        let host = &self.host;
        let value = |text: &str| {
            HeaderValue::from_str(text).map_err(|error| ClientError::BadRequest(error.to_string()))
        };
        let headers = request.headers_mut();
        headers.insert(header::HOST, value(host.authority())?);
        match host.bearer() {
            Some(secret) => headers.insert(header::AUTHORIZATION, value(&format!("Bearer {secret}"))?),
            None => headers.remove(header::AUTHORIZATION),
        };
        let broken = |source| ClientError::Broken { host: host.clone(), source };
        let stream =
            host.connect().await.map_err(|source| ClientError::Connect { host: host.clone(), source })?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        tokio::spawn(connection.with_upgrades());
        sender.send_request(request).await.map_err(broken)
    }
}
