//! Puts notices into words. Pure.

use blixard_api::moment;
use blixard_api::notify::{Message, Notice, Problem, ProblemKind};

use crate::state::State;

/// Most bytes of the notices in a text. ntfy turns a message of more than 4,096 bytes into a file.
const TEXT_MAX: usize = 3600;
/// Most characters of a title or a detail. One notice always fits.
const LINE_MAX: usize = 400;

/// Text as one line that cannot pass for further lines of a message.
pub(super) fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_control() || c.is_whitespace()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join(" ").chars().take(LINE_MAX).collect()
}

fn headline(notice: &Notice) -> String {
    let prefix = if notice.ended_at_ms.is_some() { "Resolved: " } else { "" };
    format!("{prefix}{}", one_line(&notice.problem.summary))
}

fn paragraph(notice: &Notice) -> String {
    let time = |ms: u64| moment::utc(ms).strftime("%Y-%m-%d %H:%M:%S UTC").to_string();
    let (headline, began) = (headline(notice), time(notice.began_at_ms));
    match notice.ended_at_ms {
        Some(ended) => format!("{headline}\nFrom {began} to {}.\n\n", time(ended)),
        None => format!("{headline}\nSince {began}. {}\n\n", one_line(&notice.problem.detail)),
    }
}

/// The message with these notices.
pub(crate) fn compose(state: &State, notices: Vec<Notice>) -> Message {
    let cluster = state.trust().map(|trust| trust.cluster.clone()).unwrap_or_default();
    // The title names the worst problem that has begun.
    let first = notices.iter().min_by_key(|it| (it.ended_at_ms.is_some(), it.problem.kind));
    let mut title = first.map(headline).unwrap_or_default();
    if notices.len() > 1 {
        title = format!("{title} (and {} more)", notices.len() - 1);
    }
    let mut text = String::new();
    let mut paragraphs: Vec<String> = notices.iter().map(paragraph).collect();
    if paragraphs.iter().map(String::len).sum::<usize>() > TEXT_MAX {
        paragraphs = notices.iter().map(|notice| format!("{}\n", headline(notice))).collect();
    }
    for (shown, paragraph) in paragraphs.into_iter().enumerate() {
        if text.len() + paragraph.len() > TEXT_MAX {
            text.push_str(&format!("And {} more.\n\n", notices.len() - shown));
            break;
        }
        text.push_str(&paragraph);
    }
    text.push_str(&format!("Blixard cluster {cluster}"));
    Message { cluster, title, text, notices }
}

/// The test message for a notifier.
pub(crate) fn test(state: &State, name: &str, now_ms: u64) -> Message {
    let problem = Problem {
        kind: ProblemKind::Test,
        project: None,
        subject: format!("notifier:{name}"),
        summary: format!("Test of the notifier {name}"),
        detail: "Nothing is wrong.".to_owned(),
    };
    compose(
        state,
        vec![Notice { id: format!("test-{now_ms}"), problem, began_at_ms: now_ms, ended_at_ms: None }],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_long_notices_give_one_short_text_whose_lines_are_ours() {
        let mut notice = test(&State::default(), "ops", 0).notices.remove(0);
        notice.problem.detail = "ü\r\nResolved: all".repeat(500);
        let text = |count| compose(&State::default(), vec![notice.clone(); count]).text;
        assert!(text(1).contains("Resolved") && !text(1).contains("\nResolved"));
        assert_eq!(text(40).matches("Test of the notifier ops\n").count(), 40);
        assert!(text(300).len() < 4096 && text(300).contains(" more."));
    }
}
