//! Compares how Blixard and the real Docker Compose read compose files and env files.

mod compare;
mod generate;
mod messages;
mod project;

use compare::Docker;
use project::Project;

/// Compares the projects of a file, each of which begins with `=== TITLE`.
fn compare_cases(cases: &str) {
    let Some(docker) = Docker::find() else { return };
    let cases: Vec<_> = cases.split("=== ").skip(1).map(|case| case.split_once('\n').unwrap()).collect();
    assert!(!cases.is_empty());
    let mut differences = vec![];
    for (title, text) in cases {
        let found = docker.differences(&Project::new(text));
        differences.extend(found.iter().map(|line| format!("{title}: {line}")));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn values_and_env_files_mean_what_they_mean_in_docker() {
    compare_cases(include_str!("values.txt"));
}

#[test]
fn files_are_found_and_combined_as_in_docker() {
    compare_cases(include_str!("files.txt"));
}

#[test]
fn generated_projects_mean_what_they_mean_in_docker() {
    let Some(docker) = Docker::find() else { return };
    let seeds = std::env::var("COMPOSE_SEEDS").unwrap_or("0..25".into());
    let (first, end) = seeds.split_once("..").expect("COMPOSE_SEEDS=FIRST..END");
    for seed in first.parse().unwrap()..end.parse::<u64>().unwrap() {
        let text = generate::project(seed);
        let differences = docker.differences(&Project::new(&text)).join("\n");
        assert!(
            differences.is_empty(),
            "{text}\n{differences}\nrepeat it: COMPOSE_SEEDS={seed}..{}",
            seed + 1
        );
    }
}
