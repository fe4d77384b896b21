//! Makes the templates of [recent](super::recent) shapes before a VM asks for them.

use std::collections::BTreeSet;
use std::time::Instant;

use super::recent::Recent;
use crate::host::Host;
use crate::shape::Shape;
use crate::{durable, system};

/// The file in the state folder. Its loss only costs time, so it is not flushed.
const FILE: &str = "shapes.json";
/// Largest file that is read.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Chooses the templates that are made ahead.
pub struct Ahead {
    recent: Recent,
    /// The shapes that have had their turn. If such a template fails or is removed, only a VM asks for it.
    tried: BTreeSet<Shape>,
}

impl Ahead {
    /// Reads the shapes that an earlier agent has stored.
    pub fn load(host: &Host) -> Self {
        let text = durable::read_bounded(&host.config.state.join(FILE), FILE_BYTES_MAX).ok().flatten();
        let recent = text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        Self { recent, tried: BTreeSet::new() }
    }

    /// Stores the shapes that VMs have used since the last call. Returns the next shape to make, if any.
    pub fn next(&mut self, host: &Host) -> Option<Shape> {
        let init = host.init.as_ref().ok()?.digest;
        let (used, now_ms) = (host.templates.take_used(), system::unix_ms());
        let (is_changed, shapes) = {
            let core = host.core();
            let plan = core.plan.as_ref().filter(|_| core.closes_at.is_none())?;
            let changes = used.iter().filter(|shape| self.recent.note(shape, plan, now_ms)).count();
            (changes > 0, self.recent.shapes(plan, init, now_ms))
        };
        if is_changed && let Err(error) = self.store(host) {
            tracing::warn!(%error, "cannot store the shapes of recent VMs");
        }
        self.tried.extend(used);
        self.tried.retain(|shape| shapes.contains(shape));
        let has_content = |shape: &Shape| shape.kernel_plan().blobs().all(|blob| host.store.has(&blob));
        let is_due = |shape: &&Shape| {
            let has_room = || host.templates.has_room_beside(&shapes, shape, Instant::now());
            !self.tried.contains(shape) && has_content(shape) && has_room()
        };
        let shape = shapes.iter().find(is_due)?;
        self.tried.insert(shape.clone());
        Some(shape.clone())
    }

    fn store(&self, host: &Host) -> std::io::Result<()> {
        // Templates are not worth the reserve.
        blixard_util::file::put(&host.config.state.join(FILE), 0o600, &serde_json::to_vec(&self.recent)?)
    }
}
