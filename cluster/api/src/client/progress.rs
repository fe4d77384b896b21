//! Waits for a response for as long as the node makes progress with the request.

use std::time::Duration;

use hyper::Response;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::transport::{self, Call};
use super::{Client, ClientError};
use crate::endpoint;
use crate::server::RequestProgress;

/// Time until the first question. Later pauses are longer, because a busy node may have hundreds of clients.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(8);

impl Client {
    /// Sends a call once.
    pub(super) async fn attempt(&self, call: &mut Call) -> Result<Response<Incoming>, ClientError> {
        let Some((id, time)) = call.progress.clone() else { return transport::send(&self.host, call).await };
        tokio::select! {
            biased;
            response = transport::send(&self.host, call) => response,
            error = Box::pin(self.until_stalled(&id, time)) => Err(error),
        }
    }

    /// Returns when a request has made no progress for `time`.
    async fn until_stalled(&self, id: &str, time: Duration) -> ClientError {
        let (mut deadline, mut pause, mut step) = (Instant::now() + time, PAUSE_MIN, None);
        while let Ok(reply) = timeout_at(deadline, self.progress_after(pause.min(time / 6), id)).await {
            pause = PAUSE_MAX.min(pause * 2);
            match reply {
                Ok(progress) => {
                    if let Some(now) = &progress.step {
                        let left = time.saturating_sub(Duration::from_millis(progress.idle_ms));
                        if !left.is_zero() {
                            deadline = deadline.max(Instant::now() + left);
                        }
                        if progress.step != step {
                            (self.on_step)(now);
                        }
                    }
                    step = progress.step;
                }
                Err(error) if error.retryable() => {}
                // Without a report of progress, only the time limit is left.
                Err(_) => sleep_until(deadline).await,
            }
        }
        let host = self.host.clone();
        match step {
            Some(step) => ClientError::Stalled { host, step, time },
            None => ClientError::NoAnswer { host, time },
        }
    }

    async fn progress_after(&self, pause: Duration, id: &str) -> Result<RequestProgress, ClientError> {
        sleep(pause).await;
        let mut call = Call::of(endpoint::GetProgress.at([id]).parts)?;
        transport::json(&self.host, transport::send(&self.host, &mut call).await?).await
    }
}
