//! The limits for the labels of everything that has them, and for what selects labels.

/// Label with the name of the application that a VM or a volume belongs to.
pub const APP_LABEL: &str = "blixard.app";
/// The same for a job. Its VMs have the label too, so it differs from that of the VMs that `apply` looks
/// after.
pub const JOB_APP_LABEL: &str = "blixard.job-app";
/// Label of the VMs in which images and templates are built.
pub const BUILDER_LABEL: &str = "blixard.builder";
/// Most labels.
const COUNT_MAX: usize = 1024;
/// Most bytes of all keys and values together.
const BYTES_MAX: usize = 64 << 10;

/// What is wrong with these labels: the codes and messages for the details of an error.
pub fn problems(
    labels: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
) -> Vec<(&'static str, String)> {
    let pairs: Vec<_> = labels.into_iter().collect();
    let labels: Vec<(&str, &str)> = pairs.iter().map(|(key, value)| (key.as_ref(), value.as_ref())).collect();
    let mut found = Vec::new();
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if labels.len() > COUNT_MAX {
        found.push(("out_of_range", format!("{} labels, at most {COUNT_MAX} are allowed", labels.len())));
    } else if bytes > BYTES_MAX {
        found.push(("out_of_range", format!("{bytes} bytes of labels, at most {BYTES_MAX} are allowed")));
    }
    // Rules for reverse proxies often have several lines.
    let is_wrong = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    if labels
        .iter()
        .any(|(key, value)| key.is_empty() || key.contains(char::is_control) || value.contains(is_wrong))
    {
        let form =
            "keys must not be empty; the only allowed control characters are line breaks and tabs in values";
        found.push(("bad_format", form.into()));
    }
    found
}
