//! The ports of the mesh, as rules in the packet filters of other programs.

use std::fmt;

use blixard_netd_api::linked::{DIRECT_PORT, RELAY_PORT};
use blixard_netd_api::routing::{MeshSpec, PROBE_PORT};
use serde_json::Value;

use crate::naming::{VXLAN, WIREGUARD};

/// A comparison with the name of the incoming interface. It identifies a rule as ours, because nft cannot
/// show a comment that iptables has restored.
type Side = (&'static str, &'static str);

const UPLINK: Side = ("!=", "bxv*");
const IN_WIREGUARD: Side = ("==", WIREGUARD);
const IN_VXLAN: Side = ("==", VXLAN);

/// A port of the host that must be open. netd's own table checks the senders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opening {
    side: Side,
    protocol: &'static str,
    port: u16,
}

impl Opening {
    /// The ports that these tunnels need.
    pub fn of(spec: &MeshSpec) -> Vec<Self> {
        let udp = |side, port| Self { side, protocol: "udp", port };
        let mut all = match spec.encrypted {
            true => vec![udp(UPLINK, spec.wireguard_port), udp(IN_WIREGUARD, spec.vxlan_port)],
            false => vec![udp(UPLINK, spec.vxlan_port)],
        };
        all.extend(["tcp", "udp"].map(|protocol| Self { side: IN_VXLAN, protocol, port: PROBE_PORT }));
        // The first host behind NAT needs these before it can be in the routing.
        let relay = Self { side: UPLINK, protocol: "tcp", port: RELAY_PORT };
        all.extend([relay, udp(UPLINK, RELAY_PORT), udp(UPLINK, DIRECT_PORT)]);
        all
    }

    /// Reads the expressions of a rule, if it is such a rule. Its port is unknown if iptables has restored
    /// it as a match that nft cannot show.
    pub fn read(expressions: &[Value]) -> Option<Option<Self>> {
        let has = |expression: &Value, path, text: &str| expression.pointer(path).is_some_and(|v| v == text);
        let first = expressions.first().filter(|first| has(first, "/match/left/meta/key", "iifname"))?;
        let is_side = |(op, name): &Side| has(first, "/match/op", op) && has(first, "/match/right", name);
        let side = [UPLINK, IN_WIREGUARD, IN_VXLAN].into_iter().find(is_side)?;
        Some(expressions.iter().find_map(|expression| {
            let is_protocol = |name: &&str| has(expression, "/match/left/payload/protocol", name);
            let port = expression.pointer("/match/right")?.as_u64()?.try_into().ok()?;
            Some(Self { side, protocol: ["tcp", "udp"].into_iter().find(is_protocol)?, port })
        }))
    }
}

impl fmt::Display for Opening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { side: (op, name), protocol, port } = self;
        write!(f, "iifname {op} \"{name}\" {protocol} dport {port}")
    }
}
