//! Settings, their reload, and the log.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Command, Output};
use std::time::Duration;

use blixard_tests::sim_agent::{Manner, SimAgent};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::common::port::{Port, token};
use crate::common::telemetry::metric;
use crate::common::three::free_address;
use crate::common::{Answer, Killed, Node, VMS, create, kernel, tar};

/// A node with a TLS port and this file of settings.
pub fn configured(text: &str) -> (Node, NamedTempFile) {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let address = free_address().to_string();
    (Node::with_arguments(&["--config", file.path().to_str().unwrap(), "--address", &address]), file)
}

pub fn reload(node: &Node, file: &NamedTempFile, text: &str) -> Answer {
    std::fs::write(file, text).unwrap();
    node.ask("POST", "/v1/config:reload", &[], b"")
}

pub fn check(text: &str, variables: &[(&str, &str)], options: &[&str]) -> Output {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let mut node = Command::new(env!("CARGO_BIN_EXE_blixard-node"));
    node.args(["--check-config", "--config"]).arg(file.path()).args(options);
    node.envs(variables.iter().copied()).output().unwrap()
}

/// The keys of the settings that a check has refused.
pub fn refused(output: &Output) -> Vec<String> {
    let text = String::from_utf8_lossy(&output.stderr);
    let mut keys: Vec<_> = text.lines().skip(1).map(|line| line.split_whitespace().next().unwrap()).collect();
    keys.sort_unstable();
    assert_eq!(output.status.success(), keys.is_empty(), "{text}");
    keys.into_iter().map(|key| key.trim_end_matches(':').to_owned()).collect()
}

#[test]
fn the_first_the_last_and_all_wrong_settings_are_listed() {
    let settings = [
        ("address", "'127.0.0.1:7440'", "'localhost'"),
        ("breaker.failures", "0", "-1"),
        ("lease", "5000", "4999"),
        ("limits.connections", "4", "'many'"),
        ("listen", "'127.0.0.1:7441'", "'192.0.2.1:7441'"),
        ("log.format", "'json'", "'xml'"),
        ("name", "'a'", "'A b'"),
        ("socket-mode", "'0600'", "'999'"),
        ("timeouts.write-ms", "86400000", "86400001"),
    ];
    let wrong = |is_wrong: &dyn Fn(&str) -> bool| {
        let line = |&(key, right, bad): &(&str, &str, &str)| {
            format!("{key} = {}\n", if is_wrong(key) { bad } else { right })
        };
        refused(&check(&settings.iter().map(line).collect::<String>(), &[], &[]))
    };
    assert!(wrong(&|_| false).is_empty());
    for (key, ..) in settings {
        assert_eq!(wrong(&|other| other == key), [key]);
    }
    assert_eq!(wrong(&|_| true), settings.map(|(key, ..)| key));
}

#[test]
fn the_check_refuses_a_port_that_is_used_twice_and_warns_of_settings_that_do_not_work_as_written() {
    let with_metrics =
        |at: &str| refused(&check(&format!("address = '127.0.0.1:7440'\nmetrics.listen = '{at}'"), &[], &[]));
    assert_eq!(with_metrics("127.0.0.1:7440"), ["metrics.listen"]);
    assert_eq!(with_metrics("0.0.0.0:7440"), ["metrics.listen"]);
    assert!(with_metrics("127.0.0.2:7440").is_empty() && with_metrics("0.0.0.0:9440").is_empty());
    for (key, value) in [("bind", "'127.0.0.1:7440'"), ("address", "'0.0.0.0:7440'"), ("snapshot-after", "9")]
    {
        let output = check(&format!("{key} = {value}"), &[], &[]);
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && text.contains(&format!("warning: {key} is")), "{text}");
    }
}

#[test]
fn options_of_the_wrong_type_are_listed_with_all_other_problems_and_exit_code_2() {
    let options = [
        ["--election-timeout", "long"].as_slice(),
        &["--log-format=xml"],
        &["--resolver", "192.0.2.1", "--resolver", "nowhere"],
        &["--socket-mode", "999"],
    ];
    let output = check("retry.tries = 0", &[("BLIXARD_NODE_LEASE", "2")], &options.concat());
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    let keys = ["election-timeout", "lease", "log.format", "resolvers", "retry.tries", "socket-mode"];
    assert_eq!(refused(&output), keys);
    for line in [
        "election-timeout = \"long\" (in --election-timeout): has the wrong type; allowed: a whole number",
        "log.format = \"xml\" (in --log-format): is not known; allowed: text, json",
        "resolvers = \"nowhere\" (in --resolver): invalid IP address syntax; allowed: an IP address",
    ] {
        assert!(text.contains(line), "{text}");
    }
}

#[test]
fn options_that_are_unknown_or_lack_their_value_are_listed_with_all_other_problems_and_exit_code_2() {
    let options = ["--resolver", "--leash", "hidden", "--jion=hidden", "--quiet hidden", "--lease"];
    let output = check("retry.tries = 0", &[], &options);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert_eq!(refused(&output), ["--jion", "--lease", "--leash", "--quiet", "--resolver", "retry.tries"]);
    assert!(text.contains("such as --lease") && !text.contains("hidden"), "{text}");
}

#[test]
fn misused_options_and_stray_words_are_listed_with_all_other_problems_and_exit_code_2() {
    let options = "hidden --lease 6000 --lease 7000 -j hidden --check-config=hidden --leash 1";
    let output = check("retry.tries = 0", &[], &options.split(' ').collect::<Vec<_>>());
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && !text.contains("hidden"), "{text}");
    let expected = [
        "command line: has an unexpected argument",
        "--lease: is given more than once",
        "-j: there is no such option",
        "--check-config: takes no value",
        "--leash: there is no such option",
        "retry.tries = ",
    ];
    assert!(expected.iter().all(|line| text.contains(line)), "{text}");
    assert_eq!(text.lines().count(), 1 + expected.len(), "{text}");
}

#[test]
fn options_override_variables_and_variables_the_file() {
    let (right, wrong) = ([("BLIXARD_NODE_LEASE", "6000")], [("BLIXARD_NODE_LEASE", "2")]);
    assert!(check("lease = 1", &right, &[]).status.success());
    assert!(check("lease = 1", &wrong, &["--lease", "6000"]).status.success());
    let text = String::from_utf8(check("lease = 6000", &wrong, &[]).stderr).unwrap();
    assert!(text.contains("lease = \"2\" (in BLIXARD_NODE_LEASE): is too small; allowed: 5000 to"), "{text}");
    let of_others = [("BLIXARD_STATE", "x"), ("BLIXARD_LOG", "[x"), ("BLIXARD_NODE_PORT", "tcp://x")];
    assert!(check("", &of_others, &[]).status.success());
}

#[test]
fn a_reload_applies_limits_refuses_what_needs_a_restart_and_ignores_a_wrong_file() {
    let (node, file) = configured("");
    let post = || node.post(VMS, &json!({"name": "x".repeat(2000)})).status;
    assert_eq!(post(), 422);
    let reloaded = reload(&node, &file, "lease = 9000\nlimits.body-bytes = 1024").json();
    assert_eq!(reloaded["applied"], json!(["limits.body-bytes"]));
    assert_eq!(reloaded["refused"][0]["setting"], "lease");
    assert_eq!(post(), 413);

    let wrong = reload(&node, &file, "limits.body-bytes = 9999\nretry.tries = 0\nlog.level = 'loud'");
    assert_eq!((wrong.status, wrong.details().len(), post()), (422, 2, 413));

    std::fs::write(&file, "log.level = 'debug'").unwrap();
    node.signal(Signal::SIGHUP);
    node.until("the default applies again", || post() == 422);
    node.until("probes are logged", || {
        node.get("/health/live");
        !node.logged("route=\"/health/live\"").is_empty()
    });

    let user = token(&node, "user", &json!({"role": "user", "projects": ["default"]}));
    assert_eq!(Port::of(&node).ask(&user, "POST", "/v1/config:reload", "").status, 403);
}

#[test]
fn a_reload_changes_the_name_servers_of_running_vms() {
    let (node, file) = configured("resolvers = ['192.0.2.1']");
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.add_content();
    node.create(1, "web");
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready&timeout_ms=20000")).status, 200);
    assert_eq!(reload(&node, &file, "resolvers = ['192.0.2.2']").json()["applied"], json!(["resolvers"]));
    let servers = [std::net::IpAddr::from([192, 0, 2, 2])];
    node.until("the plan has them", || agent.plan().vms.iter().any(|vm| vm.resolvers == servers));
}

#[test]
fn a_reload_changes_when_idle_connections_are_closed() {
    let (node, file) = configured("timeouts.read-head-ms = 600000");
    assert_eq!(reload(&node, &file, "timeouts.read-head-ms = 100").status, 200);
    let mut idle = UnixStream::connect(node.socket()).unwrap();
    idle.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    idle.read_to_end(&mut Vec::new()).unwrap();
}

#[test]
fn images_and_kernels_are_refused_beyond_their_total_size() {
    let (node, file) = configured("limits.images-mib = 3");
    let import = |name: &str, byte: u8| {
        node.ask("POST", &format!("/v1/images?name={name}"), &[], &tar(&[("file", &vec![byte; 3 << 19])]))
    };
    let stored = || std::fs::read_dir(node.folder.path().join("state/blobs")).unwrap().count();
    assert_eq!(import("a", 1).status, 201);
    let before = stored();
    let refused = import("b", 2);
    assert_eq!((refused.status, stored(), node.get("/v1/images/b").status), (507, before, 404));
    for part in ["3 MiB (limits.images-mib)", "they use 2 MiB", "blixard image prune"] {
        assert!(refused.text().contains(part), "{}", refused.text());
    }
    assert_eq!(import("a", 2).status, 201, "the replacement frees the old content");
    assert_eq!(import("b", 2).status, 201, "known content costs nothing");
    assert_eq!(import("a", 3).status, 507, "the old content has another name");

    assert_eq!(reload(&node, &file, "limits.images-mib = 1").status, 200);
    assert_eq!(node.post("/v1/images/a:tag", &json!({"name": "c"})).status, 200);
    assert_eq!(import("a", 2).status, 201, "the use does not grow");
    let without_body = Answer::read(node.open("POST", "/v1/kernels?name=k", &[], 10));
    assert_eq!(without_body.status, 507);

    assert_eq!(reload(&node, &file, "").status, 200);
    assert_eq!(node.ask("POST", "/v1/kernels?name=k", &[], &kernel()).status, 201);
}

#[test]
fn timeouts_and_the_number_of_events_are_settings() {
    let (node, file) = configured("");
    for number in 0..20 {
        let path = format!("/v1/images?name=image-{number}");
        assert_eq!(node.ask("POST", &path, &[], &crate::common::image()).status, 201);
    }
    let events = || node.get("/v1/events?since_ms=0").text().matches("\"action\"").count();
    assert!(events() >= 20);
    assert_eq!(reload(&node, &file, "timeouts.read-body-ms = 100\nretention.events = 16").status, 200);
    node.until("fewer events are kept", || events() == 16);
    let without_body = || Answer::read(node.open("POST", VMS, &[], 10));
    assert_eq!(without_body().status, 408);

    std::fs::write(&file, "timeouts.total-ms = 100\ntimeouts.read-body-ms = 600000").unwrap();
    node.signal(Signal::SIGHUP);
    node.until("the total time applies", || without_body().json()["error"] == "outcome_unknown");
}

#[test]
fn a_client_that_does_not_read_is_cut_off_after_the_write_timeout() {
    let (node, _file) = configured("timeouts.write-ms = 100\ntimeouts.read-head-ms = 600000");
    let stream = UnixStream::connect(node.socket()).unwrap();
    stream.set_nonblocking(true).unwrap();
    // A few of these answers fill the buffer of the socket.
    let ask = || (&stream).write(b"GET /v1/openapi.json HTTP/1.1\r\nHost: node\r\n\r\n");
    node.until("the node closes it", || ask().is_err_and(|error| error.kind() == ErrorKind::BrokenPipe));
}

#[test]
fn a_reload_changes_how_many_connections_an_address_may_have() {
    let (node, file) = configured("limits.connections = 4\ntimeouts.read-head-ms = 600000");
    let (port, secret) = (Port::of(&node), token(&node, "all", &json!({"role": "viewer"})));
    let held: Vec<_> = (0..2).map(|_| port.stream(&secret, "GET", "/v1/watch")).collect();
    let is_served = || {
        let stream = std::net::TcpStream::connect(port.address).unwrap();
        port.open_over(stream, "GET", "/health/live", &[], "").read(&mut [0]).is_ok_and(|count| count == 1)
    };
    assert!(!is_served());
    assert_eq!(reload(&node, &file, "limits.connections = 64").status, 200);
    assert!(is_served());
    drop(held);
}

#[test]
fn log_and_audit_log_have_one_name_for_clients_of_the_listen_address() {
    let address = free_address();
    let (node, _file) = configured(&format!("listen = '{address}'\n[log]\nformat = 'json'"));
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    let head = "PUT /v1/projects/shop/quota HTTP/1.1\r\nHost: localhost\r\nConnection: close";
    write!(stream, "{head}\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{{}}").unwrap();
    let answer = Answer::read(stream);
    assert_eq!(answer.status, 200, "{}", answer.text());
    let id = answer.header("blixard-request-id").unwrap();
    node.until("the request is logged", || !node.logged(&id).is_empty());
    assert!(node.logged(&id)[0].contains(r#""user":"local""#), "{:?}", node.logged(&id));
    node.until("it is in the audit log", || node.get("/v1/audit").text().contains(r#""by":"local""#));
}

#[test]
fn each_request_has_one_line_in_json_without_secrets() {
    let (node, _file) = configured("[log]\nformat = 'json'\nlevel = 'info,request=trace,blixard_node=trace'");
    let (port, secret) = (Port::of(&node), token(&node, "ci", &json!({"role": "operator"})));
    let (said, trace) = (format!("Bearer {secret}"), "4bf92f3577b34da6a3ce929d0e0e4736");
    let parent = format!("00-{trace}-00f067aa0ba902b7-01");
    let mut body = create(1, "web");
    body["spec"]["env"] = json!("PASSWORD=hidden");
    let stream = std::net::TcpStream::connect(port.address).unwrap();
    let headers = [("Authorization", said.as_str()), ("traceparent", parent.as_str())];
    let answer = Answer::read(port.open_over(stream, "POST", VMS, &headers, &body.to_string()));
    let id = answer.header("blixard-request-id").unwrap();
    node.until("the request is logged", || !node.logged(&id).is_empty());

    let lines = node.logged(&id);
    let line: Value = serde_json::from_str(&lines[0]).unwrap();
    let found = ["trace_id", "user", "project", "method", "route", "status"].map(|key| line[key].clone());
    assert_eq!(
        json!(found),
        json!([trace, "token:ci", "default", "POST", "/v1/projects/{project}/vms", 422])
    );
    assert!(lines.len() == 1 && line["duration_ms"].is_number());
    assert!(node.logged("").iter().all(|line| serde_json::from_str::<Value>(line).is_ok()));
    assert!(node.logged(&secret).is_empty() && node.logged("hidden").is_empty());
}

#[test]
fn a_request_with_an_unknown_token_is_counted_and_logged_with_its_id() {
    let (node, _file) = configured("[log]\nformat = 'json'");
    let answer = Port::of(&node).ask("hidden", "GET", VMS, "").json();
    let (id, route) = (answer["request_id"].as_str().unwrap(), "/v1/projects/{project}/vms");
    let series = format!(r#"blixard_requests_total{{method="GET",route="{route}",status="401"}}"#);
    assert_eq!(metric(&node, &series), Some(1.0));
    node.until("the request is logged", || !node.logged(id).is_empty());
    let line: Value = serde_json::from_str(&node.logged(id)[0]).unwrap();
    assert_eq!(json!([line["route"], line["status"]]), json!([route, 401]));
    assert!(line["duration_ms"].is_number() && node.logged("hidden").is_empty());
}

#[test]
fn a_request_whose_client_leaves_is_logged_and_counted_once_with_status_499() {
    let (node, _file) = configured("[log]\nformat = 'json'");
    node.add_content();
    node.tell();
    node.create(1, "web");
    // Without an agent the VM does not become ready.
    let waiting = node.open("GET", &format!("{VMS}/web?wait=ready&timeout_ms=20000"), &[], 0);
    node.until("it is in flight with the scrape", || {
        metric(&node, "blixard_requests_in_flight") == Some(2.0)
    });
    drop(waiting);

    let route = "/v1/projects/{project}/vms/{name}";
    let series = format!(r#"blixard_requests_total{{method="GET",route="{route}",status="499"}}"#);
    node.until("it is counted", || metric(&node, &series) == Some(1.0));
    node.until("it is logged", || !node.logged(route).is_empty());
    let lines = node.logged(r#""status":499"#);
    assert_eq!(lines.len(), 1, "{lines:?}");
    let line: Value = serde_json::from_str(&lines[0]).unwrap();
    let found = ["level", "project", "method", "route"].map(|key| line[key].clone());
    assert_eq!(json!(found), json!(["INFO", "default", "GET", route]));
    assert!(line["request_id"].is_string() && line["duration_ms"].is_number(), "{line}");
}

#[test]
fn a_full_log_disk_and_a_log_that_nobody_reads_cost_no_request() {
    let (_unread, pipe) = std::io::pipe().unwrap();
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    for target in [std::process::Stdio::from(full), pipe.into()] {
        let folder = tempfile::tempdir().unwrap();
        let mut node = Command::new(env!("CARGO_BIN_EXE_blixard-node"));
        node.args(["--state", "state", "--socket", "api.sock", "--agent", "agent.sock"]).current_dir(&folder);
        let node = node.args(["--log-burst", "0", "--log-buffer", "16"]).stderr(target).spawn().unwrap();
        let mut node = Killed(node);
        let ask = |path: &str| {
            let mut stream = UnixStream::connect(folder.path().join("api.sock")).ok()?;
            stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            write!(stream, "GET {path} HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
            Some(Answer::read(stream))
        };
        while ask("/v1/version").is_none() {
            assert!(node.0.try_wait().unwrap().is_none());
            std::thread::sleep(Duration::from_millis(10));
        }
        // These lines are more than a pipe and the buffer hold.
        assert!((0..1000).all(|_| ask(VMS).unwrap().status == 200));
        let metrics = ask("/metrics").unwrap().text();
        let lost = metrics.lines().find_map(|line| line.strip_prefix("blixard_log_dropped_lines_total "));
        assert_ne!(lost.unwrap(), "0");
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(node.0.id().cast_signed()), Signal::SIGTERM)
            .unwrap();
        assert!(node.0.wait().unwrap().success());
    }
}

#[test]
fn lines_beyond_the_burst_are_left_out_and_counted() {
    let (node, _file) = configured("log.burst = 1");
    assert!((0..200).all(|_| node.get(VMS).status == 200));
    let left_out = metric(&node, "blixard_log_sampled_lines_total").unwrap();
    let written = || u32::try_from(node.logged(r#"route="/v1/projects/{project}/vms""#).len()).unwrap();
    node.until("each line is written or counted", || f64::from(written()) + left_out >= 200.0);
    assert!((1..200).contains(&written()));
}
