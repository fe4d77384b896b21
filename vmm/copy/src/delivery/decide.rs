//! Decides about one file from three states: the client's, the guest's, and the one that was last delivered.

use super::listing::{Access, Item};

/// A folder that the guest has created because the client had none.
const CREATED: Access = Access { mode: 0o755, uid: 0, gid: 0 };

/// What happens to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Both sides have changed it.
    Conflict,
    /// What it gets from the client.
    Take { content: bool, access: bool },
}

/// For a copy that the workload can change. The workload's changes always stay.
pub fn merged(client: Item, delivered: Option<Item>, guest: Option<Item>) -> Decision {
    let content_of = |item: Option<Item>| item.map(|item| item.content);
    let content = ![content_of(delivered), content_of(guest)].contains(&Some(client.content));
    // A file that replaces a folder would delete what is in it.
    if content && (content_of(guest) != content_of(delivered) || guest.is_some_and(|it| it.is_folder())) {
        return Decision::Conflict;
    }
    let before = delivered.map_or(CREATED, |item| item.access);
    Decision::Take { content, access: client.access != before && guest.is_some_and(|it| it.access == before) }
}

/// For a read-only copy, which becomes equal to the original.
pub fn mirrored(client: Item, delivered: Option<Item>, guest: Option<Item>) -> Decision {
    Decision::Take {
        content: guest.is_none_or(|it| it.content != client.content),
        // The VM's configuration may have given the copy another owner or mode.
        access: guest.is_some() && delivered.is_none_or(|it| it.access != client.access),
    }
}
