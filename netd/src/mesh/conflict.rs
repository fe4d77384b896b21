//! Finds what new settings of the mesh would take away from the host, before anything changes.

use blixard_netd_api::routing::MeshSpec;
use blixard_netd_api::{Protocol, listening};

use super::devices::{Wanted, port_taken};
use super::items::ranges;
use super::tables::Tables;
use super::{ports, refused};
use crate::error::ChangeError;
use crate::naming::{VXLAN, WIREGUARD};

/// Returns the cause and the next step. It checks only what differs from the settings in effect, because a
/// route that appears later must not end a mesh that works.
pub fn find(wanted: &Wanted, old: Option<&MeshSpec>) -> Result<Option<String>, ChangeError> {
    let Wanted { links, spec, addresses, .. } = *wanted;
    let is_inherited = old.is_none() && (links.find(VXLAN)?.is_some() || links.find(WIREGUARD)?.is_some());
    let has_range = match old {
        Some(old) => ranges(old) == ranges(spec),
        None => is_inherited && addresses.iter().any(|own| own.subnet.gateway == spec.address(spec.index)),
    };
    if !has_range && let Some(overlap) = overlap(wanted)? {
        return Ok(Some(format!(
            "the mesh's range {overlap}, or choose another range with `blixard cluster mesh --range`"
        )));
    }
    // The devices of an earlier netd have sockets too.
    let is_new = |port: &u16| !is_inherited && old.into_iter().flat_map(ports).all(|own| own != *port);
    for port in ports(spec).filter(is_new) {
        let sockets = listening::read().map_err(ChangeError::Sockets)?;
        if sockets.iter().any(|socket| socket.takes(Protocol::Udp, None, port)) {
            return Ok(Some(port_taken(port)));
        }
    }
    Ok(None)
}

fn overlap(wanted: &Wanted) -> Result<Option<String>, ChangeError> {
    let ranges = ranges(wanted.spec);
    if let Some(problem) = ranges.iter().find_map(|range| wanted.uplink.refuse_overlap(*range).err()) {
        return Ok(Some(problem));
    }
    let own = wanted.links.find(VXLAN)?.map(|link| link.index);
    let found = Tables::connect(None).and_then(|mut tables| tables.overlap(&ranges, own));
    let describe =
        |(range, route)| format!("{range} overlaps the host's route to {route}; remove that route");
    Ok(found.map_err(refused("list the routes"))?.map(describe))
}
