//! What the packet filter and the pool addresses do with a change of the routing.

use super::{Change, Problems};
use crate::error::ChangeError;
use crate::node::Node;

impl Node {
    pub(crate) fn filter_routing(&self, _change: &Change) -> Result<Problems, ChangeError> {
        Ok(Problems::new())
    }
}
