//! Converts the scopes of published ports between requests, records and responses. A record has no scope for
//! `host`.

use blixard_api::attachments::Attachments;
use blixard_api::port_scope::PortScope;

/// Gives the ports of a request that state no scope the one that they have in a record.
pub fn keep(wanted: &mut Attachments, stored: &Attachments) {
    let mut earlier = stored.clone();
    earlier.fill_scopes(PortScope::Host);
    wanted.keep_scopes(&earlier.ports);
    wanted.exposed_scope = wanted.exposed_scope.or(earlier.exposed_scope);
}

/// Gives a request the form of a record. Ports without a scope are new.
pub fn store(wanted: &mut Attachments) {
    for port in wanted.ports.iter_mut().filter(|port| port.is_loopback()) {
        port.scope.get_or_insert(PortScope::Host);
    }
    wanted.fill_scopes(PortScope::Cluster);
    wanted.exposed_scope = wanted.exposed_scope.filter(|_| wanted.publish_exposed);
    for scope in wanted.scopes_mut() {
        scope.take_if(|scope| *scope == PortScope::Host);
    }
}

/// The attachments for a response. They state all scopes, so a client that copies them keeps those.
pub fn shown(stored: &Attachments) -> Attachments {
    let mut shown = stored.without_secrets();
    shown.fill_scopes(PortScope::Host);
    shown
}
