//! Serves the connections of one caller: the version in the path, the routes, and the common headers.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_cli_base::output::printable;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::container::Container;
use crate::error::{Error, Result};
use crate::gateway::{Caller, Gateway, Settings};
use crate::version::Version;

/// The first names in the paths of what VMs do not have.
const NOT_SERVED: [&str; 10] = [
    "swarm",
    "nodes",
    "services",
    "tasks",
    "secrets",
    "configs",
    "plugins",
    "session",
    "grpc",
    "distribution",
];

/// The gateway of one caller. Its clones share what is kept in memory, such as the records of `exec`.
#[derive(Clone)]
pub struct Server {
    gateway: Arc<Gateway>,
    routes: Router,
}

/// Paths have no version here.
fn routes() -> Router<Arc<Gateway>> {
    Router::new()
        .merge(crate::archive::routes())
        .merge(crate::containers::routes())
        .merge(crate::images::routes())
        .merge(crate::networks::routes())
        .merge(crate::system::routes())
        .merge(crate::volumes::routes())
        .merge(crate::streams::routes())
        .fallback(unknown)
}

async fn unknown(uri: Uri) -> Error {
    match uri.path().split('/').nth(1).filter(|name| NOT_SERVED.contains(name)) {
        // Clients take this status for an engine that is in no swarm.
        Some("swarm") if uri.path() != "/swarm/init" && uri.path() != "/swarm/join" => {
            Error::new(StatusCode::SERVICE_UNAVAILABLE, "This node is not part of a swarm")
        }
        Some(name) => Error::not_served(format!("Blixard does not serve /{name} of Docker's API")),
        None => Error::not_found("page not found"),
    }
}

impl Server {
    /// Does not call the node yet.
    pub fn new(settings: Settings) -> Self {
        let gateway = Arc::new(Gateway::new(settings));
        Self { routes: routes().with_state(Arc::clone(&gateway)), gateway }
    }

    /// Checks that the node answers, and forwards the ports of the containers that run already.
    ///
    /// # Errors
    /// The caller cannot list the VMs of the project.
    pub async fn resume(&self) -> Result<(), ClientError> {
        let gateway = &self.gateway;
        let all = gateway.client().call(endpoint::ListVms.at([gateway.project()])).await?.items;
        gateway.forwards.enable_unless_on_node(&gateway.context).await?;
        let is_forwarded = |it: &Container| it.record.is_own && it.state().is_running();
        for container in all.into_iter().map(Container::from).filter(is_forwarded) {
            if let Err(error) = gateway.forwards.open(&gateway.context, &container.vm).await {
                gateway.context.output.note(&format!("{}: {}", container.vm.name, error.message));
            }
        }
        Ok(())
    }

    /// Answers the requests of one connection. A stream that has taken it over may go on afterwards.
    pub async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let service = service_fn(|request: Request<Incoming>| {
            let server = self.clone();
            async move { Ok::<_, !>(server.answer(request.map(Body::new)).await) }
        });
        let connection =
            http1::Builder::new().title_case_headers(true).serve_connection(TokioIo::new(stream), service);
        // The client reports a broken connection.
        connection.with_upgrades().await.ok();
    }

    async fn answer(self, request: Request) -> Response {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let mut response = match without_version(request) {
            // As in Docker, a change is completed even if its client leaves.
            Ok(request) if !method.is_safe() && !uri.path().ends_with("/wait") => {
                let work = tokio::spawn(TowerToHyperService::new(self.routes).call(request));
                work.await.map_err(|error| Error::internal(error.to_string())).into_response()
            }
            Ok(request) => TowerToHyperService::new(self.routes).call(request).await.into_response(),
            Err(error) => error.into_response(),
        };
        match response.extensions_mut().remove::<Error>() {
            Some(Error { status: StatusCode::FORBIDDEN, message })
                if self.gateway.caller == (Caller::Guest { read_only: true }) =>
            {
                let message =
                    format!("this VM has Docker's socket read-only; mount it without :ro ({message})");
                response = Error::new(StatusCode::FORBIDDEN, message).into_response();
            }
            Some(Error { status: StatusCode::INTERNAL_SERVER_ERROR, message })
                if !self.gateway.is_for_guest() =>
            {
                let line = format!("{method} {:.200} failed: {message:.500}", uri.path());
                self.gateway.context.output.note(&printable(&line));
            }
            _ => {}
        }
        let headers = response.headers_mut();
        headers.extend(HeaderValue::try_from(Version::NEWEST.to_string()).ok().map(|it| (API_VERSION, it)));
        headers.insert("ostype", HeaderValue::from_static("linux"));
        headers.insert("docker-experimental", HeaderValue::from_static("false"));
        response
    }
}

const API_VERSION: axum::http::HeaderName = axum::http::HeaderName::from_static("api-version");

fn without_version(mut request: Request) -> Result<Request> {
    let whole = request.uri().path_and_query().map_or("/", |it| it.as_str());
    let (version, rest) = Version::split(whole)?;
    *request.uri_mut() = rest.parse().map_err(|_| Error::invalid("the path is not valid"))?;
    request.extensions_mut().insert(version);
    Ok(request)
}
