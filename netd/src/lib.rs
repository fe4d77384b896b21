//! Networks, nics, published ports and packet filter of one node.
//!
//! The kernel holds the only state: netd reads back what exists, compares it with what is wanted, and repairs
//! the differences. It can be killed at any instant; the next `ensure` completes what was begun.
//!
//! While it runs it remembers the packet filter that it wrote last, and restores it when another program has
//! changed it.
//!
//! * `node`: the networks and nics of this node; `network` and `nic` hold the steps of each
//! * [`firewall`]: the packet filter as a value, its text for nft, and the parser of nft's listings; [`nft`]
//!   runs nft, `generation` shows whether that is needed
//! * [`table`]: further tables, of which only differences are written
//! * `transit`: the table for the mesh, remote ports, services and pool addresses
//! * `arp`: deletes the entries that the kernel has added to the packet filter for a nic
//! * [`example`]: a packet filter for trying a host
//! * `others`: packet filters of other programs, which must let guests pass
//! * `changes`: the kernel's notifications about changes by other programs; `message` parses netlink
//! * `connections`: the kernel's table of connections, for changed ports and after a loss of the filter
//! * `damage`: what such changes have damaged, and the requests that wait for damage
//! * `link`: interfaces and addresses by rtnetlink; `link_list` lists them; `routes`: what leads to a nic
//! * `interface`: interfaces as values; `naming`: how netd recognises its own; `turn`: one change at a time
//! * `datagram`: reads from netlink sockets; `dump`: lists of the kernel that change while they are read
//! * [`routing`]: the entries about other hosts and services; [`mesh`]: tunnels and routes to other hosts
//! * `moves`: the connections of VMs that move between hosts
//! * `outbound`: the outbound rules of nics
//! * `forwarding`: keeps the host from routing between its other networks
//! * `ways`: applies the operator's routing rules for the host's addresses to packets of VMs
//! * `ingress`: filters of tc, which stay when nftables is flushed
//! * `lan`: pool addresses
//! * `ports`: published ports, and who has one already
//! * [`tap`]: TAP devices; `raw` holds the only `unsafe` code
//! * `sysctl`: switches under `/proc/sys/net`
//! * [`check`]: what requests may contain
//! * [`server`], [`privileges`]: who may connect, and the few privileges with which netd runs
#![deny(unsafe_code)]

pub mod check;
pub mod error;
pub mod example;
pub mod firewall;
mod interface;
pub mod mesh;
mod naming;
pub mod nft;
mod others;
pub mod privileges;
pub mod routing;
pub mod server;
pub mod table;
pub mod tap;
mod turn;

mod arp;
mod changes;
mod connections;
mod damage;
mod datagram;
mod dump;
mod forwarding;
mod generation;
mod ingress;
mod lan;
mod link;
mod link_list;
mod message;
mod moves;
mod network;
mod nic;
mod node;
mod outbound;
mod ports;
mod raw;
mod routes;
mod sysctl;
mod transit;
mod ways;

pub use node::Node;
