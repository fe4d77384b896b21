//! Passes the request of another HTTP client on to the node.

use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response};

use super::{Client, ClientError, transport};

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
        transport::exchange(host, request, false).await
    }
}
