//! The value of `--gpus`, in the forms that Docker accepts.

use blixard_api::placement::ALL_DEVICES;

const FORM: &str = "a number or `all` is needed, such as --gpus 1";
const BY_ID: &str = "the host chooses among its free GPUs. Ask for a number, such as --gpus 1, or offer that \
    card as a kind of its own and use --accelerator KIND=1";

/// Reads `2`, `all`, or a list such as `count=2,capabilities=compute`. The guest gets whole cards, so it has
/// all their capabilities.
///
/// # Errors
/// The value is malformed, or names particular cards.
pub fn parse(text: &str) -> Result<u32, &'static str> {
    let mut count = None;
    for field in fields(text) {
        match field.split_once('=').unwrap_or(("count", field)) {
            ("count", _) if count.is_some() => return Err(FORM),
            ("count", "all" | "-1") | ("device", "all") => count = Some(ALL_DEVICES),
            ("count", number) => count = Some(number.parse().map_err(|_| FORM)?),
            ("device", _) => return Err(BY_ID),
            ("driver" | "capabilities" | "options", _) => {}
            _ => return Err(FORM),
        }
    }
    Ok(count.unwrap_or(1))
}

/// Splits at commas outside of double quotes.
fn fields(text: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let is_separator = move |letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    };
    text.split(is_separator).map(|field| field.trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_docker_give_a_count_and_particular_cards_are_refused() {
        for (text, wanted) in [
            ("2", Ok(2)),
            ("0", Ok(0)),
            ("all", Ok(ALL_DEVICES)),
            ("count=3,driver=nvidia", Ok(3)),
            ("all,\"capabilities=compute,utility\"", Ok(ALL_DEVICES)),
            ("capabilities=compute", Ok(1)),
            ("\"device=0,2\"", Err(BY_ID)),
            ("device=GPU-3a23c669", Err(BY_ID)),
            ("", Err(FORM)),
            ("many", Err(FORM)),
            ("1,2", Err(FORM)),
            ("size=1", Err(FORM)),
        ] {
            assert_eq!(parse(text), wanted, "{text}");
        }
    }
}
