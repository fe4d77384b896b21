//! Understands guests that run with the init of a release. Their texts never change.

use super::refusal::RefusalCode;

/// The code of a refusal that has none.
pub(super) fn refusal_code(text: &str) -> RefusalCode {
    match text {
        "the request is not well-formed" | "the first frame must be the request" => {
            RefusalCode::UnknownRequest
        }
        _ => RefusalCode::Other,
    }
}

/// Whether a command was not started because its user or group does not exist.
pub fn names_no_user(message: &str) -> bool {
    [" is not in /etc/passwd of the image", " is not in /etc/group of the image"]
        .iter()
        .any(|words| message.contains(words))
}
