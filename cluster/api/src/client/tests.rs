//! Tests of the client against a server that sends prepared responses.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use hyper::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use super::*;
use crate::ProjectStr;
use crate::cluster::CreateToken;
use crate::watch::{Change, Kind};

/// A server that reads one request per connection, sends the next prepared response, and closes.
struct Server {
    client: Client,
    seen: Arc<Mutex<Vec<String>>>,
    _folder: tempfile::TempDir,
    path: PathBuf,
}

impl Server {
    fn with(answers: Vec<Vec<u8>>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let seen = Arc::new(Mutex::new(vec![]));
        let log = seen.clone();
        tokio::spawn(async move {
            for answer in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                let request = read_request(&mut stream).await;
                log.lock().unwrap().push(request);
                stream.write_all(&answer).await.unwrap();
            }
        });
        Self { client: Client::new(Host::Unix(path.clone())), seen, _folder: folder, path }
    }

    fn seen(&self) -> Vec<String> {
        self.seen.lock().unwrap().clone()
    }
}

/// Reads the head of a request and as much of its body as the head announces.
async fn read_request(stream: &mut UnixStream) -> String {
    let mut bytes = vec![];
    loop {
        let text = String::from_utf8_lossy(&bytes).to_lowercase();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|l| l.strip_prefix("content-length: "))
                .map_or(0, |n| n.parse().unwrap());
            let chunked = head.contains("transfer-encoding: chunked");
            if (chunked && body.ends_with("0\r\n\r\n")) || (!chunked && body.len() >= length) {
                return String::from_utf8_lossy(&bytes).into_owned();
            }
        }
        let mut buffer = [0; 4096];
        let length = stream.read(&mut buffer).await.unwrap();
        assert!(length > 0, "the request ended early: {bytes:?}");
        bytes.extend_from_slice(&buffer[..length]);
    }
}

fn answer(status: &str, body: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes()
}

fn refused(status: &str, retryable: bool) -> Vec<u8> {
    let body = format!(
        r#"{{"error":"conflict","message":"a VM \"web\" is there","details":[{{"field":"name","code":"taken","message":"twice"}}],
        "request_id":"r7","suggestion":"another name","retryable":{retryable}}}"#
    );
    answer(status, &body)
}

const VM: &str = r#"{"id":"01ARZ3NDEKTSV4RRFFQ69G5FAV","name":"web","project":"default","spec":{"image":"i"},"generation":1,
    "created_at_ms":1,"desired":"running","phase":"running","epoch":1,"start":1,"image_digest":"sha256:0"}"#;

#[tokio::test]
async fn names_of_users_are_escaped_in_paths_and_queries() {
    let server = Server::with(vec![answer("200 OK", VM), answer("200 OK", r#"{"items":[],"revision":1}"#)]);
    server.client.call(endpoint::GetVm.at(("a/b".into(), "web?x=1#y z"))).await.unwrap();
    server.client.call(endpoint::ListVms.at(["p".into()]).labelled(&["k=a&b".into()])).await.unwrap();
    let seen = server.seen();
    assert!(seen[0].starts_with("GET /v1/projects/a%2Fb/vms/web%3Fx%3D1%23y%20z HTTP/1.1"), "{}", seen[0]);
    assert!(seen[1].starts_with("GET /v1/projects/p/vms?label=k%3Da%26b HTTP/1.1"), "{}", seen[1]);
}

#[tokio::test]
async fn a_refusal_keeps_all_details_from_the_node() {
    let server = Server::with(vec![refused("409 Conflict", false)]);
    let error = server.client.call(endpoint::GetVm.at(("p".into(), "web"))).await.unwrap_err();
    assert_eq!((error.status(), error.suggestion().as_deref()), (Some(409), Some("another name")));
    let refusal = error.refusal().unwrap();
    assert_eq!((refusal.error.request_id.as_str(), refusal.error.details[0].field.as_str()), ("r7", "name"));
    assert_eq!(error.to_string(), "a VM \"web\" is there");
}

#[tokio::test]
async fn a_retryable_refusal_is_tried_again_with_the_same_idempotency_key() {
    let server =
        Server::with(vec![refused("503 Busy", true), refused("503 Busy", true), answer("200 OK", VM)]);
    server.client.call(endpoint::StartVm.at(("p".into(), "web"))).await.unwrap();
    let keys: Vec<String> = server
        .seen()
        .iter()
        .map(|r| r.lines().find(|l| l.starts_with("idempotency-key: ")).unwrap().to_owned())
        .collect();
    assert_eq!(keys.len(), 3);
    assert!(keys.iter().all(|k| *k == keys[0] && k.len() == "idempotency-key: ".len() + 32), "{keys:?}");
}

#[tokio::test]
async fn the_declaration_decides_about_keys_repetitions_and_progress() {
    /// The number of requests after an unknown outcome, and whether they have a key and a progress id.
    async fn sent<I: Complete, O>(request: Request<I, O>) -> (usize, bool, bool) {
        let unknown = r#"{"error":"outcome_unknown","message":"m","request_id":"r","retryable":true}"#;
        let server = Server::with(vec![answer("503 Busy", unknown), answer("200 OK", "{}")]);
        let is_ok = server.client.call(request.unread()).await.is_ok();
        let seen = server.seen();
        assert_eq!(is_ok, seen.len() == 2);
        (seen.len(), seen[0].contains(crate::IDEMPOTENCY_HEADER), seen[0].contains(crate::PROGRESS_HEADER))
    }
    let (update, patch) = (|| endpoint::UpdateVm.at(("p".into(), "web")), serde_json::json!({}));
    assert_eq!(sent(endpoint::GetVm.at(("p".into(), "web"))).await, (2, false, false));
    assert_eq!(sent(endpoint::DeleteVm.at(("p".into(), "web"))).await, (2, true, false));
    assert_eq!(sent(endpoint::CordonNode.at(["one"])).await, (2, false, false));
    assert_eq!(sent(endpoint::DeleteNode.at(["one"])).await, (1, false, false));
    assert_eq!(sent(update().for_real().json(&patch)).await, (2, true, true));
    assert_eq!(sent(update().dry_run().json(&patch)).await, (2, true, false));
}

#[tokio::test]
async fn a_call_and_a_watch_wait_as_long_as_the_node_asks() {
    let limited = || refused("429 Too Many Requests\r\nretry-after: 1", true);
    let call = async {
        let server = Server::with(vec![limited(), answer("200 OK", VM)]);
        let begin = std::time::Instant::now();
        server.client.call(endpoint::GetVm.at(("p".into(), "web"))).await.unwrap();
        begin.elapsed()
    };
    let watch = async {
        let server = Server::with(vec![limited(), refused("410 Gone", false)]);
        let begin = std::time::Instant::now();
        assert_eq!(server.client.watch(3).next().await.unwrap_err().status(), Some(410));
        begin.elapsed()
    };
    let (call, watch) = tokio::join!(call, watch);
    assert!(call.min(watch) >= Duration::from_secs(1), "{call:?} {watch:?}");
}

#[tokio::test]
async fn a_change_that_may_have_been_made_is_sent_again_only_with_an_idempotency_key() {
    let unknown =
        || answer("503 Unknown", r#"{"error":"outcome_unknown","message":"no majority","retryable":true}"#);
    let server = Server::with(vec![unknown(), answer("200 OK", VM)]);
    server.client.call(endpoint::StartVm.at(("p".into(), "web"))).await.unwrap();
    assert_eq!(server.seen().len(), 2);
    let server = Server::with(vec![unknown(), answer("201 Created", "{}")]);
    let error = server.client.create_token("join-tokens", &CreateToken::default()).await.unwrap_err();
    assert_eq!((error.status(), server.seen().len()), (Some(503), 1), "a second token would be valid too");
}

#[tokio::test]
async fn a_wait_that_timed_out_is_not_retried() {
    let server = Server::with(vec![refused("408 Timeout", true), answer("200 OK", VM)]);
    let wait = Wait { until: vec!["ready".into()], time: Duration::from_secs(1) };
    assert_eq!(server.client.wait_vm("p".into(), "web", &wait).await.unwrap_err().status(), Some(408));
    assert_eq!(server.seen().len(), 1);
}

#[tokio::test]
async fn a_node_that_is_not_ready_still_reports_its_health() {
    let body = r#"{"ready":false,"leader":null,"agent":false,"problems":["no leader is known"]}"#;
    let server = Server::with(vec![answer("503 Service Unavailable", body)]);
    let health = server.client.call(endpoint::GetHealth.at([])).await.unwrap();
    assert_eq!((health.ready, health.problems.len()), (false, 1));
}

#[tokio::test]
async fn responses_that_are_not_from_this_api_are_reported_as_such() {
    let server = Server::with(vec![
        answer("502 Bad Gateway", "<html>proxy</html>"),
        answer("200 OK", "<html>hello</html>"),
        b"SSH-2.0-OpenSSH\r\n".to_vec(),
    ]);
    let error = server.client.call(endpoint::GetVm.at(("p".into(), "web"))).await.unwrap_err();
    assert!(matches!(&error, ClientError::Foreign { what, .. } if what.contains("proxy")), "{error}");
    assert!(matches!(
        server.client.call(endpoint::GetVm.at(("p".into(), "web"))).await,
        Err(ClientError::Unreadable { .. })
    ));
    let error = server.client.call(endpoint::GetVm.at(("p".into(), "web"))).await.unwrap_err();
    assert!(matches!(error, ClientError::Broken { .. }), "{error}");
    assert!(error.suggestion().is_some());
}

#[tokio::test]
async fn errors_about_missing_or_dead_sockets_suggest_the_next_step() {
    let server = Server::with(vec![]);
    let missing = Client::new(Host::Unix(server.path.with_file_name("other.sock")));
    let advice = missing.call(endpoint::GetVersion.at([])).await.unwrap_err().suggestion().unwrap();
    assert!(advice.contains("no such socket") && advice.contains("blixard dev"), "{advice}");
    // The listener is closed, but its file remains.
    while UnixStream::connect(&server.path).await.is_ok() {
        tokio::task::yield_now().await;
    }
    let advice = server.client.call(endpoint::GetVersion.at([])).await.unwrap_err().suggestion().unwrap();
    assert!(advice.contains("no process listens"), "{advice}");
}

#[tokio::test]
async fn all_pages_of_a_list_are_one_list_with_the_revision_of_the_first() {
    let server = Server::with(vec![
        answer("200 OK", &format!(r#"{{"items":[{VM}],"cursor":"a b","revision":5}}"#)),
        answer("200 OK", &format!(r#"{{"items":[{VM}],"revision":9}}"#)),
    ]);
    let page =
        server.client.call(endpoint::ListVms.at(["p".into()]).labelled(&["a=b".into()])).await.unwrap();
    assert_eq!((page.items.len(), page.revision, page.cursor), (2, 5, None));
    assert!(server.seen()[1].starts_with("GET /v1/projects/p/vms?label=a%3Db&cursor=a%20b HTTP"));
}

#[tokio::test]
async fn a_watch_asks_for_its_kinds() {
    let gone = r#"{"revision":4,"change":{"gone":{"kind":"join_token","name":"a"}}}"#;
    let server = Server::with(vec![answer("200 OK", &format!("{gone}\n"))]);
    let event = server.client.watch(3).kinds(&[Kind::Vm, Kind::JoinToken]).next().await.unwrap();
    assert!(matches!(event.change, Change::Gone { kind: Kind::JoinToken, .. }));
    assert!(server.seen()[0].starts_with("GET /v1/watch?after=3&kinds=vm%2Cjoin_token HTTP"));
}

#[tokio::test]
async fn a_watch_continues_after_the_last_revision_when_its_connection_breaks() {
    let line = |revision: u64| {
        format!("{{\"revision\":{revision},\"change\":{{\"vm\":{}}}}}\n", VM.replace('\n', ""))
    };
    let beat = "{\"revision\":8,\"change\":\"beat\"}\n";
    let chunk = |text: &str| format!("{:x}\r\n{text}\r\n", text.len());
    let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    let seven = line(7);
    let (first, second) = seven.split_at(30);
    let server = Server::with(vec![
        // An event in two pieces, a beat, then the connection breaks in the middle of a line.
        format!("{head}{}{}{}", chunk(first), chunk(&format!("{second}{beat}")), chunk("{\"rev"))
            .into_bytes(),
        refused("503 Busy", true),
        format!("{head}{}0\r\n\r\n", chunk(&line(9))).into_bytes(),
        refused("410 Gone", false),
    ]);
    let mut watch = server.client.watch(3);
    assert_eq!(watch.next().await.unwrap().revision, 7);
    let event = watch.next().await.unwrap();
    assert_eq!(event.revision, 9);
    assert!(matches!(event.change, Change::Vm(view) if view.name == "web"));
    let error = watch.next().await.unwrap_err();
    assert_eq!(error.status(), Some(410));
    let asked: Vec<String> = server.seen().iter().map(|r| r.split(' ').nth(1).unwrap().to_owned()).collect();
    assert_eq!(asked, ["/v1/watch?after=3", "/v1/watch?after=8", "/v1/watch?after=8", "/v1/watch?after=9"]);
}

#[tokio::test]
async fn an_upload_arrives_whole_and_reports_its_progress() {
    let image =
        r#"{"name":"i","digest":"sha256:0","size_bytes":1,"fs":"erofs","created_at_ms":1,"config":{}}"#;
    let server = Server::with(vec![answer("201 Created", image), answer("201 Created", image)]);
    let body = "x".repeat(600_000);
    let told = Arc::new(Mutex::new(vec![]));
    let log = told.clone();
    let upload = Upload::new(std::io::Cursor::new(body.clone().into_bytes()))
        .with_length(600_000)
        .with_progress(move |n| log.lock().unwrap().push(n));
    server.client.import_image(ProjectStr::NONE, "a:b", upload).await.unwrap();
    server
        .client
        .import_image(ProjectStr::NONE, "c", Upload::new(std::io::Cursor::new(b"abc".to_vec())))
        .await
        .unwrap();
    let seen = server.seen();
    assert!(seen[0].starts_with("POST /v1/images?name=a%3Ab HTTP/1.1"));
    assert!(seen[0].ends_with(&format!("\r\n\r\n{body}")));
    assert!(seen[1].ends_with("3\r\nabc\r\n0\r\n\r\n"), "{}", seen[1]);
    let told = told.lock().unwrap();
    assert!(told.len() > 1 && told.is_sorted() && told.last() == Some(&600_000), "{told:?}");
}

#[tokio::test]
async fn an_upload_that_is_refused_early_returns_the_reason_and_a_shrinking_file_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.sock");
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut buffer = [0; 64 << 10];
        let _ = stream.read(&mut buffer).await.unwrap();
        stream.write_all(&refused("413 Too Large", false)).await.unwrap();
        // The client must see the response although the server reads no further.
        let _open = (stream, listener.accept().await);
    });
    let client = Client::new(Host::Unix(path));
    let error =
        client.import_image(ProjectStr::NONE, "i", Upload::new(tokio::io::repeat(7))).await.unwrap_err();
    assert_eq!(error.status(), Some(413), "{error}");
    let short = Upload::new(std::io::Cursor::new(vec![0; 10])).with_length(20);
    let server = Server::with(vec![]);
    assert!(server.client.import_image(ProjectStr::NONE, "i", short).await.is_err());
    let huge = Upload::new(tokio::io::empty()).with_length(UPLOAD_BYTES_MAX + 1);
    assert!(matches!(
        server.client.import_image(ProjectStr::NONE, "i", huge).await,
        Err(ClientError::BadRequest(_))
    ));
}

#[tokio::test]
async fn a_refusal_is_read_although_the_upload_meets_a_closed_connection() {
    for (answer, status) in [(refused("507 Full", false), Some(507)), (vec![], None)] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.sock");
        let mut listener = Some(std::os::unix::net::UnixListener::bind(&path).unwrap());
        // This runs between the client's attempt to read and its next write.
        let upload = Upload::new(tokio::io::repeat(7)).with_progress(move |_| {
            if let Some(listener) = listener.take() {
                std::io::Write::write_all(&mut listener.accept().unwrap().0, &answer).unwrap();
            }
        });
        let error =
            Client::new(Host::Unix(path)).import_image(ProjectStr::NONE, "i", upload).await.unwrap_err();
        assert_eq!(error.status(), status, "{error}");
    }
}

#[tokio::test]
async fn a_stream_carries_bytes_both_ways_and_a_refusal_has_a_reason() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let serving = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let head = read_request(&mut stream).await;
        stream
            .write_all(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: blixard-stream\r\n\r\nhello")
            .await
            .unwrap();
        let mut said = vec![0; 5];
        stream.read_exact(&mut said).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        read_request(&mut stream).await;
        stream.write_all(&refused("409 Conflict", false)).await.unwrap();
        (head.to_lowercase(), said)
    });
    let client = Client::new(Host::Unix(path));
    let mut stream = client.exec("p".into(), "web").await.unwrap();
    let mut heard = vec![0; 5];
    stream.read_exact(&mut heard).await.unwrap();
    stream.write_all(b"again").await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(heard, b"hello");
    assert_eq!(client.console("p".into(), "web").await.err().unwrap().status(), Some(409));
    let (head, said) = serving.await.unwrap();
    assert!(head.starts_with("post /v1/projects/p/vms/web:exec http/1.1"), "{head}");
    assert!(head.contains("upgrade: blixard-stream") && head.contains("connection: upgrade"), "{head}");
    assert_eq!(said, b"again");
}

#[tokio::test]
async fn a_wait_sends_its_conditions_and_at_most_the_longest_allowed_timeout() {
    let server = Server::with(vec![answer("200 OK", VM)]);
    let wait = Wait { until: vec!["ready".into(), "stopped".into()], time: Duration::MAX };
    server.client.wait_vm("p".into(), "web", &wait).await.unwrap();
    assert!(
        server.seen()[0].starts_with("GET /v1/projects/p/vms/web?wait=ready,stopped&timeout_ms=600000 HTTP")
    );
}

#[test]
fn random_numbers_differ() {
    assert_ne!(random().unwrap(), random().unwrap());
}

/// Sends a slow call with a limit of 2 s to a node that needs 4 s, and that answers each question about the
/// progress with `reply`. Without a reply it leaves the questions unanswered.
async fn slow_call(reply: Option<Vec<u8>>) -> Result<(), ClientError> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.sock");
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        let (mut first, _) = listener.accept().await.unwrap();
        read_request(&mut first).await;
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(4)).await;
            first.write_all(&answer("200 OK", "{}")).await.ok();
        });
        let Some(reply) = reply else { return std::future::pending::<()>().await };
        while let Ok((mut stream, _)) = listener.accept().await {
            read_request(&mut stream).await;
            stream.write_all(&reply).await.ok();
        }
    });
    let call = Call { time: Some(Duration::from_secs(2)), ..Call::new(Method::POST, "/".into()) };
    Client::new(Host::Unix(path)).send(&mut call.slow()?).await.map(drop)
}

#[tokio::test]
async fn only_progress_extends_the_time_for_a_response() {
    let with = |body| slow_call(Some(answer("200 OK", body)));
    let (working, stalled, idle, older, hung) = tokio::join!(
        with(r#"{"step":"converting","idle_ms":0}"#),
        with(r#"{"step":"converting","idle_ms":9000}"#),
        with(r#"{"idle_ms":0}"#),
        slow_call(Some(refused("404 Not Found", false))),
        slow_call(None),
    );
    working.unwrap();
    assert!(stalled.unwrap_err().to_string().ends_with("has made no progress for 2 s while converting"));
    for result in [idle, older, hung] {
        assert!(result.unwrap_err().to_string().ends_with("did not reply within 2 s"));
    }
}
