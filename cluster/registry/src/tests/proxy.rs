//! Pulls through an HTTP proxy.
//!
//! The address 0.0.0.0 leads to this host, but unlike `localhost` it does not rule out a proxy.

use std::sync::{Arc, Mutex};

use tempfile::tempdir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::network::authority;
use super::server::Server;
use super::{Image, pull, registries, wanted};
use crate::Settings;

/// A proxy for `user` with the password `pass`. It connects to ports of this host only.
struct Proxy {
    address: String,
    /// First lines of the requests that arrived.
    lines: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let lines: Arc<Mutex<Vec<String>>> = Arc::default();
        let all = Arc::clone(&lines);
        tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.unwrap();
                tokio::spawn(serve(client, Arc::clone(&all)));
            }
        });
        Self { address, lines }
    }

    /// The first lines so far.
    fn lines(&self) -> Vec<String> {
        std::mem::take(&mut self.lines.lock().unwrap())
    }
}

async fn serve(mut client: TcpStream, lines: Arc<Mutex<Vec<String>>>) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.unwrap());
    }
    let text = String::from_utf8(head.clone()).unwrap().to_ascii_lowercase();
    let line = text.lines().next().unwrap().to_owned();
    lines.lock().unwrap().push(line.clone());
    // `user:pass` in base64, in lower case.
    if !text.contains("proxy-authorization: basic dxnlcjpwyxnz\r\n") {
        let refusal = b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n";
        return client.write_all(refusal).await.unwrap();
    }
    let port = line.split("0.0.0.0:").nth(1).unwrap().split(['/', ' ']).next().unwrap();
    let mut server = TcpStream::connect(("127.0.0.1", port.parse().unwrap())).await.unwrap();
    if line.starts_with("connect") {
        client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await.unwrap();
    } else {
        server.write_all(&head).await.unwrap();
    }
    // Either side may end the connection at any time.
    copy_bidirectional(&mut client, &mut server).await.ok();
}

#[tokio::test]
async fn images_are_pulled_through_a_proxy_with_and_without_tls() {
    let (proxy, folder) = (Proxy::start().await, tempdir().unwrap());
    let (certificate, acceptor) = authority("0.0.0.0");
    let ca_file = folder.path().join("ca.pem");
    std::fs::write(&ca_file, certificate).unwrap();
    for acceptor in [Some(acceptor), None] {
        let has_tls = acceptor.is_some();
        let image = Arc::new(Image::new("amd64", &[3000, 10]));
        let sent = Arc::clone(&image);
        let server = Server::start_with(acceptor, move |seen, _| sent.reply(seen)).await;
        let name = server.name.replace("127.0.0.1", "0.0.0.0");
        let url = Some(format!("http://user:pass@{}", proxy.address));
        let settings = Settings {
            ca_files: vec![ca_file.clone()],
            plain_http: if has_tls { vec![] } else { vec![name.clone()] },
            http_proxy: url.clone(),
            https_proxy: url,
            ..Settings::default()
        };
        let target = tempdir().unwrap();
        pull(&registries(&settings), &wanted(&format!("{name}/app")), target.path()).await.unwrap();
        image.assert_in(target.path());
        let begin =
            if has_tls { format!("connect {name} http") } else { format!("get http://{name}/v2/app/") };
        let lines = proxy.lines();
        assert_eq!(lines.len(), 4, "a manifest and three blobs: {lines:?}");
        assert!(lines.iter().all(|line| line.starts_with(&begin)), "{lines:?}");
    }
}

#[tokio::test]
async fn a_proxy_that_refuses_or_does_not_answer_is_named_with_the_next_step() {
    let proxy = Proxy::start().await;
    // This socket refuses connections. It reserves the port, so no other test can use it.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed = socket.local_addr().unwrap().to_string();
    for (address, advice) in [(&proxy.address, "USER:PASSWORD"), (&closed, "HTTPS_PROXY")] {
        for plain in [true, false] {
            let url = Some(format!("http://user:wrong@{address}"));
            let settings = Settings {
                plain_http: if plain { vec!["0.0.0.0:9".into()] } else { vec![] },
                http_proxy: url.clone(),
                https_proxy: url,
                ..Settings::default()
            };
            let error = registries(&settings).resolve(&wanted("0.0.0.0:9/app")).await.unwrap_err();
            assert!(error.to_string().contains(&format!("the HTTP proxy {address}")), "{error}");
            assert!(!error.to_string().contains("wrong"), "{error}");
            assert!(error.suggestion().unwrap().contains(advice), "{error:?}");
        }
    }
}
