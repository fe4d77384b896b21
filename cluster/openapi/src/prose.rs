//! Turns comments for rustdoc into descriptions.

use blixard_api::application::CONTENT_BYTES_MAX;
use blixard_api::event::ACTIONS;
use blixard_api::placement::{PRIORITY_MAX, REBOOT_MS_MAX};
use blixard_api::volume::VOLUME_MIB;
use blixard_vmm_api::health::OUTPUT_MAX;

/// What a link is replaced with: the value of a constant, or the name of another item.
fn linked(path: &str) -> String {
    match path.rsplit("::").next().unwrap_or(path) {
        "ACTIONS" => format!("this list: {ACTIONS:?}"),
        "CONTENT_BYTES_MAX" => CONTENT_BYTES_MAX.to_string(),
        "OUTPUT_MAX" => OUTPUT_MAX.to_string(),
        "PRIORITY_MAX" => PRIORITY_MAX.to_string(),
        "REBOOT_MS_MAX" => REBOOT_MS_MAX.to_string(),
        "VOLUME_MIB" => VOLUME_MIB.to_string(),
        _ if path.starts_with(char::is_uppercase) => format!("`{}`", path.replace("::", ".")),
        name => format!("`{name}`"),
    }
}

/// The comment without links, and with each paragraph on one line.
pub fn description(comment: &str) -> String {
    let (mut text, mut rest) = (String::new(), comment);
    while let Some((before, (path, after))) =
        rest.split_once("[`").and_then(|(before, link)| Some((before, link.split_once("`]")?)))
    {
        text.extend([before, &linked(path)]);
        rest =
            after.strip_prefix('(').and_then(|target| target.split_once(')')).map_or(after, |(_, rest)| rest);
    }
    text.push_str(rest);
    let paragraph =
        |text: &str| if text.starts_with(['|', '*']) { text.into() } else { text.replace('\n', " ") };
    text.split("\n\n").map(paragraph).collect::<Vec<String>>().join("\n\n")
}
