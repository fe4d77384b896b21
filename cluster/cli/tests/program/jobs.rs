//! Jobs as a user follows them.

use super::{answer, refusal, with};

fn job(phase: &str) -> String {
    job_with(phase, "")
}

fn job_with(phase: &str, more: &str) -> String {
    let run = format!(
        r#"{{"number":1,"planned_ms":1,"added_ms":1,"phase":"{phase}","attempts":1,"vm":"backup-1"{more}}}"#
    );
    let job = r#"{"id":"01ARZ3NDEKTSV4RRFFQ69G5FAV","name":"backup","project":"default","spec":{"image":"i"},
        "settings":{},"created_at_ms":1,"succeeded":0,"failed":0,"skipped":0,"runs":[RUN]}"#;
    answer("200 OK", &job.replace("RUN", &run))
}

#[test]
fn the_output_of_a_run_continues_after_a_broken_connection() {
    let answers = vec![
        job("running"),
        job("running"),
        // The connection ends after half of this.
        answer("200 OK", "one\ntwo\n").replace("two\n", ""),
        job("running"),
        answer("200 OK", "one\ntwo\n"),
        refusal("404 Not Found", "not_found"),
        job("succeeded"),
    ];
    let ((code, out, err), asked) = with(answers, &["job", "run", "-f", "backup"]);
    assert_eq!((code, out.as_str()), (0, "one\ntwo\n"), "{err}");
    assert!(asked[0].starts_with("POST /v1/projects/default/jobs/backup:run"), "{asked:?}");
}

#[test]
fn output_of_an_older_run_is_not_mistaken_for_that_of_the_newest() {
    let answers = vec![job("failed"), refusal("404 Not Found", "not_found")];
    let ((code, out, _), asked) = with(answers, &["job", "logs", "backup"]);
    assert_eq!((code, out.as_str()), (3, ""));
    assert_eq!(asked[1], "GET /v1/projects/default/jobs/backup:logs?run=1");
}

#[test]
fn following_a_run_that_has_failed_already_returns_its_failure() {
    let answers = vec![job("failed"), job("failed"), refusal("404 Not Found", "not_found")];
    let ((code, _, err), _) = with(answers, &["job", "logs", "-f", "backup"]);
    assert!(code == 125 && err.contains("run 1 of the job \"backup\" failed"), "{err}");
}

#[test]
fn a_run_says_why_it_has_failed_unless_its_exit_code_is_the_reason() {
    let run = |reason: &str| {
        let failed = job_with("failed", &format!(r#","exit_code":143,"reason":"{reason}""#));
        let answers = vec![job("waiting"), failed, refusal("404 Not Found", "not_found")];
        with(answers, &["run", "--deadline", "5s", "img"]).0
    };
    let (code, _, err) = run("it took longer than its deadline of 5 s");
    assert!(code == 143 && err.contains("its deadline of 5 s"), "{code} {err}");
    assert_eq!(run("exit code 143"), (143, String::new(), String::new()));
}
