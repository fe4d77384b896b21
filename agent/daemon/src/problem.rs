//! What is wrong with settings, and how it is shown.

use std::fmt;

/// Values of settings whose keys contain one of these words are not shown.
const SECRET_WORDS: [&str; 7] = ["join", "proxy", "header", "password", "secret", "url", "endpoint"];
/// Most characters of a value that are shown.
const SHOWN_MAX: usize = 100;

/// One wrong setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Its key, such as `limits.connections`, or the file if that cannot be read.
    pub field: String,
    /// Its value, unless it may be a secret.
    pub value: Option<String>,
    /// The file, the variable or the option that has this value.
    pub origin: Option<String>,
    /// Why it is refused.
    pub reason: String,
    /// Which values are allowed.
    pub allowed: String,
}

impl Problem {
    pub(crate) fn new(field: &str, value: Option<&str>, reason: &str, allowed: &str) -> Self {
        let is_secret = SECRET_WORDS.iter().any(|word| field.contains(word));
        let value = value.filter(|_| !is_secret).map(|value| value.chars().take(SHOWN_MAX).collect());
        // The message of serde quotes the value after its type.
        let reason = if is_secret && reason.starts_with("invalid ") { "is not valid" } else { reason };
        Self { field: field.into(), value, origin: None, reason: reason.into(), allowed: allowed.into() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.field.escape_debug())?;
        if let Some(value) = &self.value {
            write!(f, " = {value:?}")?;
        }
        if let Some(origin) = &self.origin {
            write!(f, " (in {origin})")?;
        }
        write!(f, ": {}; allowed: {}", self.reason, self.allowed)
    }
}

/// All wrong settings of a program, shown with one line for each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problems(pub Vec<Problem>);

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Problem::to_string).collect::<Vec<_>>().join("\n"))
    }
}

impl std::error::Error for Problems {}

impl Problems {
    /// Writes the problems to standard error. There is no log yet, because its settings may be wrong too.
    pub fn print(&self, program: &crate::Program) {
        use std::io::Write;
        let list: String = self.0.iter().map(|problem| format!("  {problem}\n")).collect();
        // If this fails, there is nowhere left to report it.
        write!(std::io::stderr(), "{}: the settings are wrong:\n{list}", program.name).ok();
    }
}
