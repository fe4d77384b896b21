//! A further table of the packet filter as a value that knows what has changed since it was written. Pure.
//!
//! Such a table is never read back. The work for a change depends only on the size of that change.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::firewall::TABLE;

/// Whether a table belongs to netd.
pub fn is_ours(name: &str) -> bool {
    name.strip_prefix(TABLE).is_some_and(|rest| rest.is_empty() || rest.starts_with('_'))
}

/// A part of a table that comes and goes. Each kind may refer to the kinds before it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    /// A set.
    Set {
        /// Its name.
        name: String,
        /// Its type and flags.
        body: String,
    },
    /// A chain. Its rules may begin with a hook, which must not change.
    Chain {
        /// Its name.
        name: String,
        /// Its rules, one in each line.
        rules: String,
    },
    /// An element of a set or map.
    Element {
        /// The name of the set or map.
        set: Cow<'static, str>,
        /// The element. That of a map has the form `key : value`.
        text: String,
    },
}

impl Item {
    /// An element of a set or map.
    pub fn element(set: impl Into<Cow<'static, str>>, text: impl ToString) -> Self {
        Self::Element { set: set.into(), text: text.to_string() }
    }
}

/// A table of the family inet.
#[derive(Debug, Default)]
pub struct Table {
    definition: String,
    owners: BTreeMap<String, Vec<Arc<Item>>>,
    /// How often each item occurs in `owners`.
    counts: BTreeMap<Arc<Item>, usize>,
    /// Items that have come or gone since [`Self::note_written`].
    changed: BTreeSet<Arc<Item>>,
    /// Whether the definition is the one that was written.
    is_defined: bool,
}

impl Table {
    /// Sets the fixed sets and chains. Without any, the table does not exist.
    pub fn define(&mut self, definition: impl Into<String>) {
        let definition = definition.into();
        self.is_defined &= self.definition == definition;
        self.definition = definition;
    }

    /// Replaces the items of an owner. An item exists as long as any owner has it.
    pub fn put(&mut self, owner: &str, items: impl IntoIterator<Item = Item>) {
        let items: Vec<Arc<Item>> = items.into_iter().map(Arc::new).collect();
        for item in &items {
            let count = self.counts.entry(Arc::clone(item)).or_default();
            *count += 1;
            if *count == 1 {
                self.toggle(item);
            }
        }
        for item in self.owners.remove(owner).unwrap_or_default() {
            match self.counts.get_mut(&item) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.counts.remove(&item);
                    self.toggle(&item);
                }
            }
        }
        if !items.is_empty() {
            self.owners.insert(owner.to_owned(), items);
        }
    }

    /// Removes the items of all owners.
    pub fn clear(&mut self) {
        self.owners.clear();
        std::mem::take(&mut self.counts).keys().for_each(|item| self.toggle(item));
    }

    fn toggle(&mut self, item: &Arc<Item>) {
        if !self.changed.remove(item) {
            self.changed.insert(Arc::clone(item));
        }
    }

    /// Notes that the kernel has the table as it is now.
    pub fn note_written(&mut self) {
        self.changed.clear();
        self.is_defined = true;
    }

    /// The commands that replace the kernel's table, whatever it contains.
    pub fn whole(&self, name: &str) -> String {
        let removal = format!("add table inet {name}\ndelete table inet {name}\n");
        if self.definition.is_empty() {
            return removal;
        }
        let items: Vec<&Item> = self.counts.keys().map(Arc::as_ref).collect();
        removal + &additions(name, &self.definition, &items)
    }

    /// The commands for what has changed since [`Self::note_written`]. `None` if the definition has changed.
    pub fn difference(&self, table: &str) -> Option<String> {
        if !self.is_defined || self.definition.is_empty() {
            return self.is_defined.then(String::new);
        }
        let (new, gone): (Vec<&Item>, Vec<&Item>) =
            self.changed.iter().map(Arc::as_ref).partition(|item| self.counts.contains_key(*item));
        // An element of a map is removed by its key.
        let mut text = elements("delete", table, &gone, |text| text.split(" : ").next().unwrap_or(text));
        // A chain with new rules is only flushed, because elements may still refer to it.
        let old_chains = chains(&gone);
        text.extend(old_chains.iter().map(|name| format!("flush chain inet {table} {name}\n")));
        for item in &gone {
            if let Item::Set { name, .. } = item {
                text.push_str(&format!("delete set inet {table} {name}\n"));
            }
        }
        for name in old_chains.difference(&chains(&new)) {
            text.push_str(&format!("delete chain inet {table} {name}\n"));
        }
        Some(text + &additions(table, "", &new))
    }
}

fn chains<'a>(items: &[&'a Item]) -> BTreeSet<&'a String> {
    items
        .iter()
        .filter_map(|item| if let Item::Chain { name, .. } = item { Some(name) } else { None })
        .collect()
}

fn additions(table: &str, definition: &str, items: &[&Item]) -> String {
    let mut text = definition.to_owned();
    text.extend(items.iter().filter_map(|item| match item {
        Item::Set { name, body } => Some(format!("\nset {name} {{\n{body}\n}}")),
        Item::Chain { name, rules } => Some(format!("\nchain {name} {{\n{rules}\n}}")),
        Item::Element { .. } => None,
    }));
    if !text.is_empty() {
        text = format!("table inet {table} {{\n{text}\n}}\n");
    }
    text + &elements("add", table, items, |text| text)
}

/// One command for each set, with a `part` of each element.
fn elements(verb: &str, table: &str, items: &[&Item], part: fn(&str) -> &str) -> String {
    let mut sets: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for item in items {
        if let Item::Element { set, text } = item {
            sets.entry(set).or_default().push(part(text));
        }
    }
    let command = |(set, all): (&str, Vec<&str>)| {
        format!("{verb} element inet {table} {set} {{ {} }}\n", all.join(",\n"))
    };
    sets.into_iter().map(command).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_items_that_come_or_lose_their_last_owner_are_written() {
        let items = |text| [Item::Chain { name: "c".into(), rules: "drop".into() }, Item::element("m", text)];
        let mut table = Table::default();
        table.define("map m");
        table.put("a", items("1 : goto c"));
        assert_eq!(table.difference("t"), None);
        table.note_written();
        table.clear();
        table.put("a", items("1 : goto c"));
        table.put("b", items("2 : goto c"));
        assert_eq!(table.difference("t").unwrap(), "add element inet t m { 2 : goto c }\n");
        table.note_written();
        table.put("a", []);
        assert_eq!(table.difference("t").unwrap(), "delete element inet t m { 1 }\n");
        table.put("b", []);
        assert!(table.difference("t").unwrap().ends_with("delete chain inet t c\n"));
    }
}
