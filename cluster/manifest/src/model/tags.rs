//! The tags `!reset` and `!override`, with which a document discards values of those that it builds on.

use std::collections::HashMap;

use crate::tree::{Node, Tag, Value};

/// The places that have one of the tags.
#[derive(Debug, Default)]
pub struct Discarded {
    is_tagged: bool,
    below: HashMap<String, Self>,
}

impl Discarded {
    /// Finds the tags of a document, and removes its values with `!reset`.
    pub fn take(node: &mut Node) -> Self {
        let mut below = HashMap::new();
        if let Value::List(items) = &mut node.value {
            items.retain(|item| item.tag != Tag::Reset);
            // An item has no name by which it could discard an earlier one.
            items.iter_mut().for_each(|item| drop(Self::take(item)));
        }
        node.retain(|entry| {
            let found = Self::take(&mut entry.node);
            if found.is_tagged || !found.below.is_empty() {
                below.entry(entry.key.clone()).or_insert(found);
            }
            entry.node.tag != Tag::Reset
        });
        Self { is_tagged: matches!(node.tag, Tag::Reset | Tag::Override), below }
    }

    /// Removes these places from an earlier value, to which `path` leads.
    pub fn apply(&self, earlier: &mut Node, path: &[&str]) {
        let Some(here) = path.iter().try_fold(self, |tags, key| tags.below.get(*key)) else { return };
        earlier.retain(|entry| {
            here.apply(&mut entry.node, &[&entry.key]);
            !here.below.get(&entry.key).is_some_and(|tags| tags.is_tagged)
        });
    }
}
