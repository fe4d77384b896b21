//! Keeps levels working that name a module by the path that it had in a release.

use tracing_subscriber::filter::Targets;

const NODE: &str = "blixard_node::";
/// The modules of the node that logged in 0.1.0 and have moved, each with a present path.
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

/// Gives the level of each released path to its present paths, unless those have a level of their own.
pub(super) fn with_present_paths(given: Targets) -> Targets {
    let level_of = |path: &str| {
        given.iter().find(|(part, _)| part.strip_prefix(NODE) == Some(path)).map(|(_, level)| level)
    };
    let unnamed = MOVED.iter().filter(|(_, present)| level_of(present).is_none());
    let added: Vec<_> =
        unnamed.filter_map(|(old, present)| Some((format!("{NODE}{present}"), level_of(old)?))).collect();
    given.with_targets(added)
}
