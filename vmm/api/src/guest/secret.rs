//! Secrets on their way into a guest.
//!
//! The node sends all secrets of a VM over one exec stream, one [`Frame::Secret`](super::frame::Frame) each,
//! after the start and again when one has changed. Init replies with the indexes of the variables whose value
//! the workload does not have, one byte each as standard output, and then with exit code 0.

use std::fmt;

/// Word of the kernel's command line of a VM whose workload waits for its secrets.
pub const SECRETS_WORD: &str = "blixard.secrets=awaited";
/// Folder of the guest with the secrets that are files.
pub const FOLDER: &str = "/run/secrets";
/// Maximum number of secrets of one VM.
pub const SECRETS_MAX: usize = 64;
/// Longest value in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// Longest name of a secret, and of its file or variable, in bytes.
pub const NAME_BYTES_MAX: usize = 128;

/// The value of a secret, and how the workload gets it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// Name of the file in [`FOLDER`], or of the variable.
    pub name: String,
    /// It is an environment variable.
    pub is_variable: bool,
    /// Number of the signal that the workload gets when the file has changed.
    pub signal: Option<u8>,
    /// No further secret follows on this stream.
    pub is_last: bool,
    /// The value.
    pub value: Vec<u8>,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Whether a secret or its file can have this name: letters, digits, and after the beginning `_`, `.`, `-`.
pub fn is_name(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    is_plain && name.len() <= NAME_BYTES_MAX && name.starts_with(|first: char| first.is_ascii_alphanumeric())
}

/// Whether an environment variable with a secret can have this name.
pub fn is_variable_name(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'=');
    is_plain && (1..=NAME_BYTES_MAX).contains(&name.len())
}

impl Secret {
    /// The payload of its frame: `is_variable u8, is_last u8, signal u8, length of the name u8, name, value`.
    pub(super) fn to_bytes(&self) -> Option<Vec<u8>> {
        let length = u8::try_from(self.name.len()).ok()?;
        let head = [u8::from(self.is_variable), u8::from(self.is_last), self.signal.unwrap_or(0), length];
        Some([head.as_slice(), self.name.as_bytes(), &self.value].concat())
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let [is_variable @ (0 | 1), is_last @ (0 | 1), signal, length, rest @ ..] = bytes else {
            return None;
        };
        let (name, value) = rest.split_at_checked(usize::from(*length))?;
        let (name, is_variable) = (str::from_utf8(name).ok()?, *is_variable == 1);
        let is_valid = if is_variable { is_variable_name(name) } else { is_name(name) };
        (is_valid && value.len() <= VALUE_BYTES_MAX).then(|| Self {
            name: name.to_owned(),
            is_variable,
            signal: Some(*signal).filter(|signal| *signal > 0),
            is_last: *is_last == 1,
            value: value.to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str) -> Secret {
        Secret { name: name.into(), is_variable: false, signal: Some(1), is_last: true, value: b"\0v".into() }
    }

    #[test]
    fn a_secret_survives_its_bytes_unless_its_file_would_be_outside_of_the_folder() {
        let again = |secret: &Secret| Secret::from_bytes(&secret.to_bytes().unwrap());
        assert_eq!(again(&file("db_password.txt")), Some(file("db_password.txt")));
        for name in ["", "..", "a/b", ".hidden"] {
            assert_eq!(again(&file(name)), None, "{name:?}");
        }
    }

    #[test]
    fn the_value_is_not_printed() {
        assert_eq!(format!("{:?}", file("a")), "Secret { name: \"a\", .. }");
    }
}
