//! Why init refuses a request.

/// The refusals that a client tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalCode {
    /// Any other.
    Other = 1,
    /// Init does not know the request. The VM gets the init of its host when it is restarted.
    UnknownRequest = 2,
}
