//! Keeps a host from routing between its other networks while it forwards only for guests.
//!
//! The kernel's switches say who wants forwarding: see [`Forwarding`]. The table follows them.

mod upgrade;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::errors::chain;

use crate::Node;
use crate::error::ChangeError;
use crate::firewall::Firewall;
use crate::naming::network_name;
use crate::sysctl::{Family, Forwarding};
use crate::turn::locked;

const TABLE: &str = "blixard_forwarding";
/// Time between two looks at the switches. The kernel does not notify of a change from one value for "on" to
/// another in IPv6.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

/// The table exists even without a chain, which tells this version from earlier ones.
const SETS: &str = r"
  # Each name is paired with itself, because nft cannot compare two fields.
  set bridges { type ifname . ifname; size 65535; flags dynamic,timeout; timeout 1m; }
";

const CHAINS: &str = r#"
  chain foreign {
    # With br_netfilter, frames inside a bridge pass this hook although nobody routes them.
    meta iifkind "bridge" update @bridges { iifname . iifname }
    iifname . oifname @bridges accept
    drop
  }
  chain forward {
    type filter hook forward priority filter; policy accept;
    iifname "bx*" accept
    oifname "bx*" accept
"#;

impl Node {
    /// Drops foreign packets of the families that nobody else has asked to forward. With `is_needed`, this
    /// includes those that netd is about to switch on.
    pub(crate) fn guard_forwarding(&self, is_needed: bool) -> Result<(), ChangeError> {
        if !self.knows_forwarding.get() {
            self.adopt_forwarding()?;
            self.knows_forwarding.set(true);
        }
        let is_closed = |family: &Family| match family.forwarding() {
            Forwarding::Off => is_needed,
            Forwarding::ForGuests => true,
            Forwarding::ForAll => false,
        };
        let rule = |family: Family| format!("meta nfproto {} goto foreign\n", family.name());
        let rules: String = Family::ALL.into_iter().filter(is_closed).map(rule).collect();
        let definition = match (rules.is_empty(), is_needed) {
            (false, _) => format!("{SETS}{CHAINS}{rules}}}"),
            (true, true) => SETS.to_owned(),
            (true, false) => String::new(),
        };
        Ok(self.filter.edit(TABLE, |table| table.define(definition))?)
    }

    /// Switches off what only guests have needed, once the host has neither networks nor tunnels.
    pub(crate) fn release_forwarding(&self, firewall: &Firewall) -> Result<(), ChangeError> {
        // After a flush, a netd that has just started does not know all networks.
        if !firewall.is_empty() || self.links.list()?.iter().any(|link| network_name(link).is_some()) {
            return Ok(());
        }
        Family::ALL.into_iter().try_for_each(Family::stop_forwarding)?;
        self.guard_forwarding(false)
    }
}

/// Starts a thread that has the table follow what other programs write into the switches.
pub fn follow(node: &Arc<Mutex<Node>>) {
    let (node, look) = (Arc::clone(node), || Family::ALL.map(Family::forwarding));
    let mut seen = look();
    let started = std::thread::Builder::new().name("forwarding".into()).spawn(move || {
        loop {
            std::thread::sleep(LOOK_PAUSE);
            let now = look();
            if now == seen {
                continue;
            }
            match locked(&node, |node| node.guard_forwarding(!node.rules(Firewall::is_empty)?)) {
                Ok(()) => seen = now,
                Err(error) => tracing::warn!(error = chain(&error), "cannot follow a change of forwarding"),
            }
        }
    });
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start the thread that follows the switches for forwarding");
    }
}
