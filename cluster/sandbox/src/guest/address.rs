//! Which sandbox and port a request is for.

use axum::http::{HeaderMap, header};
use blixard_api::VmId;

use crate::error::Error;
use crate::record::vm_id;

/// The port of E2B's guest daemon, which the gateway replaces.
pub const DAEMON_PORT: u16 = 49983;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub vm: VmId,
    pub port: u16,
}

impl Address {
    /// Reads the host name `PORT-ID.DOMAIN`, or else the SDKs' headers. A request with neither is for the
    /// control API.
    pub fn of(headers: &HeaderMap, domain: Option<&str>) -> Result<Option<Self>, Error> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let named = text(header::HOST.as_str()).zip(domain).and_then(|(host, domain)| in_name(host, domain));
        if named.is_some() {
            return Ok(named);
        }
        let Some(id) = text("e2b-sandbox-id") else { return Ok(None) };
        let vm = vm_id(id).ok_or_else(|| Error::invalid("E2b-Sandbox-Id is not the id of a sandbox"))?;
        let port = text("e2b-sandbox-port").map_or(Some(DAEMON_PORT), port);
        Ok(Some(Self { vm, port: port.ok_or_else(|| Error::invalid("E2b-Sandbox-Port is not a port"))? }))
    }
}

fn in_name(host: &str, domain: &str) -> Option<Address> {
    let (label, rest) = host.split_once('.')?;
    let (number, id) = label.split_once('-')?;
    let is_ours = rest.split(':').next()?.eq_ignore_ascii_case(domain.split(':').next()?);
    is_ours.then_some(Address { vm: vm_id(id)?, port: port(number)? })
}

fn port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port != 0)
}
