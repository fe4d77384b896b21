//! Finds the changes of the API that break a client of an earlier release.

use std::collections::BTreeSet;

use crate::contract::Contract;

type Facts = BTreeSet<String>;

/// One line for each change from `old` to `new` that breaks a client.
pub fn breaks(old: &Contract, new: &Contract) -> Vec<String> {
    let parent = |place: &str| place.rsplit_once(' ').map_or("", |(parent, _)| parent).to_owned();
    let mut found = Vec::new();
    for (place, before) in &old.0 {
        let problems = match new.0.get(place) {
            None => vec!["was removed".to_owned()],
            Some(after) if place.starts_with('>') => of_request(before, after),
            Some(after) => of_response(before, after),
        };
        found.extend(problems.into_iter().map(|problem| format!("{place}: {problem}")));
    }
    for (place, facts) in new.0.iter().filter(|(place, _)| !old.0.contains_key(*place)) {
        if place.starts_with('>') && facts.contains("required") && old.0.contains_key(&parent(place)) {
            found.push(format!("{place}: is new and required"));
        }
    }
    found
}

/// The node must accept all that it accepted before.
fn of_request(before: &Facts, after: &Facts) -> Vec<String> {
    let has_values = |facts: &Facts| facts.iter().any(|fact| fact.starts_with('='));
    let lost = before.difference(after).filter(|fact| match fact.split_once('=') {
        Some(("", _)) => has_values(after),
        Some(_) => false,
        None => *fact != "required",
    });
    let limit = |key: &str| before.iter().find_map(|fact| fact.strip_prefix(key)?.strip_prefix('='));
    let demanded = after.difference(before).filter(|fact| match fact.split_once('=') {
        Some(("", _)) => !has_values(before),
        Some((key, now)) => match (limit(key).map(str::parse::<f64>), now.parse::<f64>()) {
            (Some(Ok(then)), Ok(now)) if key.starts_with("min") => now > then,
            (Some(Ok(then)), Ok(now)) => now < then,
            _ => true,
        },
        None => *fact == "required",
    });
    let lost = lost.map(|fact| format!("no longer accepts {fact}"));
    lost.chain(demanded.map(|fact| format!("now has {fact}"))).collect()
}

/// The node must send all that it sent before, with the same types. Enumerations may get further values.
fn of_response(before: &Facts, after: &Facts) -> Vec<String> {
    let lost = before.difference(after).filter(|fact| *fact == "required" || fact.starts_with("header="));
    let types = after.difference(before).filter(|fact| *fact != "required" && !fact.contains('='));
    let lost = lost.map(|fact| format!("no longer has {fact}"));
    lost.chain(types.map(|fact| format!("may now be {fact}"))).collect()
}
