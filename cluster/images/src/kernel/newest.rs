//! Chooses one of several installed kernels.

use std::collections::BTreeSet;

/// Words of versions that come before the release itself. GRUB sorts them so (`version_test_gt` in
/// `grub-mkconfig_lib`).
const EARLY: [&str; 6] = ["pre", "rc", "test", "git", "old", "trunk"];

/// A part of a version. The order of the variants is that in which versions are sorted: `6.1-rc1`, `6.1`,
/// `6.1-1`, `6.1.1`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    Early(&'a str),
    End,
    Text(&'a str),
    Number(u64),
}

/// Returns the index of the newest release in `kernels` that has `modules`.
pub fn newest(kernels: &[String], modules: &BTreeSet<String>) -> Option<usize> {
    let usable = kernels.iter().enumerate().filter(|(_, release)| modules.contains(*release));
    usable.max_by(|(_, a), (_, b)| parts(a).cmp(&parts(b))).map(|(index, _)| index)
}

/// Whether `release` comes before `other`.
pub fn is_older(release: &str, other: &str) -> bool {
    parts(release).first().is_some_and(|first| matches!(first, Part::Number(_)))
        && parts(release) < parts(other)
}

fn parts(mut version: &str) -> Vec<Part<'_>> {
    let mut parts = vec![];
    while let Some(first) = version.chars().next() {
        let is_number = first.is_ascii_digit();
        let end = version.find(|c: char| c.is_ascii_digit() != is_number).unwrap_or(version.len());
        let (part, rest) = version.split_at(end);
        let is_early = || part.get(1..).is_some_and(|word| EARLY.iter().any(|early| word.starts_with(early)));
        parts.push(match part.parse() {
            _ if !is_number && is_early() => Part::Early(part),
            _ if !is_number => Part::Text(part),
            number => Part::Number(number.unwrap_or(u64::MAX)),
        });
        version = rest;
    }
    parts.push(Part::End);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        let releases = ["5.4.0-1-generic", "5.10.0-9-amd64", "5.15.0-1-generic", "6.1.0", "custom"];
        assert_eq!(releases.map(|release| is_older(release, "5.15")), [true, true, false, false, false]);
    }

    #[test]
    fn versions_are_sorted_as_boot_loaders_do() {
        let sorted = [
            "5.10.0-28-amd64",
            "6.1.0-rc7-amd64",
            "6.1.0",
            "6.1.0-9-amd64",
            "6.1.0-10-amd64",
            "6.1.0-10-cloud-amd64",
            "6.1.9",
            "6.1.10",
            "6.12-trunk-amd64",
            "6.12-1-amd64",
        ];
        for pair in sorted.windows(2) {
            assert!(parts(pair[0]) < parts(pair[1]), "{pair:?}");
        }
    }

    #[test]
    fn the_newest_kernel_with_modules_is_chosen() {
        let kernels = ["6.1.0-9", "6.1.0-10", "6.1.0-11"].map(str::to_owned);
        let modules = |some: &[&str]| some.iter().map(|release| (*release).to_owned()).collect();
        assert_eq!(newest(&kernels, &modules(&["6.1.0-9", "6.1.0-10"])), Some(1));
        assert_eq!(newest(&kernels, &modules(&["6.1.0-11", "6.1.0-9"])), Some(2));
        assert_eq!(newest(&kernels, &modules(&["6.1.0-12"])), None);
    }
}
