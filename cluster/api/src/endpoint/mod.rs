//! All endpoints of the API. The router of a node, its check of rights, the client and the OpenAPI document
//! follow from these declarations. `cluster/README.md` has the steps for adding one.
//!
//! Each endpoint is a type, so that the compiler compares its bodies with those of the node and the client.

/// Makes the type `(A, (B, ()))` of `A, B`. Another crate visits such a list by implementing a trait for `()`
/// and for pairs, and can so require something of each endpoint.
macro_rules! list {
    () => { () };
    ($first:ty $(, $rest:ty)* $(,)?) => { ($first, list!($($rest),*)) };
}

/// Declares the endpoints of the `GROUP` of a file. The comment is the summary in the OpenAPI document.
macro_rules! endpoints {
    ($(
        #[doc = $summary:literal]
        $name:ident: $method:ident $path:literal, $action:ident,
            $request:ty => $response:ty, $properties:expr;
    )*) => {
        $(
            #[doc = concat!($summary, ": `", stringify!($method), " ", $path, "`")]
            #[derive(Debug, Clone, Copy)]
            pub struct $name;

            impl $name {
                /// Begins a request, with these values for the parameters of the path.
                pub fn at(
                    self,
                    values: <Self as super::Endpoint>::Values<'_>,
                ) -> super::Request<$request, $response> {
                    let texts = super::PathValues::texts(&values);
                    super::Request::new(<Self as super::Endpoint>::DECLARATION, &texts)
                }
            }

            impl super::Endpoint for $name {
                type Values<'a> = <super::values::Parameters<
                    { super::declaration::parameters($path) },
                    { super::values::is_in_project($path) },
                > as super::values::Takes>::Values<'a>;
                type Request = $request;
                type Response = $response;
                const DECLARATION: &'static super::Declaration = &super::Declaration {
                    name: stringify!($name),
                    group: GROUP,
                    summary: $summary.trim_ascii(),
                    method: hyper::Method::$method,
                    path: $path,
                    action: crate::action::Action::$action,
                    properties: &$properties,
                };
            }
        )*
        pub(super) type List = list!($(super::One<$name>),*);
    };
}

pub mod body;
mod declaration;
mod request;
mod values;

mod addresses;
mod backup_restores;
mod backups;
mod cluster;
mod history;
mod images;
mod jobs;
mod kept_disks;
mod kernels;
mod lost_nodes;
mod moves;
mod networks;
mod nodes;
mod notifiers;
mod policies;
mod probes;
mod projects;
mod schedules;
mod secrets;
mod server;
mod services;
mod shares;
mod state_backups;
mod storages;
mod streams;
mod tokens;
mod vms;
mod volumes;

/// What declarations are written with.
mod prelude {
    pub use super::Form::*;
    pub use super::Group;
    pub use super::Property::{self, *};
    pub use super::body::*;
}

pub use self::addresses::*;
pub use self::backup_restores::*;
pub use self::backups::*;
pub use self::cluster::*;
pub(crate) use self::declaration::escape;
pub use self::declaration::{Declaration, Form, Group, Property};
pub use self::history::*;
pub use self::images::*;
pub use self::jobs::*;
pub use self::kept_disks::*;
pub use self::kernels::*;
pub use self::lost_nodes::*;
pub use self::moves::*;
pub use self::networks::*;
pub use self::nodes::*;
pub use self::notifiers::*;
pub use self::policies::*;
pub use self::probes::*;
pub use self::projects::*;
pub use self::request::Request;
pub(crate) use self::request::{Content, Parts};
pub use self::schedules::*;
pub use self::secrets::*;
pub use self::server::*;
pub use self::services::*;
pub use self::shares::*;
pub use self::state_backups::*;
pub use self::storages::*;
pub use self::streams::*;
pub use self::tokens::*;
pub use self::values::PathValues;
pub use self::vms::*;
pub use self::volumes::*;

/// The list of all endpoints that need a right, in the order of the OpenAPI document's tags.
pub type Guarded = list!(
    vms::List,
    list!(streams::List, moves::List),
    networks::List,
    services::List,
    addresses::List,
    jobs::List,
    list!(volumes::List, storages::List),
    kept_disks::List,
    list!(backups::List, backup_restores::List, schedules::List, state_backups::List),
    shares::List,
    images::List,
    kernels::List,
    secrets::List,
    projects::List,
    list!(nodes::List, lost_nodes::List, notifiers::List),
    cluster::List,
    tokens::List,
    policies::List,
    history::List,
    server::List,
);

/// The list of all endpoints.
pub type All = (Guarded, probes::List);

/// An endpoint in a list. All other elements of a list are lists.
pub struct One<E>(pub E);

/// A method of a path.
pub trait Endpoint: Copy + Send + Sync + 'static {
    /// The values for the parameters of the path.
    type Values<'a>: PathValues;
    /// The [`body`] of the request.
    type Request;
    /// The [`body`] of a successful response.
    type Response;
    /// Everything else.
    const DECLARATION: &'static Declaration;

    /// The path with these values for its parameters.
    fn path(self, values: Self::Values<'_>) -> String {
        Self::DECLARATION.path_with(&values.texts())
    }
}
