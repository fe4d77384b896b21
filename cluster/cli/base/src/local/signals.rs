//! Signals that ask this process to end.

use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

/// Signals within this time count as one: `timeout` and terminals signal both the process and its group.
pub const ONE_SIGNAL: Duration = Duration::from_millis(300);

/// Returns at Ctrl-C or SIGTERM.
pub async fn interrupted() {
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Waits for a signal that asks this process to end, and returns the exit code for it. Without this, the
/// signal would end the process at once and leave the terminal in raw mode, in which users do not see what
/// they type.
pub async fn told_to_end<const N: usize>(kinds: [SignalKind; N]) -> u8 {
    let waits = kinds.map(|kind| {
        Box::pin(async move {
            match signal(kind) {
                Ok(mut signals) => signals.recv().await,
                Err(_) => std::future::pending().await,
            };
            u8::try_from(kind.as_raw_value()).unwrap_or(0).saturating_add(128)
        })
    });
    futures::future::select_all(waits).await.0
}

/// The signals that usually end a program.
pub fn ending() -> [SignalKind; 4] {
    [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit()]
}
