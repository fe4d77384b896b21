//! Calls about applications.

use std::time::Duration;

use super::{Client, ClientError};
use crate::rollout::RolloutView;
use crate::{ProjectStr, endpoint};

impl Client {
    /// Returns the newest rollout of an application as the leader knows it, without its first `from` steps.
    /// `wait` has a version that it must have passed, and the longest time for that, below a minute.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 408 after the wait.
    pub async fn rollout(
        &self,
        project: &ProjectStr,
        name: &str,
        from: usize,
        wait: Option<(u64, Duration)>,
    ) -> Result<RolloutView, ClientError> {
        let (after, time) = wait.unzip();
        let request =
            endpoint::GetRollout.at((project, name)).flag("linearizable", true).query("from", [from]);
        self.call(request.query("after", after).query("timeout_ms", time.map(|time| time.as_millis()))).await
    }
}
