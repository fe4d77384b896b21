//! Reads the table for outbound rules back from nft's listing. What cannot be read allows nothing. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_netd_api::NicId;
use blixard_vmm_api::outbound::Rule;
use serde_json::Value;

use super::limits::Limits;
use super::rules::{ISOLATED, LISTS};
use super::surroundings::SETS;
use crate::table::Item;

/// The nics in the output of `nft -j list table`.
pub fn nics(listing: &Value) -> BTreeMap<NicId, Limits> {
    let objects = |kind: &'static str| items(listing, "nftables").filter_map(move |object| object.get(kind));
    let mut chains: BTreeMap<&str, Vec<Rule>> = BTreeMap::new();
    for rule in objects("rule") {
        chains.entry(text(rule, "/chain")).or_default().extend(text(rule, "/comment").parse::<Rule>());
    }
    let mut nics: BTreeMap<NicId, Limits> = BTreeMap::new();
    let [project, _] = LISTS;
    for map in objects("map") {
        for element in items(map, "elem") {
            let Ok(id) = text(element, "/0").parse() else { continue };
            let rules = &mut nics.entry(id).or_default().rules;
            let list = if text(map, "/name") == project { &mut rules.project } else { &mut rules.own };
            *list = Some(chains.get(text(element, "/1/jump/target")).cloned().unwrap_or_default());
        }
    }
    for element in
        objects("set").filter(|set| text(set, "/name") == ISOLATED).flat_map(|set| items(set, "elem"))
    {
        let Ok(id) = text(element, "").parse() else { continue };
        nics.entry(id).or_default().rules.isolated = true;
    }
    for element in objects("set").flat_map(|set| items(set, "elem")) {
        let limits = text(element, "/elem/val/concat/0").parse().ok().and_then(|id: NicId| nics.get_mut(&id));
        let address = text(element, "/elem/val/concat/1").parse::<IpAddr>();
        let (Some(limits), Ok(address)) = (limits, address) else { continue };
        let (learned, comment) = (limits.learned.entry(address).or_default(), text(element, "/elem/comment"));
        match comment.parse() {
            Ok(until) => (learned.until, learned.is_fresh) = (until, true),
            Err(_) => learned.domains.extend(limits.rules.domain_of(comment).map(str::to_owned)),
        }
    }
    nics
}

/// The other hosts and the published ports in the same listing.
pub fn surroundings(listing: &Value) -> Vec<Item> {
    let mut found = Vec::new();
    for set in items(listing, "nftables").filter_map(|object| object.get("set")) {
        let Some(name) = SETS.into_iter().find(|name| *name == text(set, "/name")) else { continue };
        for element in items(set, "elem") {
            found.extend(text(element, "").parse::<IpAddr>().ok().map(|host| Item::element(name, host)));
            found.extend(element.as_u64().map(|port| Item::element(name, port)));
        }
    }
    found
}

fn items<'a>(object: &'a Value, key: &'static str) -> impl Iterator<Item = &'a Value> {
    object.get(key).and_then(Value::as_array).into_iter().flatten()
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}
