//! Routes outside the main table, where VPNs such as Tailscale and strongSwan keep theirs.

use std::net::Ipv4Addr;

/// Routes with shorter prefixes are default routes: some VPNs split theirs in two or more.
pub const PREFIX_MIN: u8 = 5;

/// A route in a table other than `main` or `local`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableRoute {
    /// The number of the table.
    pub table: u32,
    /// The destination.
    pub network: Ipv4Addr,
    /// The length of its prefix.
    pub prefix: u8,
}

/// Reads such routes from the text of `/proc/net/fib_trie`, except default routes. A table begins with
/// `Id 52:`. Each leaf `|-- ADDRESS` is followed by its routes, such as `/24 link UNICAST`.
pub fn parse(text: &str) -> Vec<TableRoute> {
    let (mut found, mut table, mut leaf) = (Vec::new(), None, None);
    for line in text.lines().map(str::trim) {
        if let Some(title) = line.strip_suffix(':') {
            table = title.strip_prefix("Id ").and_then(|number| number.parse().ok());
        } else if let Some(address) = line.strip_prefix("|-- ") {
            leaf = address.parse().ok();
        } else if let (Some(table), Some(network)) = (table, leaf)
            && let Some((prefix, kind)) = line.strip_prefix('/').and_then(|route| route.split_once(' '))
            && let Ok(prefix @ PREFIX_MIN..=32) = prefix.parse()
            && kind.contains("UNICAST")
        {
            found.push(TableRoute { table, network, prefix });
        }
    }
    found
}
