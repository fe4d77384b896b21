//! Limits the requests that hold much memory at once. One process serves all VMs of a host.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use axum::http::StatusCode;
use blixard_api::ProjectName;
use blixard_util::locks::ignore_poison;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Error, Result};

/// Requests with JSON of one VM.
const BODIES: usize = 8;
/// Archives from the VMs of one project. Each has a thread, and perhaps the window of a decoder.
const UPLOADS: usize = 4;

static PROJECTS: Mutex<BTreeMap<ProjectName, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Further requests wait until this is dropped.
pub struct Place {
    _permit: Option<OwnedSemaphorePermit>,
}

/// The default has no limits, for the gateway of a user.
#[derive(Default)]
pub struct Limits {
    bodies: Option<Arc<Semaphore>>,
    uploads: Option<Arc<Semaphore>>,
    read_only: bool,
}

impl Limits {
    pub fn of_guest(project: &ProjectName, read_only: bool) -> Self {
        let mut projects = ignore_poison(PROJECTS.lock());
        projects.retain(|_, uploads| uploads.strong_count() > 0);
        let known = projects.get(project).and_then(Weak::upgrade);
        let uploads = known.unwrap_or_else(|| Arc::new(Semaphore::new(UPLOADS)));
        projects.insert(project.clone(), Arc::downgrade(&uploads));
        Self { bodies: Some(Arc::new(Semaphore::new(BODIES))), uploads: Some(uploads), read_only }
    }

    pub async fn body(&self) -> Place {
        place(self.bodies.clone()).await
    }

    /// The node would refuse a read-only caller only after the decoder has begun.
    pub async fn upload(&self) -> Result<Place> {
        if self.read_only {
            return Err(Error::new(StatusCode::FORBIDDEN, "an upload is a change"));
        }
        Ok(place(self.uploads.clone()).await)
    }
}

async fn place(among: Option<Arc<Semaphore>>) -> Place {
    let Some(among) = among else { return Place { _permit: None } };
    Place { _permit: among.acquire_owned().await.ok() }
}
