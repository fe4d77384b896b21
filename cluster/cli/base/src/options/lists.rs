//! How `update` changes a list: each given entry replaces those in its place, and the others stay.

use blixard_api::attachments::{Attachments, Port};
use blixard_api::placement::{Condition, Constraint};

/// The `present` entries with the `given` ones. `replaces` gets a given and a present entry. The order stays,
/// so that repeating an entry is no change.
pub fn merged<T: Clone>(present: &[T], given: &[T], replaces: impl Fn(&T, &T) -> bool) -> Vec<T> {
    let (mut all, mut left) = (vec![], given.to_vec());
    for old in present {
        if given.iter().any(|new| replaces(new, old)) {
            all.extend(left.extract_if(.., |new| replaces(new, old)));
        } else {
            all.push(old.clone());
        }
    }
    all.extend(left);
    all
}

/// Like [`merged`], in place. A list without given entries stays empty, which keeps it out of a patch.
fn complete<T: Clone>(given: &mut Vec<T>, present: &[T], replaces: impl Fn(&T, &T) -> bool) {
    if !given.is_empty() {
        *given = merged(present, given, replaces);
    }
}

/// Adds the `present` ports, secrets, aliases and options of the resolver that stay to the `given` ones.
pub fn keep_others(given: &mut Attachments, present: &Attachments) {
    complete(&mut given.ports, &present.ports, replaces_port);
    complete(&mut given.secrets, &present.secrets, |new, old| {
        new.target() == old.target() && new.env.is_some() == old.env.is_some()
    });
    complete(&mut given.aliases, &present.aliases, String::eq);
    complete(&mut given.dns_options, &present.dns_options, |new, old| {
        new.split(':').next() == old.split(':').next()
    });
}

/// A range is replaced only as a whole.
fn replaces_port(new: &Port, old: &Port) -> bool {
    let in_vm = new.vm <= old.vm && old.last_vm() <= new.last_vm();
    let same_address = new.address.zip(old.address).is_none_or(|(one, other)| one == other);
    let is_fixed = new.host > 0 && new.choice == 0;
    let on_host = is_fixed && same_address && new.host <= old.host && old.last_host() <= new.last_host();
    new.protocol == old.protocol && (in_vm || on_host)
}

/// Exclusions add up. Any other condition takes the place of all on its label.
pub fn replaces_constraint(new: &Constraint, old: &Constraint) -> bool {
    new.key == old.key
        && match (&new.is, &old.is) {
            (Condition::NotEqual(one), Condition::NotEqual(other) | Condition::Equal(other)) => one == other,
            (Condition::NotEqual(_), _) => false,
            _ => true,
        }
}
