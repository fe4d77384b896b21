//! The result of a command.

use std::process::{Command, Output};

/// Exit code and output of a command.
#[derive(Debug)]
pub struct Answer {
    /// Exit code; 255 if a signal ended it.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Answer {
    /// Runs a command to its end.
    pub fn of(command: &mut Command) -> Self {
        command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}")).into()
    }

    /// Standard output of a command that must succeed.
    #[track_caller]
    pub fn good(self) -> String {
        assert!(self.code == 0, "exit code {}\n{}{}", self.code, self.out, self.err);
        self.out
    }

    /// Standard output as JSON, of a command that must succeed.
    #[track_caller]
    pub fn json(self) -> serde_json::Value {
        let out = self.good();
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"))
    }

    /// Checks that the command has failed with this exit code, and that its message has these words.
    #[track_caller]
    pub fn refused(self, code: i32, words: &[&str]) {
        let has_words = words.iter().all(|word| self.err.contains(word));
        assert!(self.code == code && has_words, "expected exit code {code} and {words:?}: {self:?}");
    }
}

impl From<Output> for Answer {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(255),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}
