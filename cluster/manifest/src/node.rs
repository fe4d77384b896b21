//! The values of a file as a tree, whose parts know their line.

/// Bytes that each value counts in addition to its text.
pub const NODE_BYTES: usize = 64;

/// A value and where it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Line, from 1. The lines of a further file begin at the offset that `Notes::add_file` gives it.
    pub line: usize,
    /// The value.
    pub value: Value,
    /// What YAML says about the value.
    pub tag: Tag,
}

/// What YAML says about a value. Only compose files give it a meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tag {
    /// Nothing.
    None,
    /// A text without quotes, which may stand for a number, a truth value or a date.
    Plain,
    /// `!reset` removes the value of an earlier file.
    Reset,
    /// `!override` replaces the value of an earlier file.
    Override,
}

/// A value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// Nothing was written.
    Null,
    /// Text, a number or a truth value, as it was written.
    Text(String),
    /// A list.
    List(Vec<Node>),
    /// Names with values, in the order of the file.
    Map(Vec<Entry>),
}

/// A name with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Line of the name, from 1.
    pub line: usize,
    /// Name.
    pub key: String,
    /// Value.
    pub node: Node,
}

/// What is wrong with a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct Problem {
    /// Line, from 1.
    pub line: usize,
    /// What is wrong, and what is possible.
    pub message: String,
    /// What else is wrong, in later lines.
    pub more: Vec<Problem>,
}

impl Problem {
    /// Joins problems into one, in the order of their lines.
    ///
    /// # Errors
    /// There is any.
    pub fn check(problems: impl IntoIterator<Item = Self>) -> Result<(), Self> {
        let mut all = Vec::new();
        for mut one in problems {
            let more = std::mem::take(&mut one.more);
            all.extend(std::iter::once(one).chain(more));
        }
        all.sort_by_key(|one| one.line);
        all.dedup();
        let mut all = all.into_iter();
        all.next().map_or(Ok(()), |first| Err(Self { more: all.collect(), ..first }))
    }
}

/// A [`Problem`] at a line.
pub fn problem(line: usize, message: impl Into<String>) -> Problem {
    Problem { line, message: message.into(), more: Vec::new() }
}

impl Entry {
    /// An entry in the line of its value.
    pub fn new(key: &str, node: Node) -> Self {
        Self { line: node.line, key: key.to_owned(), node }
    }
}

impl Node {
    /// A value without a tag.
    pub fn new(line: usize, value: Value) -> Self {
        Self { line, value, tag: Tag::None }
    }

    /// A text.
    pub fn of_text(line: usize, text: impl Into<String>) -> Self {
        Self::new(line, Value::Text(text.into()))
    }

    /// The text, if the node is one.
    pub fn as_text(&self) -> Option<&str> {
        if let Value::Text(text) = &self.value { Some(text) } else { None }
    }

    /// The entries of a map. Other nodes have none.
    pub fn entries(&self) -> &[Entry] {
        if let Value::Map(entries) = &self.value { entries } else { &[] }
    }

    /// See [`Node::entries`].
    pub fn entries_mut(&mut self) -> &mut [Entry] {
        if let Value::Map(entries) = &mut self.value { entries } else { &mut [] }
    }

    /// The items of a list. Any other node is its own only item.
    pub fn items_mut(&mut self) -> &mut [Self] {
        match self {
            Self { value: Value::List(items), .. } => items,
            _ => std::slice::from_mut(self),
        }
    }

    /// The value of this name, if the node is a map that has it.
    pub fn get(&self, key: &str) -> Option<&Self> {
        self.entries().iter().find(|entry| entry.key == key).map(|entry| &entry.node)
    }

    /// See [`Node::get`].
    pub fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        self.entries_mut().iter_mut().find(|entry| entry.key == key).map(|entry| &mut entry.node)
    }

    /// The value of this name, if it is a text.
    pub fn text_of(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_text()
    }

    /// The entries of the map with this name.
    pub fn section(&self, key: &str) -> &[Entry] {
        self.get(key).map(Self::entries).unwrap_or_default()
    }

    /// See [`Node::section`].
    pub fn section_mut(&mut self, key: &str) -> &mut [Entry] {
        self.get_mut(key).map(Self::entries_mut).unwrap_or_default()
    }

    /// Adds an entry to a map, or replaces its value.
    pub fn set(&mut self, key: &str, node: Self) {
        if let Some(known) = self.get_mut(key) {
            *known = node;
        } else if let Value::Map(entries) = &mut self.value {
            entries.push(Entry::new(key, node));
        }
    }

    /// Removes an entry from a map, and returns its value.
    pub fn remove(&mut self, key: &str) -> Option<Self> {
        let Value::Map(entries) = &mut self.value else { return None };
        let at = entries.iter().position(|entry| entry.key == key)?;
        Some(entries.remove(at).node)
    }

    /// Keeps only some entries of a map.
    pub fn retain(&mut self, keep: impl FnMut(&mut Entry) -> bool) {
        if let Value::Map(entries) = &mut self.value {
            entries.retain_mut(keep);
        }
    }

    /// Returns the node, and leaves an empty one in its place.
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.line, Value::Null))
    }

    /// About how many bytes a copy takes.
    pub fn size(&self) -> usize {
        let of_entry = |entry: &Entry| entry.key.len() + entry.node.size();
        let content = match &self.value {
            Value::Null => 0,
            Value::Text(text) => text.len(),
            Value::List(items) => items.iter().map(Self::size).sum(),
            Value::Map(entries) => entries.iter().map(of_entry).sum(),
        };
        NODE_BYTES + content
    }

    /// Number of levels below this node.
    pub fn depth(&self) -> usize {
        let deepest = match &self.value {
            Value::List(items) => items.iter().map(Self::depth).max(),
            _ => self.entries().iter().map(|entry| entry.node.depth()).max(),
        };
        deepest.map_or(0, |depth| depth + 1)
    }
}
