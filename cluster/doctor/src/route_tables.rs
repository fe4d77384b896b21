//! Routes outside the main table, where VPNs such as Tailscale and strongSwan keep theirs.

use std::net::Ipv4Addr;

/// Routes with shorter prefixes are default routes: some VPNs split theirs in two or more.
pub const PREFIX_MIN: u8 = 5;
/// The tables of the mesh, as in `netd/src/mesh/items.rs`.
const MESH_TABLES: std::ops::Range<u32> = 6_278_000..6_286_192;
/// The metrics of its routes in the main table.
const MESH_METRICS: [&str; 2] = ["2000006278", "2000006279"];

/// The lines of `/proc/net/route` without its head, and without the routes of the mesh.
pub fn main_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .skip(1)
        .filter(|line| line.split_whitespace().nth(6).is_none_or(|metric| !MESH_METRICS.contains(&metric)))
}

/// A route in a table other than `main`, `local` or those of the mesh.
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
            && !MESH_TABLES.contains(&table)
            && kind.contains("UNICAST")
        {
            found.push(TableRoute { table, network, prefix });
        }
    }
    found
}
