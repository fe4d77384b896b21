//! Traces: what a collector gets, and that nothing waits for it.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::report::StepTime;
use blixard_agent_api::{Phase, Start};
use blixard_node::clock::Clock;
use blixard_tests::sim_agent::{Manner, SimAgent};
use opentelemetry_proto::tonic::trace::v1::SpanFlags;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::common::telemetry::{Collector, Received, attribute, configured, metric, three_configured};
use crate::common::{Node, VMS, create, id};
use crate::settings::{self, reload};

const TRACE: u128 = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c;
const CALLER: u64 = 0xb7ad_6b71_6920_3331;

fn traceparent(trace: u128, flags: &str) -> String {
    format!("00-{trace:032x}-{CALLER:016x}-{flags}")
}

/// The spans from the caller's child down to the one with this name, each as `NODE: NAME`.
fn path(spans: &[Received], name: &str) -> Option<Vec<String>> {
    let mut at = spans.iter().find(|found| found.span.name == name)?;
    let mut path = Vec::new();
    loop {
        assert_eq!(at.span.trace_id, TRACE.to_be_bytes());
        path.insert(0, format!("{}: {}", at.node, at.span.name));
        if at.span.parent_span_id == CALLER.to_be_bytes() {
            return Some(path);
        }
        at = spans.iter().find(|found| found.span.span_id == at.span.parent_span_id)?;
    }
}

#[test]
fn one_trace_leads_from_the_caller_through_the_leader_to_the_boot_on_a_third_node() {
    let collector = Collector::start(None);
    let all = three_configured(|_| {
        format!("[traces]\nendpoint = 'http://{}'\nsample-ratio = 0", collector.address)
    });
    let [leader, entry, host] = [0, 1, 2].map(|at| &all[at].node);
    let agent = SimAgent::start(&host.agent_socket(), Manner::Manual).unwrap();
    entry.until("there is room", || entry.get("/v1/nodes/three").json()["room"].is_object());
    leader.until("the first node leads", || {
        entry.post("/v1/cluster:transfer-leader", &json!({"to": "one"}));
        entry.get("/v1/cluster").json()["leader"] == "one"
    });

    let header = traceparent(TRACE, "01");
    let answer = entry.ask("POST", VMS, &[("traceparent", &header)], create(1, "web").to_string().as_bytes());
    assert_eq!(answer.status, 201, "{}", answer.text());
    agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    let begin_us = Clock::default().monotonic_us() - 10_000;
    agent.happen(id(1).parse().unwrap(), |vm| {
        (vm.start, vm.phase, vm.guest_ready) = (Start(1), Phase::Running, true);
        let step = |name: &str, at| StepTime { step: name.into(), begin_us: at, end_us: at + 1000 };
        vm.steps = vec![step("volume", begin_us), step("nic", begin_us + 1000)];
        (vm.boot.process_start_us, vm.boot.vcpu_start_us) = (Some(begin_us + 2000), Some(begin_us + 3000));
        (vm.boot.init_start_us, vm.boot.guest_ready_us) = (Some(begin_us + 7000), Some(begin_us + 9000));
    });

    let ends = ["answer propose", "volume", "nic", "kernel"];
    entry.until("the trace is whole", || ends.iter().all(|end| path(&collector.spans(), end).is_some()));
    let (spans, request) = (collector.spans(), "two: POST /v1/projects/{project}/vms");
    let to_leader = [request, "two: propose create_vm", "two: call propose", "one: answer propose"];
    assert_eq!(path(&spans, "answer propose").unwrap(), to_leader);
    let told = "three: POST /v1/starts/{vm}/{start}";
    assert_eq!(
        path(&spans, "kernel").unwrap(),
        [request, "two: forward", told, "three: start VM", "three: kernel"]
    );
    let named = |name: &str| spans.iter().find(|found| found.span.name == name).unwrap();
    let measured = |name| {
        let Received { service, span, .. } = named(name);
        (service.as_str(), span.end_time_unix_nano - span.start_time_unix_nano)
    };
    let expected = [("blixard-agent", 1_000_000), ("blixard-netd", 1_000_000), ("blixard-vmm", 4_000_000)];
    assert_eq!(["volume", "nic", "kernel"].map(measured), expected);
    let first = &named("POST /v1/projects/{project}/vms").span;
    assert_eq!(attribute(&first.attributes, "http.response.status_code"), "201");
    assert_eq!(Some(attribute(&first.attributes, "blixard.request_id")), answer.header("blixard-request-id"));
    assert!(named("init").span.end_time_unix_nano.abs_diff(first.start_time_unix_nano) < 600_000_000_000);
    // The sample ratio keeps all other requests out.
    assert!(spans.iter().all(|found| found.span.trace_id == TRACE.to_be_bytes()));
    host.until("the start is counted", || metric(host, "blixard_vm_start_seconds_sum") == Some(0.009));
}

/// A collector with TLS, and a file with its certificate.
fn vendor() -> (Collector, NamedTempFile) {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let authority = NamedTempFile::new().unwrap();
    std::fs::write(&authority, made.cert.pem()).unwrap();
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der()).into();
    let tls = ServerConfig::builder_with_provider(blixard_tls::provider());
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let collector =
        Collector::start(Some(Arc::new(tls.with_single_cert(vec![made.cert.into()], key).unwrap())));
    (collector, authority)
}

#[tokio::test]
async fn a_client_sends_its_span_over_tls_only_to_a_collector_that_it_trusts() {
    let ((collector, authority), (_other, foreign)) = (vendor(), vendor());
    let trusting = |file: &NamedTempFile| blixard_http_client::collector::Collector {
        url: format!("https://{}/v1/traces", collector.address),
        headers: vec![("api-key".to_owned(), b"key-1".to_vec())],
        ca_file: Some(file.path().to_owned()),
    };
    let error = trusting(&foreign).post("{}".to_owned()).await.unwrap_err();
    assert!(error.to_string().contains("certificate") && collector.heads().is_empty(), "{error}");
    trusting(&authority).post("{}".to_owned()).await.unwrap();
    assert!(collector.heads()[0].contains("api-key: key-1\r\n"));
}

#[test]
fn a_vendor_gets_spans_over_tls_with_its_headers_for_the_requests_that_are_sampled() {
    let (collector, authority) = vendor();
    let settings = format!(
        "[traces]\nendpoint = 'https://{}/otlp/v1/traces'\nca-files = [{:?}]\nheaders = {{ api-key = 'key-1' }}",
        collector.address,
        authority.path()
    );
    let mut one = configured("one", &settings, &[]);
    let node = &mut one.node;
    node.get("/metrics");
    node.ask("GET", "/v1/images", &[("traceparent", &traceparent(TRACE, "00"))], b"");
    node.ask("GET", "/v1/nodes", &[("traceparent", "not valid")], b"");
    node.until("a span has arrived", || !collector.spans().is_empty());
    let [Received { span, .. }] = &collector.spans()[..] else { panic!("{:#?}", collector.spans()) };
    assert_eq!((span.name.as_str(), span.parent_span_id.len()), ("GET /v1/nodes", 0));
    let head = &collector.heads()[0];
    for part in ["post /otlp/v1/traces ", "api-key: key-1\r\n", "content-type: application/x-protobuf\r\n"] {
        assert!(head.contains(part), "{head}");
    }
    let trace = format!("{:032x}", u128::from_be_bytes(span.trace_id.clone().try_into().unwrap()));
    node.until("the request is logged with its trace", || !node.logged(&trace).is_empty());
    assert!(node.terminate());
    assert_eq!(node.logged("key-1"), [""; 0]);
}

#[test]
fn a_collector_that_hangs_costs_spans_and_no_requests() {
    // The kernel accepts connections, and nothing reads them.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("[traces]\nendpoint = 'http://{}'", listener.local_addr().unwrap());
    let mut one = configured("one", &format!("{endpoint}\ntimeout-ms = 120000"), &[]);
    let spans = |node: &Node, result: &str| {
        metric(node, &format!("blixard_trace_spans_total{{result=\"{result}\"}}")).unwrap()
    };
    // The queue and one request hold 5,120 spans. On a slow machine a request may time out and make room.
    let mut rounds = 0..100;
    while spans(&one.node, "dropped") < 1.0 {
        assert!(rounds.next().is_some(), "no span is dropped");
        for _ in 0..200 {
            assert_eq!(one.node.get("/v1/version").status, 200);
        }
    }
    assert!(spans(&one.node, "exported") < 1.0);
    assert!(one.node.terminate());

    let variables = [
        "env",
        &format!("BLIXARD_NODE_TRACES_ENDPOINT=http://{}", listener.local_addr().unwrap()),
        "BLIXARD_NODE_TRACES_TIMEOUT_MS=1000",
        "BLIXARD_NODE_TRACES_HEADERS={ api-key = 'key-1' }",
    ];
    let node = &Node::named("two", &variables, &[]);
    node.get("/v1/version");
    node.until("the export has failed", || spans(node, "failed") == 1.0);
    let collector = Collector::at(listener, None);
    node.until("spans are exported again", || {
        node.get("/v1/version");
        spans(node, "exported") > 0.0 && !node.logged("takes traces again").is_empty()
    });
    assert!(collector.heads().last().unwrap().contains("api-key: key-1"));
    assert!(!node.logged("cannot export traces").is_empty());
    assert_eq!(node.logged("key-1"), [""; 0]);
}

#[test]
fn a_collector_that_throttles_gets_the_pauses_that_it_asks_for_and_opens_its_breaker() {
    let collector = Collector::start(None);
    collector.refuse(2, "429 Too Many Requests\r\nretry-after: 2");
    let policy = "[retry]\ntries = 2\n[breaker]\nfailures = 1\nopen-ms = 10";
    let one =
        configured("one", &format!("{policy}\n[traces]\nendpoint = 'http://{}'", collector.address), &[]);
    one.node.until("spans are accepted", || {
        one.node.get("/v1/version");
        !collector.spans().is_empty()
    });
    // The second request repeats the first, and the third has later spans.
    let times = collector.times();
    assert!(times[..3].windows(2).all(|pair| pair[1] - pair[0] >= Duration::from_secs(2)), "{times:?}");
    one.node.until("the breaker has opened", || !one.node.logged("a circuit breaker opens").is_empty());
}

#[test]
fn a_reload_applies_the_timeout_and_the_endpoint_of_the_collector() {
    // The kernel accepts connections, and nothing reads them.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("[traces]\nendpoint = 'http://{}'", listener.local_addr().unwrap());
    let (node, file) = settings::configured(&format!("{silent}\ntimeout-ms = 120000"));
    let reloaded = reload(&node, &file, &format!("{silent}\ntimeout-ms = 100")).json();
    assert_eq!(reloaded["applied"], json!(["traces.timeout-ms"]));
    node.until("an export has timed out", || {
        node.get("/v1/version");
        !node.logged("does not answer in time").is_empty()
    });
    let collector = Collector::start(None);
    let other = format!("[traces]\nendpoint = 'http://{}'", collector.address);
    assert_eq!(reload(&node, &file, &other).status, 200);
    node.until("the other collector gets spans", || {
        node.get("/v1/version");
        !collector.spans().is_empty()
    });
}

#[test]
fn the_variables_of_opentelemetry_do_not_affect_a_node() {
    let (collector, other) = (Collector::start(None), Collector::start(None));
    let variables = [
        "env",
        &format!("BLIXARD_NODE_TRACES_ENDPOINT=http://{}", collector.address),
        "BLIXARD_NODE_TRACES_HEADERS={ api-key = 'key%201' }",
        &format!("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=http://{}", other.address),
        "OTEL_EXPORTER_OTLP_HEADERS=api-key=foreign,extra=foreign,content-type=foreign",
        "OTEL_EXPORTER_OTLP_PROTOCOL=grpc",
        "OTEL_EXPORTER_OTLP_COMPRESSION=gzip",
        "OTEL_EXPORTER_OTLP_TIMEOUT=0",
        "OTEL_TRACES_SAMPLER=always_off",
        "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT=0",
        "OTEL_SERVICE_NAME=foreign",
        "OTEL_RESOURCE_ATTRIBUTES=service.instance.id=foreign",
        "OTEL_SDK_DISABLED=true",
    ];
    let node = Node::named("one", &variables, &[]);
    node.get("/v1/version");
    node.until("a span has arrived", || !collector.spans().is_empty());
    let (spans, heads) = (collector.spans(), collector.heads());
    assert_eq!((spans[0].service.as_str(), spans[0].node.as_str()), ("blixard-node", "one"));
    assert_eq!(attribute(&spans[0].span.attributes, "http.route"), "/v1/version");
    for part in ["post /v1/traces ", "api-key: key%201\r\n", "user-agent: blixard/"] {
        assert!(heads[0].contains(part), "{heads:?}");
    }
    assert!(!heads[0].contains("foreign") && !heads[0].contains("gzip"), "{heads:?}");
    assert!(other.heads().is_empty());
}

#[test]
fn a_span_tells_its_kind_and_whether_its_parent_is_in_another_process() {
    let collector = Collector::start(None);
    let one = configured("one", &format!("[traces]\nendpoint = 'http://{}'", collector.address), &[]);
    one.node.add_content();
    one.node.ask("GET", "/v1/nodes", &[("traceparent", &traceparent(TRACE, "01"))], b"");
    let found = |name: &str| {
        let span = collector.spans().into_iter().find(|found| found.span.name.starts_with(name))?.span;
        Some((span.kind(), span.flags & (SpanFlags::ContextIsRemoteMask as u32) != 0))
    };
    one.node.until("the spans have arrived", || found("GET /v1/nodes").and(found("propose ")).is_some());
    assert_eq!(found("GET /v1/nodes"), Some((SpanKind::Server, true)));
    assert_eq!(found("propose "), Some((SpanKind::Internal, false)));
}

#[test]
fn spans_that_the_collector_refuses_are_counted_and_not_sent_again() {
    let collector = Collector::start(None);
    collector.refuse(1, "500 Internal Server Error");
    let one = configured("one", &format!("[traces]\nendpoint = 'http://{}'", collector.address), &[]);
    let spans =
        |result: &str| metric(&one.node, &format!("blixard_trace_spans_total{{result=\"{result}\"}}"));
    one.node.get("/v1/version");
    one.node.until("the span has failed", || spans("failed") == Some(1.0));
    one.node.until("the status is logged", || !one.node.logged("answers with status 500").is_empty());
    one.node.get("/v1/version");
    one.node.until("the next span is exported", || spans("exported") == Some(1.0));
    assert_eq!(collector.heads().len(), 2);
}

#[test]
fn without_a_collector_nothing_is_recorded() {
    let node = Node::alone();
    assert_eq!(node.ask("GET", "/v1/nodes", &[("traceparent", &traceparent(TRACE, "01"))], b"").status, 200);
    let text = node.ask("GET", "/metrics", &[("accept", "application/openmetrics-text")], b"").text();
    assert!(text.ends_with("# EOF\n") && !text.contains("trace_id"), "{text}");
    assert_eq!(metric(&node, r#"blixard_trace_spans_total{result="dropped"}"#), Some(0.0));
}

#[test]
fn all_wrong_settings_are_named_without_their_secrets() {
    let file = NamedTempFile::new().unwrap();
    let settings = "[metrics]\ninterval-ms = 1\n[traces]\nendpoint = 'https://a:hidden@c.example'\n\
        headers = { key = \"hidden\\n\" }\nca-files = ['/dev/null']\nsample-ratio = 2";
    std::fs::write(&file, settings).unwrap();
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_blixard-node"));
    let output = command.args(["--check-config", "--config"]).arg(file.path()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success() && !text.contains("hidden"), "{text}");
    for setting in ["interval-ms", "endpoint", "headers", "ca-files", "sample-ratio"] {
        assert!(text.contains(&format!("s.{setting}")), "{setting}: {text}");
    }
}
