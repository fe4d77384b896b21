//! Drops the packets for a VM whose nic is removed before this host has the route to its new host.
//!
//! The route of its network would lead them to the bridge. Senders would get errors, and the host's own IPv6
//! sockets would keep using that route.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::Node;
use crate::error::ChangeError;
use crate::mesh::{Slot, Tables, Value, refused};
use crate::naming::VXLAN;
use crate::routes::bits;

/// RT_TABLE_MAIN.
const MAIN: u32 = 254;
/// The route of a nic has a lower metric. So a route that a killed netd has left behind hides no VM.
const METRIC: u32 = 6278;

impl Node {
    pub(super) fn fill_gap(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), ChangeError> {
        for address in addresses {
            let Some(nowhere) = self.transit.borrow().nowhere(*address) else { continue };
            if !self.is_remote(*address)? {
                let device = self.links.get(VXLAN)?.index;
                write(*address, Some(Value::Next { address: Some(nowhere), device: Some(device) }))?;
                self.moves.borrow_mut().gaps.insert(*address);
            }
        }
        self.moves.borrow().publish();
        Ok(())
    }

    pub(super) fn end_gap(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), ChangeError> {
        let mut moves = self.moves.borrow_mut();
        for address in addresses {
            write(*address, None)?;
            moves.gaps.remove(address);
        }
        moves.publish();
        Ok(())
    }
}

fn write(to: IpAddr, value: Option<Value>) -> Result<(), ChangeError> {
    let slot = Slot::Route { table: MAIN, to, prefix: bits(to), metric: METRIC };
    let result = Tables::connect(None).and_then(|mut tables| tables.write(&slot, value));
    Ok(result.map_err(refused("change the route of a VM that has left"))?)
}
