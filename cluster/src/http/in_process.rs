//! Clients that reach the routes of this node through memory, in the name of the author of a rollout.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use blixard_api::Client;
use blixard_api::client::{Dialer, Host};
use futures::future::{Either, ready};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::DuplexStream;

use super::{refused, rest};
use crate::background::rollouts::Clients;
use crate::operations::authz::Sender;
use crate::operations::fence::Fence;
use crate::operations::{Failure, Shared};
use crate::state::application::rollout::{Author, RolloutRecord};

/// Most bytes on their way in each direction of a connection.
const BUFFER_BYTES: usize = 64 << 10;

/// Returns the function that creates a client for the steps of a rollout.
pub fn clients(api: Shared) -> Clients {
    let router = std::sync::OnceLock::new();
    Arc::new(move |author: &Author, record: &RolloutRecord| {
        // Most nodes never need it.
        let router: Router = router.get_or_init(|| rest::routes(Arc::clone(&api), None)).clone();
        let (sender, fence) = (Sender::accepted(&api, author, &record.project), Fence::of(record));
        let dial = move || connect(router.clone(), sender.clone(), fence.clone());
        Client::new(Host::InProcess(Dialer(Arc::new(dial))))
    })
}

fn connect(router: Router, sender: Result<Sender, Failure>, fence: Fence) -> DuplexStream {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let routes = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: Request<Incoming>| match sender.clone() {
        Ok(sender) => {
            request.extensions_mut().insert(sender.caller.clone());
            request.extensions_mut().insert((sender, fence.clone()));
            Either::Left(routes.call(request))
        }
        Err(failure) => Either::Right(ready(Ok(refused(failure)))),
    });
    tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(far), service));
    near
}
