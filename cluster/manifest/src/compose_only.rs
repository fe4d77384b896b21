//! The settings of a service that only compose files have.

use super::compose_service::{Draft, Reader};
use super::fields::{map, parsed, text, truth};
use super::networks;
use super::storage::{mounts, secrets};
use super::tree::{Entry, Problem};
use super::values::replicas;

impl Reader<'_> {
    /// Reads what only compose files have. Returns false for anything else.
    ///
    /// # Errors
    /// It is not possible in a VM, or has another form.
    pub fn compose_only(&mut self, draft: &mut Draft, place: &str, entry: &Entry) -> Result<bool, Problem> {
        let (key, node) = (entry.key.as_str(), &entry.node);
        let service = &mut draft.service;
        match key {
            "container_name" => draft.own_name = Some(text(node, key)?.to_owned()),
            "profiles" => {}
            "tty" => {
                if truth(node, key)? {
                    service.spec.stdio = blixard_api::vm::Stdio::Console;
                }
            }
            _ if networks::read(service, &mut draft.membership, place, entry, &mut self.notes)? => {}
            "deploy" => {
                if let Some(count) = map(node, key)?.iter().find(|inner| inner.key == "replicas") {
                    draft.replicas = Some(parsed(&count.node, "replicas", replicas)?);
                }
            }
            "secrets" | "configs" => secrets::read(&self.secrets, service, entry)?,
            _ if mounts::read_field(service, entry)? => {}
            "build" => service.builds = true,
            _ => return Ok(false),
        }
        Ok(true)
    }
}
