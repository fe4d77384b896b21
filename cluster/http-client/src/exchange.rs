//! Requests and their responses on an open connection.

use std::time::{Duration, SystemTime};

use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, RETRY_AFTER, USER_AGENT};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use crate::error::Error;

/// A connection with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The body of a response. The caller limits its length and its time. Dropping it closes the connection.
pub type Body = BoxBody<Bytes, hyper::Error>;

/// HTTP on a connection. Dropping it closes the connection.
pub(crate) struct Link {
    sender: SendRequest<Full<Bytes>>,
    /// Dropping the set ends the task. A detached one would stay as long as the server does not read.
    _task: JoinSet<hyper::Result<()>>,
}

impl Link {
    pub(crate) async fn new(stream: Box<dyn Stream>) -> Result<Self, Error> {
        let (sender, driver) = handshake(TokioIo::new(stream)).await?;
        let mut task = JoinSet::new();
        task.spawn(driver.with_upgrades());
        Ok(Self { sender, _task: task })
    }

    /// Sends the method, the headers and the body of `request`.
    pub(crate) async fn send(
        &mut self,
        host: &str,
        target: &str,
        request: Request<Bytes>,
    ) -> Result<Response<Incoming>, Error> {
        let (head, body) = request.into_parts();
        let request = Request::builder().method(head.method).uri(target).header(HOST, host);
        let request = request.header(USER_AGENT, concat!("blixard/", env!("CARGO_PKG_VERSION")));
        let mut request = request.body(Full::new(body))?;
        request.headers_mut().extend(head.headers);
        Ok(self.sender.send_request(request).await?)
    }

    /// Waits for the end of the last exchange. Returns whether the connection takes another request.
    pub(crate) async fn is_reusable(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Keeps the connection open for as long as the body of its last response lives.
    pub(crate) fn end_with(self, response: Response<Incoming>) -> Response<Body> {
        let owner = move |error| {
            let _owned = &self;
            error
        };
        response.map(|body| body.map_err(owner).boxed())
    }
}

/// Sends the only request of a connection.
pub(crate) async fn exchange(
    stream: Box<dyn Stream>,
    host: &str,
    target: &str,
    request: Request<Bytes>,
) -> Result<Response<Body>, Error> {
    let mut link = Link::new(stream).await?;
    let response = link.send(host, target, request).await?;
    Ok(link.end_with(response))
}

/// Reads `Retry-After`: seconds or a date (RFC 9110 section 10.2.3).
pub fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = value.trim().parse() {
        return Some(Duration::from_secs(seconds));
    }
    Some(httpdate::parse_http_date(value).ok()?.duration_since(now).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn the_time_to_wait_is_a_number_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(10);
        let read =
            |text: &str| retry_after(&HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]), now);
        assert_eq!(read("7"), Some(Duration::from_secs(7)));
        assert_eq!(read("Thu, 01 Jan 1970 00:00:15 GMT"), Some(Duration::from_secs(5)));
        assert_eq!(read("Thu, 01 Jan 1970 00:00:05 GMT"), Some(Duration::ZERO));
        assert_eq!(read("soon"), None);
    }

    #[tokio::test]
    async fn the_connection_to_a_server_that_does_not_read_ends_with_the_request() {
        for response in ["", "HTTP/1.1 204 No Content\r\n\r\n"] {
            let (stream, mut server) = tokio::io::duplex(1024);
            let sent = exchange(Box::new(stream), "a", "/", Request::new(vec![0; 1 << 20].into()));
            let answered = async {
                server.read_u8().await.unwrap();
                server.write_all(response.as_bytes()).await.unwrap();
            };
            drop(tokio::join!(tokio::time::timeout(Duration::from_millis(100), sent), answered));
            assert!(server.read_to_end(&mut vec![]).await.unwrap() <= 1024, "{response}");
        }
    }
}
