//! Turns Buildah's output into the log of a template, which has the user's steps instead of the instructions.

use std::collections::VecDeque;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};

use super::steps::Origin;

/// Most bytes of a log. A host keeps more, so the numbers of the lines never change.
pub const BYTES_MAX: usize = 1 << 20;
/// Longest line in bytes. A longer one is split.
const LINE_MAX: u64 = 4 << 10;
/// Lines of a failed step that its error repeats.
const TAIL_LINES: usize = 10;

/// What the output has shown so far.
pub struct Filter<'a> {
    origins: &'a [Origin],
    /// The number of instructions that have begun.
    begun: usize,
    /// The number of instructions that the builder has added before them.
    added: usize,
    /// The last lines of the present step.
    pub tail: VecDeque<String>,
    bytes: usize,
}

impl<'a> Filter<'a> {
    pub fn new(origins: &'a [Origin]) -> Self {
        Self { origins, begun: 0, added: 0, tail: VecDeque::new(), bytes: 0 }
    }

    /// The step that has begun last.
    pub fn origin(&self) -> Option<&'a Origin> {
        self.origins.get(self.begun.min(self.origins.len()).checked_sub(1)?)
    }

    /// Copies all of `output` to `log`. An unread log must not block the build.
    pub async fn copy(&mut self, output: DuplexStream, mut log: DuplexStream) {
        let (mut output, mut line, mut hides_rest) = (BufReader::new(output), Vec::<u8>::new(), false);
        while (&mut output).take(LINE_MAX).read_until(b'\n', &mut line).await.is_ok_and(|length| length > 0) {
            if !hides_rest {
                let text = String::from_utf8_lossy(&line);
                let shown = self.line(text.trim_end());
                hides_rest = shown.as_deref() != Some(text.trim_end());
                if let Some(shown) = shown.and_then(|shown| self.within_limit(shown)) {
                    log.write_all(format!("{shown}\n").as_bytes()).await.ok();
                }
            }
            hides_rest &= !line.ends_with(b"\n");
            line.clear();
        }
    }

    fn line(&mut self, line: &str) -> Option<String> {
        if line.starts_with(&format!("STEP {}/", self.begun + self.added + 1)) {
            if line.split_once(": ").is_some_and(|(_, rest)| rest.starts_with(blixard_build::CACHE_KEY)) {
                self.added += 1;
                return None;
            }
            let before = self.origin();
            self.begun += 1;
            let begins = self.origin().filter(|origin| Some(*origin) != before)?;
            self.tail.clear();
            return Some(begins.title.replace('\n', " "));
        }
        let is_id = line.len() == 64 && line.bytes().all(|byte| byte.is_ascii_hexdigit());
        match line.strip_prefix("--> ") {
            Some(note) if note.starts_with("Using cache ") => return Some("(cached)".into()),
            Some(id) if id.bytes().all(|byte| byte.is_ascii_hexdigit()) => return None,
            _ if line.starts_with("Error: building at STEP ") => return None,
            _ if self.begun >= self.origins.len() && (is_id || line == "COMMIT") => return None,
            _ => {}
        }
        if self.tail.len() == TAIL_LINES {
            self.tail.pop_front();
        }
        self.tail.push_back(format!("{line:.300}"));
        Some(line.to_owned())
    }

    fn within_limit(&mut self, line: String) -> Option<String> {
        let before = self.bytes;
        // The log has the time of each line too.
        self.bytes = before.saturating_add(line.len() + 40);
        match (before <= BYTES_MAX, self.bytes <= BYTES_MAX) {
            (_, true) => Some(line),
            (true, false) => Some("The log is too long, so the rest is left out".into()),
            (false, false) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn filtered(filter: &mut Filter<'_>, output: String) -> String {
        let ((mut write, read), (log, mut logged)) = (tokio::io::duplex(64), tokio::io::duplex(64));
        let mut text = String::new();
        let written = async move { write.write_all(output.as_bytes()).await.unwrap() };
        tokio::join!(written, filter.copy(read, log), logged.read_to_string(&mut text)).2.unwrap();
        text
    }

    #[tokio::test]
    async fn the_log_names_the_steps_of_the_template() {
        let origin = |step: &str| Origin { step: step.into(), title: format!("step {step}") };
        let origins = ["base", "1", "1", "finalize"].map(origin);
        let mut filter = Filter::new(&origins);
        let long = "x".repeat(10_000);
        let output =
            format!("STEP 1/4: FROM a\nSTEP 2/4: USER b\n--> 0a1b\nSTEP 3/4: RUN {long}\nSTEP 1/2\nno");
        assert_eq!(filtered(&mut filter, output).await, "step base\nstep 1\nSTEP 1/2\nno\n");
        assert_eq!(filter.origin(), Some(&origins[1]));
        assert_eq!(filter.tail, ["STEP 1/2", "no"]);
    }

    #[tokio::test]
    async fn endless_output_is_cut_off() {
        let text = filtered(&mut Filter::new(&[]), "y".repeat(2 * BYTES_MAX)).await;
        assert!(text.len() <= BYTES_MAX && text.ends_with("left out\n"));
    }
}
