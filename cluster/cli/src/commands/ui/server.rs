//! The HTTP server: the console's files, the login, and the requests that go on to the node.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::Client;
use blixard_api::websocket::PROTOCOL;
use blixard_util::locks::ignore_poison;
use http_body_util::{Either, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use super::gate::{self, Gate};
use super::peer;
use crate::error::CliError;
use crate::output::Output;

/// The path at which the page exchanges the code of its link.
const LOGIN: &str = "/login";
/// Pause after a connection could not be accepted, for example because no descriptor was left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type Answer = Response<Either<Full<Bytes>, Incoming>>;

/// What all connections share.
pub struct Server {
    pub client: Client,
    pub output: Output,
    /// The URL of the first page.
    pub page: String,
    pub gate: Mutex<Gate>,
}

impl Server {
    /// Browsers send no fragment, so the code appears in no log and no `Referer`.
    pub fn link(&self, code: &str) -> String {
        format!("{}#code={code}", self.page)
    }

    /// Serves connections until this future is dropped.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(Arc::clone(&self).connection(stream))),
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    async fn connection(self: Arc<Self>, stream: TcpStream) {
        let (Ok(from), Ok(to), Ok(())) = (stream.peer_addr(), stream.local_addr(), stream.set_nodelay(true))
        else {
            return;
        };
        let service = service_fn(|request| {
            let server = Arc::clone(&self);
            async move { Ok::<_, !>(server.answer(request, || peer::is_own_user(from, to)).await) }
        });
        let connection =
            http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service);
        // The page shows a broken connection.
        connection.with_upgrades().await.ok();
    }

    async fn answer(&self, request: Request<Incoming>, is_own_user: impl FnOnce() -> bool) -> Answer {
        let (method, path, headers) = (request.method(), request.uri().path(), request.headers());
        if !gate::is_own_site(headers) {
            return refusal(StatusCode::FORBIDDEN, "denied", "only the console's own page may use this port");
        }
        if let Some(file) = blixard_ui::respond(method, path, headers) {
            return file.map(|bytes| Either::Left(Full::new(bytes)));
        }
        if method == Method::POST && path == LOGIN {
            return self.log_in(&request, is_own_user());
        }
        if !ignore_poison(self.gate.lock()).admits(headers) {
            return refusal(
                StatusCode::UNAUTHORIZED,
                "unauthenticated",
                "open the link that blixard ui has printed",
            );
        }
        self.relay(request).await
    }

    fn log_in(&self, request: &Request<Incoming>, is_own_user: bool) -> Answer {
        // Other users can read a link in the arguments of a browser.
        if !is_own_user {
            let text = "only the user who runs blixard ui can open its links; run it as the browser's user";
            return refusal(StatusCode::FORBIDDEN, "denied", text);
        }
        let next = match gate::secret() {
            Ok(next) => next,
            Err(error) => return failure(&error),
        };
        let Some(secret) = ignore_poison(self.gate.lock()).log_in(request.headers(), &next) else {
            let text = "this link is no longer valid; open the newest one that blixard ui has printed";
            return refusal(StatusCode::UNAUTHORIZED, "unauthenticated", text);
        };
        // The session also works if nothing reads the output any more.
        self.output.line(&self.link(&next)).ok();
        with_json(StatusCode::OK, &json!({ "secret": secret }))
    }

    async fn relay(&self, mut request: Request<Incoming>) -> Answer {
        let headers = request.headers_mut();
        // The node refuses pages on its socket. Cookies are those of other programs at this address.
        headers.remove(header::ORIGIN);
        headers.remove(header::COOKIE);
        if headers.remove(header::SEC_WEBSOCKET_PROTOCOL).is_some() {
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(PROTOCOL));
        }
        let browser = hyper::upgrade::on(&mut request);
        match self.client.relay(request).await {
            Ok(mut response) => {
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    tokio::spawn(join(browser, hyper::upgrade::on(&mut response)));
                }
                response.map(Either::Right)
            }
            Err(error) => failure(&error.into()),
        }
    }
}

async fn join(browser: OnUpgrade, node: OnUpgrade) {
    if let (Ok(browser), Ok(node)) = tokio::join!(browser, node) {
        // The page notices the end of the stream, whatever its reason.
        tokio::io::copy_bidirectional(&mut TokioIo::new(browser), &mut TokioIo::new(node)).await.ok();
    }
}

fn failure(error: &CliError) -> Answer {
    with_json(StatusCode::BAD_GATEWAY, &json!(error.to_api()))
}

fn refusal(status: StatusCode, code: &str, message: &str) -> Answer {
    with_json(status, &json!({ "error": code, "message": message }))
}

fn with_json(status: StatusCode, value: &Value) -> Answer {
    let mut response = Response::new(Either::Left(Full::from(value.to_string())));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
