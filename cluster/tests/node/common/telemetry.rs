//! Nodes with settings for metrics and traces, and a collector that takes their spans.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::ResourceMetrics;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tempfile::NamedTempFile;

use super::Node;
use super::three::{free_address, join_token, three_vote};

/// A node with a file of settings.
pub struct Configured {
    pub node: Node,
    _file: NamedTempFile,
}

pub fn configured(name: &str, settings: &str, arguments: &[&str]) -> Configured {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, settings).unwrap();
    let node = Node::named(name, &[], &[&["--config", file.path().to_str().unwrap()], arguments].concat());
    Configured { node, _file: file }
}

/// Three voters with an image and a kernel. `settings` gets the index of each.
pub fn three_configured(settings: impl Fn(usize) -> String) -> Vec<Configured> {
    let address = free_address().to_string();
    let mut all = vec![configured("one", &settings(0), &["--address", &address])];
    all[0]
        .node
        .until("its address is known", || all[0].node.get("/v1/nodes/one").json()["address"] == *address);
    all[0].node.add_content();
    for name in ["two", "three"] {
        let (address, token) = (free_address().to_string(), join_token(&all[0].node));
        all.push(configured(name, &settings(all.len()), &["--address", &address, "--join", &token]));
    }
    for Configured { node, .. } in &all {
        node.until("all three vote", || three_vote(node));
    }
    all
}

/// The value of the series with exactly this name and these labels.
pub fn metric(node: &Node, series: &str) -> Option<f64> {
    let text = node.get("/metrics").text();
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// A span with the service and the node that it came from.
#[derive(Debug, Clone)]
pub struct Received {
    pub service: String,
    pub node: String,
    pub span: Span,
}

pub fn attribute(attributes: &[KeyValue], key: &str) -> String {
    let found = attributes.iter().find(|attribute| attribute.key == key).unwrap();
    match found.value.clone().unwrap().value.unwrap() {
        any_value::Value::StringValue(text) => text,
        any_value::Value::IntValue(number) => number.to_string(),
        other => panic!("{other:?}"),
    }
}

#[derive(Default)]
struct Seen {
    heads: Vec<String>,
    spans: Vec<Received>,
    metrics: Vec<ResourceMetrics>,
    times: Vec<Instant>,
    refusals: Vec<&'static str>,
}

/// Takes OTLP over HTTP.
pub struct Collector {
    pub address: SocketAddr,
    seen: Arc<Mutex<Seen>>,
}

impl Collector {
    pub fn start(tls: Option<Arc<ServerConfig>>) -> Self {
        Self::at(TcpListener::bind("127.0.0.1:0").unwrap(), tls)
    }

    pub fn at(listener: TcpListener, tls: Option<Arc<ServerConfig>>) -> Self {
        let collector = Self { address: listener.local_addr().unwrap(), seen: Arc::default() };
        let seen = Arc::clone(&collector.seen);
        std::thread::spawn(move || {
            // A node may be killed while it sends.
            for stream in listener.incoming().flatten() {
                match &tls {
                    None => take(stream, &seen),
                    Some(tls) => {
                        take(StreamOwned::new(ServerConnection::new(Arc::clone(tls)).unwrap(), stream), &seen)
                    }
                };
            }
        });
        collector
    }

    /// Answers the next requests with this status, which headers may follow.
    pub fn refuse(&self, requests: usize, status: &'static str) {
        self.seen.lock().unwrap().refusals = vec![status; requests];
    }

    /// When each request arrived.
    pub fn times(&self) -> Vec<Instant> {
        self.seen.lock().unwrap().times.clone()
    }

    /// The heads of all requests, in lower case.
    pub fn heads(&self) -> Vec<String> {
        self.seen.lock().unwrap().heads.clone()
    }

    pub fn metrics(&self) -> Vec<ResourceMetrics> {
        self.seen.lock().unwrap().metrics.clone()
    }

    pub fn spans(&self) -> Vec<Received> {
        self.seen.lock().unwrap().spans.clone()
    }
}

fn take(stream: impl Read + Write, seen: &Mutex<Seen>) -> Option<()> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        reader.read_line(&mut head).ok().filter(|length| *length > 0)?;
    }
    let mut body = vec![0; super::header(&head, "content-length")?.parse().unwrap()];
    reader.read_exact(&mut body).ok()?;
    let mut seen = seen.lock().unwrap();
    seen.heads.push(head.to_lowercase());
    seen.times.push(Instant::now());
    let refusal = seen.refusals.pop();
    // Only accepted spans of nodes are kept. Clients send JSON.
    if refusal.is_some() || head.contains("application/json") {
        body.clear();
    }
    if head.starts_with("POST /v1/metrics ") {
        let request = ExportMetricsServiceRequest::decode(std::mem::take(&mut body).as_slice()).unwrap();
        seen.metrics.extend(request.resource_metrics);
    }
    for of_service in ExportTraceServiceRequest::decode(body.as_slice()).unwrap().resource_spans {
        let facts = of_service.resource.unwrap().attributes;
        let (service, node) = (attribute(&facts, "service.name"), attribute(&facts, "service.instance.id"));
        let spans = of_service.scope_spans.into_iter().flat_map(|scope| scope.spans);
        seen.spans.extend(spans.map(|span| Received { service: service.clone(), node: node.clone(), span }));
    }
    let response = format!("HTTP/1.1 {}\r\ncontent-length: 0\r\n\r\n", refusal.unwrap_or("200 OK"));
    reader.get_mut().write_all(response.as_bytes()).ok()?;
    reader.get_mut().flush().ok()
}
