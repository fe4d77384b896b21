//! A registry with one image, which counts downloads, can hold them back, and can misbehave.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use serde_json::json;
use sha2::{Digest, Sha256};

/// Requests by path, and whether layers are held back.
#[derive(Default)]
struct Served {
    asked: Vec<String>,
    held: bool,
}

pub struct Registry {
    pub address: SocketAddr,
    served: Arc<(Mutex<Served>, Condvar)>,
}

fn digest(bytes: &[u8]) -> String {
    let hash: String = Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256:{hash}")
}

impl Registry {
    /// Serves the image `app` with the tags `latest` and `Next_1`. `FAULT/app` is the same image with one of
    /// the faults of [`misbehave`].
    pub fn start() -> Self {
        let layer = super::tar(&[("bin/app", b"#!/bin/sh\nexit\n")]);
        let config = json!({
            "architecture": "amd64", "os": "linux",
            "config": {"Cmd": ["/bin/app"], "StopSignal": "SIGQUIT"},
            "rootfs": {"type": "layers", "diff_ids": [digest(&layer)]},
        });
        let config = config.to_string().into_bytes();
        let described = |kind: &str, bytes: &[u8]| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest(bytes), "size": bytes.len()});
        let manifest = json!({
            "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": described("config.v1+json", &config), "layers": [described("layer.v1.tar", &layer)],
        });
        let manifest = manifest.to_string().into_bytes();
        let mut files = BTreeMap::new();
        for version in ["latest", "Next_1", &digest(&manifest)] {
            files.insert(format!("/v2/app/manifests/{version}"), manifest.clone());
        }
        for blob in [config, layer] {
            files.insert(format!("/v2/app/blobs/{}", digest(&blob)), blob);
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let registry = Self { address: listener.local_addr().unwrap(), served: Arc::default() };
        let (files, served) = (Arc::new(files), Arc::clone(&registry.served));
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let (files, served) = (Arc::clone(&files), Arc::clone(&served));
                std::thread::spawn(move || serve(stream, &files, &served));
            }
        });
        registry
    }

    /// Answers no request for blobs until it is called with `false`.
    pub fn hold(&self, held: bool) {
        self.served.0.lock().unwrap().held = held;
        self.served.1.notify_all();
    }

    /// How many requests had this text in their first lines.
    pub fn asked(&self, text: &str) -> usize {
        self.served.0.lock().unwrap().asked.iter().filter(|path| path.contains(text)).count()
    }

    /// A configuration file for nodes, in which the registry is also a mirror of `registry.test`.
    pub fn settings(&self, folder: &Path) -> PathBuf {
        let (file, address) = (folder.join("registries.toml"), self.address);
        let text = format!(
            "[registries]\nfor-projects = [\"registry.test\"]\nplain-http = [\"{address}\"]\nmirrors = {{ \"registry.test\" = [\"http://{address}\"] }}\n"
        );
        std::fs::write(&file, text).unwrap();
        file
    }
}

/// Sends a faulty response instead of `file`. Returns false if the fault does not concern this file.
fn misbehave(stream: &mut TcpStream, fault: &str, file: &[u8]) -> io::Result<bool> {
    const OK: &[u8] = b"HTTP/1.1 200 OK\r\n\r\n";
    let is_layer = !file.starts_with(b"{");
    match (fault, is_layer) {
        ("silent", _) | ("silent-layer", true) => {
            io::copy(stream, &mut io::sink())?;
        }
        ("private", _) => {
            stream.write_all(b"HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"r\"\r\n\r\n")?;
        }
        ("busy", _) | ("busy-layer", true) => {
            stream.write_all(b"HTTP/1.1 429 Too Many Requests\r\nRetry-After: 30\r\n\r\n")?;
        }
        ("failing", _) | ("failing-layer", true) => {
            stream.write_all(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")?;
        }
        ("arm", _) => {
            let index = json!({"schemaVersion": 2, "manifests": [{
                "mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": digest(file),
                "size": file.len(), "platform": {"os": "linux", "architecture": "arm64"},
            }]});
            stream.write_all(&[OK, index.to_string().as_bytes()].concat())?;
        }
        ("damaged", true) => stream.write_all(&[OK, vec![7; file.len()].as_slice()].concat())?,
        ("endless" | "slow", true) => {
            stream.write_all(OK)?;
            let part = vec![7; if fault == "slow" { 1 } else { 1 << 20 }];
            loop {
                stream.write_all(&part)?;
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn serve(mut stream: TcpStream, files: &BTreeMap<String, Vec<u8>>, served: &(Mutex<Served>, Condvar)) {
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
    let line = lines.next().unwrap_or_default();
    let Some(path) = line.split(' ').nth(1).map(str::to_owned) else { return };
    let is_head = line.starts_with("HEAD ");
    lines.find(String::is_empty);
    let mut now = served.0.lock().unwrap();
    now.asked.push(line);
    while path.contains("/blobs/") && now.held {
        now = served.1.wait(now).unwrap();
    }
    drop(now);
    let fault = path.strip_prefix("/v2/").and_then(|rest| rest.split_once("/app/"));
    let path = match fault {
        Some((fault, rest)) => {
            let path = format!("/v2/app/{rest}");
            // An error means that the client has given up.
            if misbehave(&mut stream, fault, &files[&path]).unwrap_or(true) {
                return;
            }
            path
        }
        None => path.clone(),
    };
    let (status, body) = files.get(&path).map_or(("404 Not Found", &b"{}"[..]), |body| ("200 OK", body));
    let kind = if path.contains("/manifests/") {
        "application/vnd.oci.image.manifest.v1+json"
    } else {
        "application/octet-stream"
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\nConnection: close\r\n\
         Docker-Content-Digest: {}\r\n\r\n",
        body.len(),
        digest(body)
    );
    let body = if is_head { &[] } else { body };
    // The client may have given up.
    stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(body)).ok();
}
