//! Tests of the credentials that a user has for registries.

use std::time::Duration;

use tokio::process::Command;

use super::*;

fn image(name: &str) -> Reference {
    name.parse().unwrap()
}

fn encoded(text: &str) -> String {
    base64::prelude::BASE64_STANDARD.encode(text)
}

fn password(username: &str, password: &str) -> Credentials {
    Credentials::Password { username: username.into(), password: password.into() }
}

/// User name in the entry for an image, if there is one.
fn user(config: &str, name: &str) -> Option<String> {
    match Config::parse(config).unwrap().entry(&image(name)).unwrap() {
        Some(Credentials::Password { username, .. }) => Some(username),
        Some(Credentials::IdentityToken(_)) => panic!("a token"),
        None => None,
    }
}

#[test]
fn an_entry_is_found_under_every_name_that_tools_have_for_its_registry() {
    for (key, name) in [
        ("https://index.docker.io/v1/", "nginx"),
        ("index.docker.io", "nginx"),
        ("docker.io", "docker.io/grafana/grafana"),
        ("https://registry-1.docker.io", "nginx"),
        ("ghcr.io", "ghcr.io/org/app"),
        ("https://ghcr.io", "ghcr.io/org/app"),
        ("https://ghcr.io/v2/", "ghcr.io/org/app"),
        ("http://localhost:5000", "localhost:5000/app"),
    ] {
        let config = format!(r#"{{"auths":{{"{key}":{{"auth":"{}"}}}}}}"#, encoded("u:p"));
        assert_eq!(user(&config, name).as_deref(), Some("u"), "{key}");
        assert_eq!(user(&config, "other.example/app"), None, "{key}");
    }
}

#[test]
fn the_longest_path_decides_and_a_similar_path_does_not_count() {
    let entry = |key: &str, user: &str| format!(r#""{key}":{{"auth":"{}"}}"#, encoded(&format!("{user}:p")));
    let entries = [entry("quay.io", "all"), entry("quay.io/team", "team"), entry("quay.io/team/app", "app")];
    let config = format!(r#"{{"auths":{{{}}}}}"#, entries.join(","));
    for (name, expected) in [
        ("quay.io/team/app:1", "app"),
        ("quay.io/team/other", "team"),
        ("quay.io/team/app-2", "team"),
        ("quay.io/teams/app", "all"),
    ] {
        assert_eq!(user(&config, name).as_deref(), Some(expected), "{name}");
    }
}

#[test]
fn other_tokens_for_docker_hub_are_not_mistaken_for_its_password() {
    let entry = |key: &str, user: &str| format!(r#""{key}":{{"auth":"{}"}}"#, encoded(&format!("{user}:p")));
    let hub = "https://index.docker.io/v1/";
    let tokens = [entry(&format!("{hub}access-token"), "a"), entry(&format!("{hub}refresh-token"), "r")];
    assert_eq!(user(&format!(r#"{{"auths":{{{}}}}}"#, tokens.join(",")), "nginx"), None);
    let all = format!(r#"{{"auths":{{{},{}}}}}"#, tokens.join(","), entry(hub, "me"));
    assert_eq!(user(&all, "nginx").as_deref(), Some("me"));
}

#[test]
fn an_entry_may_have_a_token_plain_fields_or_wrapped_base64() {
    let entry = |entry: serde_json::Value| {
        let config = serde_json::json!({ "auths": { "r.example": entry } }).to_string();
        Config::parse(&config).unwrap().entry(&image("r.example/app"))
    };
    let broken = "dTpwOnE\n9\n";
    assert_eq!(entry(serde_json::json!({ "auth": broken })), Ok(Some(password("u", "p:q="))));
    assert_eq!(entry(serde_json::json!({ "username": "u", "password": "p" })), Ok(Some(password("u", "p"))));
    // `az acr login` writes a user name without a password beside the token.
    let azure = serde_json::json!({ "auth": encoded("00000000:"), "identitytoken": "t" });
    assert_eq!(entry(azure), Ok(Some(Credentials::IdentityToken("t".into()))));
    assert_eq!(entry(serde_json::json!({})), Ok(None));
    assert_eq!(entry(serde_json::Value::Null), Ok(None));
    assert_eq!(entry(serde_json::json!({ "auth": "u:p" })), Err(Malformed));
}

#[test]
fn a_credential_helper_for_the_registry_takes_precedence_over_the_general_one() {
    let config =
        r#"{"credsStore":"desktop","credHelpers":{"gcr.io":"gcloud","docker.io":"pass"},"auths":{}}"#;
    let config = Config::parse(config).unwrap();
    let asked = |name: &str| config.helper(&image(name)).unwrap();
    assert_eq!(asked("gcr.io/project/app"), ("gcloud".into(), "gcr.io".into()));
    assert_eq!(asked("nginx"), ("pass".into(), "docker.io".into()));
    assert_eq!(asked("ghcr.io/a/b"), ("desktop".into(), "ghcr.io".into()));
    let config = Config::parse(r#"{"credsStore":"desktop"}"#).unwrap();
    assert_eq!(config.helper(&image("nginx")).unwrap().1, "https://index.docker.io/v1/");
    assert_eq!(
        Config::parse(r#"{"credsStore":"","credHelpers":null}"#).unwrap().helper(&image("nginx")),
        None
    );
}

#[test]
fn files_that_the_user_names_precede_the_usual_ones_and_replace_them() {
    let places = |variables: &[(&str, &str)]| {
        let all: BTreeMap<String, String> =
            variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let files = Places::new(|name| all.get(name).map(OsString::from)).files;
        files.into_iter().map(|path| path.display().to_string()).collect::<Vec<_>>()
    };
    assert_eq!(
        places(&[("HOME", "/h"), ("XDG_RUNTIME_DIR", "/r")]),
        ["/h/.docker/config.json", "/r/containers/auth.json", "/h/.config/containers/auth.json"]
    );
    assert_eq!(
        places(&[
            ("HOME", "/h"),
            ("DOCKER_CONFIG", "/d"),
            ("REGISTRY_AUTH_FILE", "/a"),
            ("XDG_RUNTIME_DIR", "/r")
        ]),
        ["/d/config.json", "/a", "/h/.config/containers/auth.json"]
    );
}

#[tokio::test]
async fn an_invalid_configuration_is_reported_without_its_content_and_the_next_one_is_read() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let good = format!(r#"{{"auths":{{"ghcr.io":{{"auth":"{}"}}}}}}"#, encoded("u:p"));
    let places = Places {
        inline: Some(r#"{"auths":"geheim"}"#.into()),
        files: vec![
            folder.path().join("missing.json"),
            file("cut.json", r#"{"auths":{"ghcr.io":{"auth":"geheim"#),
            file("plain.json", r#"{"auths":{"ghcr.io":{"auth":"me:geheim"}}}"#),
            file("good.json", &good),
        ],
    };
    let mut warnings = vec![];
    let found = find(&image("ghcr.io/a/b"), &places, |warning| warnings.push(warning)).await;
    assert_eq!(found, Some(password("u", "p")));
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    for (warning, place) in warnings.iter().zip(["DOCKER_AUTH_CONFIG", "cut.json", "plain.json"]) {
        assert!(warning.contains(place) && !warning.contains("geheim"), "{warning}");
    }
}

async fn helper(script: &str) -> Result<Option<Credentials>, String> {
    helper_within(Duration::from_secs(60), script).await
}

async fn helper_within(time: Duration, script: &str) -> Result<Option<Credentials>, String> {
    let mut program = Command::new("/bin/sh");
    program.args(["-c", script, "docker-credential-test"]);
    helper::ask(program, "ghcr.io", time).await
}

#[tokio::test]
async fn the_registry_is_passed_to_a_credential_helper_on_standard_input() {
    let reply = r#"[ "$1" = get ] && printf '{"ServerURL":"x","Username":"u","Secret":"%s"}' "$(cat)""#;
    assert_eq!(helper(reply).await, Ok(Some(password("u", "ghcr.io"))));
    let token = r#"echo '{"Username":"<token>","Secret":"t"}'"#;
    assert_eq!(helper(token).await, Ok(Some(Credentials::IdentityToken("t".into()))));
}

#[tokio::test]
async fn a_failed_helper_is_reported_with_its_reason_and_without_secrets() {
    assert_eq!(helper("echo credentials not found in native keychain; exit 1").await, Ok(None));
    assert_eq!(helper("echo; echo the store is locked; exit 1").await, Err("the store is locked".into()));
    for script in [r#"echo '{"Secret":"geheim"'"#, r#"echo '{"Secret":"geheim"}'; exit 3"#, "echo geheim"] {
        let problem = helper(script).await.unwrap_err();
        assert!(!problem.contains("geheim"), "{problem}");
    }
    let missing = helper::get("absent", "ghcr.io").await.unwrap_err();
    assert!(missing.contains("docker-credential-absent: it is not installed"), "{missing}");
}

#[tokio::test]
async fn a_helper_that_hangs_times_out() {
    let problem = helper_within(Duration::from_millis(50), "exec sleep 60").await.unwrap_err();
    assert_eq!(problem, "it did not reply within 0.05 s");
}
