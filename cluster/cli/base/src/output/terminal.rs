//! The user's terminal: raw mode while a guest uses it, its size, and the keys that detach.

use std::io::{self, IsTerminal, Write};

use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};

use super::printable;
use crate::error::CliError;

/// Raw mode of standard input. Dropping this restores the terminal.
pub struct RawMode {
    before: Termios,
}

impl RawMode {
    /// Switches the terminal of standard input to raw mode: every key goes to the guest.
    pub fn enter() -> Result<Self, CliError> {
        if !io::stdin().is_terminal() {
            return Err(CliError::Usage {
                message: "standard input is not a terminal".into(),
                suggestion: "leave out -t (with -i standard input still reaches the command)".into(),
            });
        }
        let wrong = |e: nix::Error| CliError::local("cannot switch the terminal to raw mode", e.into());
        let before = tcgetattr(io::stdin()).map_err(wrong)?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(io::stdin(), SetArg::TCSADRAIN, &raw).map_err(wrong)?;
        Ok(Self { before })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // If this fails, the terminal is gone and nothing can be restored.
        let _ = tcsetattr(io::stdin(), SetArg::TCSADRAIN, &self.before);
    }
}

/// Asks a yes-or-no question. `instead` is the command for scripts, which does not ask.
pub fn confirm(question: &str, instead: &str) -> Result<bool, CliError> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(CliError::Usage {
            message: "this needs confirmation, and there is no terminal to ask on".into(),
            suggestion: instead.into(),
        });
    }
    let failed = |error| CliError::local("cannot ask on the terminal", error);
    write!(io::stderr().lock(), "{} [y/N] ", printable(question)).map_err(failed)?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(failed)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Columns and rows of the terminal; 80 × 24 if they are unknown.
pub fn size() -> (u16, u16) {
    terminal_size::terminal_size_of(io::stdin()).map_or((80, 24), |(width, height)| (width.0, height.0))
}

/// Looks for the keys that detach in what is typed.
#[derive(Debug)]
pub struct DetachKeys {
    keys: Vec<u8>,
    /// Their beginning is held back until the next key.
    pending: Vec<u8>,
}

const CTRL_P: u8 = 0x10;
const CTRL_Q: u8 = 0x11;

impl Default for DetachKeys {
    fn default() -> Self {
        Self::of(vec![CTRL_P, CTRL_Q])
    }
}

impl DetachKeys {
    /// Looks for these keys instead of ctrl-p ctrl-q.
    pub fn of(keys: Vec<u8>) -> Self {
        Self { keys, pending: vec![] }
    }

    /// Returns the bytes for the guest, and whether the user detached after them.
    pub fn feed(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
        let mut pass = Vec::with_capacity(typed.len() + 1);
        for byte in typed {
            self.pending.push(*byte);
            while !self.keys.starts_with(&self.pending) {
                pass.push(self.pending.remove(0));
            }
            if self.pending == self.keys {
                return (pass, true);
            }
        }
        (pass, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_detach_keys_are_recognised_across_reads_and_other_input_is_unchanged() {
        let mut keys = DetachKeys::default();
        assert_eq!(keys.feed(b"ls\r"), (b"ls\r".to_vec(), false));
        assert_eq!(keys.feed(&[CTRL_P]), (vec![], false));
        assert_eq!(keys.feed(b"x"), (vec![CTRL_P, b'x'], false));
        assert_eq!(keys.feed(&[CTRL_P, CTRL_P]), (vec![CTRL_P], false));
        assert_eq!(keys.feed(&[CTRL_Q, b'z']), (vec![], true));
    }

    #[test]
    fn without_a_terminal_the_error_names_the_option_to_omit() {
        if !io::stdin().is_terminal() {
            let error = RawMode::enter().err().unwrap();
            assert!(error.to_text().contains("leave out -t"));
        }
    }
}
