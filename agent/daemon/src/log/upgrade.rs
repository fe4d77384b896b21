//! Keeps levels working that name a module by the path that it had in a release.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

const NODE: &str = "blixard_node::";
/// The modules of the node that logged in 0.1.0 and have moved, each with its path in 0.2.0.
const MOVED: &[(&str, &str)] = &[
    ("api", "http"),
    ("api", "member_client"),
    ("api", "service"),
    ("api::audit", "service::audit"),
    ("api::audit::notes", "service::audit::notes"),
    ("api::authority_key", "service::cluster::authority_key"),
    ("api::cluster", "service::cluster"),
    ("api::content", "service::images::content"),
    ("api::convert", "service::images::convert"),
    ("api::error", "service::error"),
    ("api::identity_change", "service::cluster::identity_change"),
    ("api::kernels", "service::kernels"),
    ("api::members", "member_client"),
    ("api::mutate", "service::mutate"),
    ("api::placement", "service::vms::placement"),
    ("api::port", "http::port"),
    ("api::probes", "service::probes"),
    ("api::pull", "service::images::pull"),
    ("api::secret_delivery", "service::secrets::delivery"),
    ("api::secret_keys", "service::secrets::keys"),
    ("api::serve", "http::serve"),
    ("api::streams", "http::raw_stream"),
    ("api::volumes", "service::kept_disks"),
    ("api::websocket", "http::websocket"),
    ("api::websocket::session", "http::websocket::session"),
];

/// The modules and crates of 0.2.0 that have moved with all that they contain, each with its present path.
const MOVED_WHOLE: &[(&str, &str)] = &[
    ("blixard_node::audit", "blixard_consensus::audit"),
    ("blixard_node::auth", "blixard_auth"),
    ("blixard_node::raft", "blixard_consensus"),
    ("blixard_node::raft::peer::content", "blixard_node::transfer::content"),
    ("blixard_node::raft::peer::pieces", "blixard_node::transfer::pieces"),
    ("blixard_service", "blixard_daemon"),
    ("blixard_node::service", "blixard_node::operations"),
    ("blixard_node::host::restore", "blixard_node::host::recovery"),
    ("blixard_agent::volume", "blixard_agent::disk"),
];

/// The levels that `given` has for the module `old` and within it, for the path `present`. There are none if
/// a part names only that path.
fn moved_whole(given: &Targets, old: &str, present: &str) -> Vec<(String, LevelFilter)> {
    if given.iter().any(|(part, _)| present.starts_with(part) && !old.starts_with(part)) {
        return Vec::new();
    }
    let around = given.iter().filter(|(part, _)| old.starts_with(part)).max_by_key(|(part, _)| part.len());
    let within = given.iter().filter_map(|(part, level)| Some((part.strip_prefix(old)?, level)));
    let all = around.map(|(_, level)| ("", level)).into_iter().chain(within);
    all.map(|(rest, level)| (format!("{present}{rest}"), level)).collect()
}

/// Gives the level of each released path to its present paths, unless those have a level of their own.
pub(super) fn with_present_paths(given: Targets) -> Targets {
    let level_of = |path: &str| {
        given.iter().find(|(part, _)| part.strip_prefix(NODE) == Some(path)).map(|(_, level)| level)
    };
    let unnamed = MOVED.iter().filter(|(_, present)| level_of(present).is_none());
    let added: Vec<_> =
        unnamed.filter_map(|(old, present)| Some((format!("{NODE}{present}"), level_of(old)?))).collect();
    let given = given.with_targets(added);
    let mut added: Vec<_> =
        MOVED_WHOLE.iter().flat_map(|(old, present)| moved_whole(&given, old, present)).collect();
    added.retain(|(path, _)| given.iter().all(|(part, _)| part != path));
    given.with_targets(added)
}
