//! The alias of a TAP shows that its nic has outbound rules, even if the packet filter was flushed.

use std::collections::BTreeMap;

use blixard_netd_api::NicId;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};

use crate::interface::{Link, LinkError};
use crate::link::Links;

const ALIAS: &str = "has outbound rules";

impl Links {
    pub(super) fn set_limited(&self, link: &Link, is_limited: bool) -> Result<(), LinkError> {
        let mut message = LinkUnspec::new_with_ifindex(link.index).build();
        message.attributes.push(LinkAttribute::IfAlias(if is_limited { ALIAS } else { "" }.into()));
        self.wait(self.handle.link().change(message).execute(), || format!("set the alias of {}", link.name))
    }

    /// The nics with that alias, and the numbers of their TAPs.
    pub(super) fn limited(&self) -> Result<BTreeMap<NicId, u32>, LinkError> {
        let found = crate::dump::list(&RouteNetlinkMessage::GetLink(LinkMessage::default()), "interfaces")?;
        let alias = LinkAttribute::IfAlias(ALIAS.into());
        let id = |attribute: &LinkAttribute| match attribute {
            LinkAttribute::IfName(name) => name.parse::<NicId>().ok(),
            _ => None,
        };
        let limited = found.iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewLink(link) if link.attributes.contains(&alias) => Some(link),
            _ => None,
        });
        Ok(limited
            .filter_map(|link| Some((link.attributes.iter().find_map(id)?, link.header.index)))
            .collect())
    }
}
