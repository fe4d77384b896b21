//! Lets requests and background work change the node one at a time.

use std::sync::Mutex;

use blixard_util::locks::ignore_poison;

use crate::Node;
use crate::error::ChangeError;
use crate::link::Links;

/// Reads or changes the node while no other thread does.
pub(crate) fn locked<T>(
    node: &Mutex<Node>,
    act: impl FnOnce(&Node) -> Result<T, ChangeError>,
) -> Result<T, ChangeError> {
    // A panic of another thread leaves no invalid state, because every request reads the kernel first.
    let mut node = ignore_poison(node.lock());
    let result = act(&node);
    // After a missing reply the old connection may never reply again, or deliver the late reply to a new
    // request.
    if result.as_ref().is_err_and(ChangeError::is_lost_connection) {
        match Links::connect() {
            Ok(fresh) => node.links = fresh,
            Err(error) => tracing::warn!(%error, "cannot connect to the kernel again"),
        }
    }
    result
}
