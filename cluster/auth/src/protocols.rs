//! The names of the protocols on the port of a node, for ALPN.

/// Protocol between nodes, with its version.
pub const PEER: &[u8] = b"blixard-peer/1";
/// Like [`PEER`], but the first frame names the incarnation of the cluster that the connecting
/// node belongs to.
pub const GREETED_PEER: &[u8] = b"blixard-peer/1.1";
/// Protocol of the API.
pub(super) const HTTP: &[u8] = b"http/1.1";
