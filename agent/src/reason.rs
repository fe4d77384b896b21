//! Why a VM is in its phase.

use blixard_agent_api::report::ReasonKind;

/// A sentence for people, with its cause for programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    /// The sentence.
    pub text: String,
    /// Absent if no program acts on it.
    pub cause: Option<ReasonKind>,
}

impl Reason {
    /// A reason on which the cluster acts.
    pub fn new(cause: ReasonKind, text: impl Into<String>) -> Self {
        Self { text: text.into(), cause: Some(cause) }
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self { text, cause: None }
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}
