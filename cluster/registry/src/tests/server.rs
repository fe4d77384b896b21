//! A small registry whose responses a test can change.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_http_client::Stream;
use futures::stream::{self, StreamExt};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, RANGE, USER_AGENT};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::Image;
use crate::file::digest_of;

pub type Reply = Response<UnsyncBoxBody<Bytes, io::Error>>;

/// A request that arrived.
#[derive(Debug, Clone)]
pub struct Seen {
    pub is_head: bool,
    pub path: String,
    pub authorization: Option<String>,
    pub range: Option<String>,
    pub user_agent: Option<String>,
    pub body: String,
}

pub struct Server {
    /// Host and port.
    pub name: String,
    seen: Arc<Mutex<Vec<Seen>>>,
}

impl Server {
    /// Starts a server without TLS. `respond` gets each request and its number among those for the same path.
    pub async fn start(respond: impl Fn(&Seen, usize) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_with(None, respond).await
    }

    /// Like [`Self::start`], but with TLS if there is an `acceptor`.
    pub async fn start_with(
        acceptor: Option<TlsAcceptor>,
        respond: impl Fn(&Seen, usize) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let name = listener.local_addr().unwrap().to_string();
        let seen: Arc<Mutex<Vec<Seen>>> = Arc::default();
        let (respond, all) = (Arc::new(respond), Arc::clone(&seen));
        tokio::spawn(async move {
            loop {
                let (tcp, _) = listener.accept().await.unwrap();
                let (respond, all, acceptor) = (Arc::clone(&respond), Arc::clone(&all), acceptor.clone());
                let service = service_fn(move |request: Request<Incoming>| {
                    let (respond, all) = (Arc::clone(&respond), Arc::clone(&all));
                    async move {
                        let header = |name| {
                            let headers: &HeaderMap = request.headers();
                            headers.get(name).map(|value| value.to_str().unwrap().to_owned())
                        };
                        let (authorization, range, user_agent) =
                            (header(AUTHORIZATION), header(RANGE), header(USER_AGENT));
                        let path = request.uri().path_and_query().unwrap().to_string();
                        let is_head = request.method() == hyper::Method::HEAD;
                        let body = request.into_body().collect().await.map_err(io::Error::other)?.to_bytes();
                        let body = String::from_utf8(body.to_vec()).unwrap();
                        let seen = Seen { is_head, path, authorization, range, user_agent, body };
                        let number = {
                            let mut all = all.lock().unwrap();
                            all.push(seen.clone());
                            all.iter().filter(|other| other.path == seen.path).count()
                        };
                        let reply = respond(&seen, number);
                        if let Some(Delay(time)) = reply.extensions().get() {
                            tokio::time::sleep(*time).await;
                        }
                        match reply.extensions().get() {
                            Some(Close) => Err(io::Error::other("closed")),
                            None => Ok(reply),
                        }
                    }
                });
                tokio::spawn(async move {
                    let stream: Box<dyn Stream> = match acceptor {
                        None => Box::new(tcp),
                        // The client reports why the handshake failed.
                        Some(acceptor) => match acceptor.accept(tcp).await {
                            Ok(stream) => Box::new(stream),
                            Err(_) => return,
                        },
                    };
                    let http = hyper::server::conn::http1::Builder::new();
                    http.serve_connection(TokioIo::new(stream), service).await.ok();
                });
            }
        });
        Self { name, seen }
    }

    /// The requests for paths that contain `part`.
    pub fn seen(&self, part: &str) -> Vec<Seen> {
        self.seen.lock().unwrap().iter().filter(|seen| seen.path.contains(part)).cloned().collect()
    }
}

/// How long the server waits before it sends a reply.
#[derive(Clone)]
struct Delay(Duration);

#[derive(Clone)]
struct Close;

/// The server closes the connection without a response.
pub fn closed() -> Reply {
    let mut reply = reply(200, &[], "");
    reply.extensions_mut().insert(Close);
    reply
}

pub fn delayed(mut reply: Reply, time: Duration) -> Reply {
    reply.extensions_mut().insert(Delay(time));
    reply
}

pub fn reply(status: u16, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Reply {
    let mut response = Response::builder().status(status);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.body(Full::new(body.into()).map_err(|never| match never {}).boxed_unsync()).unwrap()
}

/// The first `count` bytes of `body`. Then the connection breaks, or is silent.
pub fn part_of(body: &Bytes, count: usize, breaks: bool) -> Reply {
    let first = stream::iter([Ok(Frame::data(body.slice(..count)))]);
    let body_part = if breaks {
        StreamBody::new(first.chain(stream::once(cut())).boxed())
    } else {
        StreamBody::new(first.chain(stream::pending()).boxed())
    };
    Response::builder().header(CONTENT_LENGTH, body.len()).body(BodyExt::boxed_unsync(body_part)).unwrap()
}

/// `body` in parts of `size` bytes, with a pause before each.
pub fn slowly(body: &Bytes, size: usize, pause: Duration) -> Reply {
    let body = body.clone();
    let parts = stream::iter((0..body.len()).step_by(size)).then(move |at| {
        let part = body.slice(at..body.len().min(at + size));
        async move {
            tokio::time::sleep(pause).await;
            Ok::<_, io::Error>(Frame::data(part))
        }
    });
    Response::new(BodyExt::boxed_unsync(StreamBody::new(parts)))
}

async fn cut() -> io::Result<Frame<Bytes>> {
    // The server sends what it has only when the body makes it wait.
    tokio::task::yield_now().await;
    Err(io::Error::other("cut"))
}

impl Image {
    /// The response of a registry without faults.
    pub fn reply(&self, seen: &Seen) -> Reply {
        if seen.path.contains("/manifests/") {
            return reply(200, &[], self.manifest.clone());
        }
        let Some(blob) = self.blobs().find(|blob| seen.path.ends_with(&digest_of(blob))) else {
            return reply(404, &[], "");
        };
        let Some(from) = &seen.range else { return reply(200, &[], blob.clone()) };
        let from: usize = from.strip_prefix("bytes=").unwrap().strip_suffix('-').unwrap().parse().unwrap();
        let range = format!("bytes {from}-{}/{}", blob.len() - 1, blob.len());
        reply(206, &[(CONTENT_RANGE.as_str(), &range)], blob.slice(from..))
    }
}
