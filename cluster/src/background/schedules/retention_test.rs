//! Tests of retention, also against the real restic.

use std::process::Command;

use blixard_api::{VmId, moment};
use serde_json::Value;

use super::*;

const HOUR_MS: u64 = 3_600_000;
/// Monday, 2024-12-30T00:00:00Z, the first day of week 1 of 2025.
const MONDAY_MS: u64 = 1_735_516_800_000;
const LATER_MS: u64 = u64::MAX;

/// Sound runs at these hours from [`MONDAY_MS`] on. Their ids are their positions.
fn runs(hours: &[i64]) -> Vec<RunData> {
    let run = |(position, hour): (u128, &i64)| RunData {
        id: VmId::from_u128(position),
        at_ms: MONDAY_MS.saturating_add_signed(hour * 3_600_000),
        is_sound: true,
        usable: Vec::new(),
        is_in_use: false,
    };
    (0..).zip(hours).map(run).collect()
}

/// The positions of the runs that stay.
fn staying(runs: &[RunData], keep: &str, zone: &str, now_ms: u64) -> Vec<u128> {
    let zone = crate::time_zone::find(zone).unwrap();
    let gone = expired(runs, &serde_json::from_str(keep).unwrap(), &zone, now_ms);
    runs.iter().filter(|run| !gone.contains(run)).map(|run| run.id.to_u128()).collect()
}

#[test]
fn each_rule_keeps_the_newest_run_of_its_periods() {
    let all = runs(&[-800, -30, -1, 0, 22, 23, 47, 48, 49]);
    for (keep, zone, expected) in [
        ("{}", "UTC", vec![0, 1, 2, 3, 4, 5, 6, 7, 8]),
        (r#"{"last":2}"#, "UTC", vec![7, 8]),
        (r#"{"daily":3}"#, "UTC", vec![5, 6, 8]),
        (r#"{"daily":3}"#, "Europe/Berlin", vec![4, 5, 8]),
        (r#"{"weekly":2}"#, "UTC", vec![2, 8]),
        (r#"{"hourly":2,"monthly":2}"#, "UTC", vec![6, 7, 8]),
        (r#"{"yearly":5}"#, "UTC", vec![0, 6, 8]),
        (r#"{"within_ms":7200000}"#, "UTC", vec![7, 8]),
    ] {
        assert_eq!(staying(&all, keep, zone, LATER_MS), expected, "{keep} {zone}");
    }
}

#[test]
fn runs_that_are_not_sound_displace_no_others_and_do_not_pile_up() {
    let mut all = runs(&[0, 1, 2, 3, 4, 5, 6, 7]);
    for (position, disks) in [(1, vec![9]), (4, vec![1]), (5, vec![2]), (6, vec![1]), (7, vec![])] {
        let usable = disks.into_iter().map(VmId::from_u128).collect();
        all[position] = RunData { is_sound: false, usable, ..all[position].clone() };
    }
    assert_eq!(staying(&all, r#"{"last":2}"#, "UTC", LATER_MS), [2, 3, 5, 6, 7]);
    assert_eq!(staying(&all, r#"{"within_ms":1}"#, "UTC", LATER_MS), [3, 5, 6, 7]);
}

#[test]
fn the_newest_run_stays_when_the_clock_jumps() {
    let now_ms = MONDAY_MS + 3 * HOUR_MS;
    let within = r#"{"within_ms":7200000}"#;
    let ahead = runs(&[0, 1, 90_000, 2]);
    assert_eq!(staying(&ahead, r#"{"last":1}"#, "UTC", now_ms), [3]);
    assert_eq!(staying(&ahead, within, "UTC", now_ms), [1, 2, 3]);
    assert_eq!(staying(&runs(&[0, 2, -90_000]), within, "UTC", now_ms), [1, 2]);
}

/// `RESTIC` names the program. Versions before 0.16 do not keep the oldest snapshot.
#[test]
#[ignore = "needs restic 0.16 or later, and takes minutes"]
fn random_times_and_rules_give_the_result_of_restic() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("file"), "a").unwrap();
    let restic = |zone: &str, words: &str| {
        let mut command = Command::new(std::env::var("RESTIC").unwrap_or_else(|_| "restic".into()));
        command.current_dir(folder.path()).env("RESTIC_PASSWORD", "p").env("TZ", zone);
        let output =
            command.args(["-q", "--no-cache", "-r", "repo"]).args(words.split('|')).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    let mut seed = 53_u64;
    let mut below = |limit: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % limit
    };
    let (zone, mut all, mut at_ms) = ("Europe/Berlin", runs(&[0; 40]), MONDAY_MS - 400 * 24 * HOUR_MS);
    restic(zone, "init");
    for run in &mut all {
        let most_minutes = [40, 40, 2_000, 2_000, 12_000, 140_000][usize::try_from(below(6)).unwrap()];
        at_ms += (1 + below(most_minutes)) * 60_000;
        run.at_ms = at_ms;
        let time = Timestamp::from_millisecond(at_ms.try_into().unwrap()).unwrap();
        let local = crate::time_zone::find(zone).unwrap().to_datetime(time).to_string().replace('T', " ");
        restic(zone, &format!("backup|file|--time|{local}|--tag|{}", run.id.to_u128()));
    }
    let mut results = BTreeSet::new();
    for _ in 0..30 {
        let (mut keep, mut words) = (serde_json::json!({}), "forget|--dry-run|--json".to_owned());
        for rule in ["last", "hourly", "daily", "weekly", "monthly", "yearly", "within"] {
            let count = 1 + below(12);
            if below(3) > 0 && (rule != "within" || words.contains("keep")) {
                continue;
            }
            let is_within = rule == "within";
            keep[if is_within { "within_ms" } else { rule }] =
                (count * if is_within { 300 * HOUR_MS } else { 1 }).into();
            words += &format!(
                "|--keep-{rule}|{}",
                if is_within { format!("{}h", count * 300) } else { count.to_string() }
            );
        }
        let groups: Value = serde_json::from_slice(&restic(zone, &words)).unwrap();
        let kept = groups[0]["keep"].as_array().unwrap().iter().rev();
        let kept: Vec<u128> = kept.map(|it| it["tags"][0].as_str().unwrap().parse().unwrap()).collect();
        assert_eq!(
            staying(&all, &keep.to_string(), zone, LATER_MS),
            kept,
            "{words}, until {}",
            moment::show(at_ms)
        );
        results.insert(kept);
    }
    assert!(results.len() > 15, "the rules hardly differ");
}
