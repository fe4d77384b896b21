//! Restart policies.

use blixard_api::placement::{Restart, RestartWhen};

/// Reads a restart policy as Docker writes it, such as `on-failure:3`.
///
/// # Errors
/// There is no such policy, or it has no number of restarts.
pub fn parse_restart(text: &str) -> Result<Restart, String> {
    let (word, limit) = text.split_once(':').map_or((text, None), |(word, limit)| (word, Some(limit)));
    let of = |when| Restart { when, ..Restart::default() };
    let policy = match word.to_ascii_lowercase().as_str() {
        "no" | "never" => of(RestartWhen::Never),
        "after-boot" => Restart::after_boot(),
        "on-failure" => of(RestartWhen::OnFailure),
        "always" | "unless-stopped" => of(RestartWhen::Always),
        _ => {
            return Err(
                "no, after-boot, on-failure, on-failure:N, always and unless-stopped are allowed".into()
            );
        }
    };
    let Some(limit) = limit else { return Ok(policy) };
    if !word.eq_ignore_ascii_case("on-failure") {
        return Err(format!("only on-failure has a number of restarts; {word} has no limit"));
    }
    let limit: u32 = limit.parse().map_err(|_| "a number of restarts is needed, such as on-failure:3")?;
    // As in Docker, 0 is no limit.
    Ok(Restart { limit: (limit > 0).then_some(limit), ..policy })
}
