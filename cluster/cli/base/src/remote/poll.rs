//! Repeats a request until the node has the expected state.

use std::time::{Duration, Instant};

use crate::error::{CliError, code};

/// First and longest pause between checks of a node that is restarting its parts.
const LOOK_MS: (u64, u64) = (20, 250);

/// Polls `look` until it returns a value. No single request can wait for this, because the node restarts its
/// parts meanwhile.
pub async fn until<T>(time: Duration, late: &str, look: impl AsyncFn() -> Option<T>) -> Result<T, CliError> {
    let begin = Instant::now();
    let mut pause = LOOK_MS.0;
    loop {
        if let Some(found) = look().await {
            return Ok(found);
        }
        if begin.elapsed() >= time {
            return Err(CliError::Vm {
                message: format!("after {} s {late}", time.as_secs()),
                suggestion: "look at the node's log; blixard cluster status shows the progress".into(),
                code: code::TIMEOUT,
            });
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
        pause = pause.saturating_mul(2).min(LOOK_MS.1);
    }
}
