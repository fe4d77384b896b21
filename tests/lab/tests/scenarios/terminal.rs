//! Lines that a user types into a shell, and what they must print. Host 0 runs them in the current folder.

use blixard_lab::{Host, eventually};

pub trait Terminal {
    /// Runs a line that must succeed, and returns its output without the last line break.
    #[track_caller]
    fn enter(self, line: &str) -> String;

    /// The line succeeds, and its output or its messages have the text.
    #[track_caller]
    fn shows(self, line: &str, text: &str);

    /// Repeats a line until its output has the text.
    #[track_caller]
    fn soon_shows(self, line: &str, text: &str);

    /// The line fails, and its output or its messages have the text.
    #[track_caller]
    fn fails(self, line: &str, text: &str);
}

impl Terminal for Host {
    fn enter(self, line: &str) -> String {
        self.sh(line).good().trim_end_matches('\n').to_owned()
    }

    fn shows(self, line: &str, text: &str) {
        let it = self.sh(line);
        assert!(it.code == 0 && (it.out.contains(text) || it.err.contains(text)), "{line}: {it:?}");
    }

    fn soon_shows(self, line: &str, text: &str) {
        eventually(&format!("`{line}` shows {text:?}"), || self.sh(line), |it| it.out.contains(text));
    }

    fn fails(self, line: &str, text: &str) {
        let it = self.sh(line);
        assert!(it.code != 0 && (it.out.contains(text) || it.err.contains(text)), "{line}: {it:?}");
    }
}
