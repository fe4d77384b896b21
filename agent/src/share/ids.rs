//! Which user of the host a user of a guest is. The same holds for groups.

/// The host's id for root of a guest. Files in shares have these ids, so it must never change. It lies above
/// the ranges of `useradd`, SSSD and systemd's containers.
const BASE: u32 = 2_100_000_000;
/// Number of ids that guests can use.
const COUNT: u32 = 10_000_000;

/// The content of `uid_map` (`user_namespaces(7)`). The id `own` is the same in guest and host, unless it is
/// that of root. All others get ids that are unused on the host.
pub fn map(own: u32) -> String {
    let ranges = match own {
        0 => vec![(0, BASE, COUNT)],
        1..COUNT => vec![(0, BASE, own), (own, own, 1), (own + 1, BASE + own + 1, COUNT - own - 1)],
        _ => vec![(0, BASE, COUNT), (own, own, 1)],
    };
    let ranges = ranges.into_iter().filter(|(_, _, count)| *count > 0);
    ranges.map(|(guest, host, count)| format!("{guest} {host} {count}\n")).collect::<Vec<_>>().concat()
}

/// A map that changes no id. `file` is `uid_map` or `gid_map`. In a container the agent has only some ids.
pub fn unchanged(file: &str) -> std::io::Result<String> {
    // Root gets a line of its own, because daemons are known by a map that differs from the agent's.
    let range = |line: &str| {
        let numbers: Vec<u32> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        match numbers.as_slice() {
            [0, _, count @ (2..)] => format!("0 0 1\n1 1 {}\n", count - 1),
            [first, _, count] => format!("{first} {first} {count}\n"),
            _ => String::new(),
        }
    };
    Ok(std::fs::read_to_string(format!("/proc/self/{file}"))?.lines().map(range).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_user_of_the_share_keeps_its_id_and_root_never_does() {
        assert_eq!(map(0), "0 2100000000 10000000\n");
        assert_eq!(map(1000), "0 2100000000 1000\n1000 1000 1\n1001 2100001001 9998999\n");
        assert_eq!(map(9_999_999), "0 2100000000 9999999\n9999999 9999999 1\n");
        assert_eq!(map(50_000_000), "0 2100000000 10000000\n50000000 50000000 1\n");
    }
}
