//! The error of a wrong setting, which all parts of a configuration share.

/// Why a configuration is refused: the field, and what is wrong with it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ConfigError {
    /// The field, as a path such as `disks[1].id`.
    pub field: String,
    /// What is wrong and what is allowed.
    pub problem: String,
}

pub(crate) fn check(ok: bool, field: &str, problem: impl FnOnce() -> String) -> Result<(), ConfigError> {
    if ok { Ok(()) } else { Err(ConfigError { field: field.into(), problem: problem() }) }
}
