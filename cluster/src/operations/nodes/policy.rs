//! Checks the texts in the policy of a node.

use blixard_api::placement::{NodePolicy, PLACEMENT_ITEMS_MAX, check_kind};
use blixard_api::{Detail, labels};

use crate::operations::error::detail;

/// The wrong fields of `new`. A field that gains nothing is never wrong, because earlier releases have stored
/// longer values, which users must be able to keep and to remove one by one.
pub(super) fn problems(old: &NodePolicy, new: &NodePolicy) -> Vec<Detail> {
    let mut found = Vec::new();
    let mut wrong = |field: &str, problems: Vec<(&str, String)>| {
        found.extend(problems.into_iter().map(|(code, text)| detail(field, code, text)));
    };
    if new.labels.iter().any(|(key, value)| old.labels.get(key) != Some(value)) {
        wrong("labels", labels::problems(&new.labels));
    }
    if new.taints.len() > old.taints.len() || new.taints.iter().any(|taint| !old.taints.contains(taint)) {
        wrong("taints", labels::problems(new.taints.iter().map(|taint| (&taint.key, &taint.value))));
    }
    let added: Vec<_> =
        new.accelerators.keys().filter(|kind| !old.accelerators.contains_key(*kind)).collect();
    if let Err(form) = added.iter().try_for_each(|kind| check_kind(kind)) {
        wrong("accelerators", vec![("bad_format", form)]);
    } else if !added.is_empty() && new.accelerators.len() > PLACEMENT_ITEMS_MAX {
        let text = format!("at most {PLACEMENT_ITEMS_MAX} kinds are allowed");
        wrong("accelerators", vec![("out_of_range", text)]);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_values_beyond_the_limits_can_stay_and_be_removed_one_by_one() {
        let with = |keys: &[&str]| {
            let long = |key: &&str| key.repeat(70_000);
            NodePolicy {
                labels: keys.iter().map(|key| (long(key), "v".into())).collect(),
                taints: keys
                    .iter()
                    .map(|key| format!("{}:no-schedule", long(key)).parse().unwrap())
                    .collect(),
                accelerators: keys.iter().map(|key| (long(key), 1)).collect(),
                ..NodePolicy::default()
            }
        };
        let wrong = |keys: &[&str]| -> Vec<String> {
            problems(&with(&["a", "b"]), &with(keys)).into_iter().map(|detail| detail.field).collect()
        };
        assert!(wrong(&["a", "b"]).is_empty() && wrong(&["b"]).is_empty());
        assert_eq!(wrong(&["c"]), ["labels", "taints", "accelerators"]);
    }
}
