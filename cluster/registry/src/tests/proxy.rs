//! Pulls through an HTTP proxy.
//!
//! The address 0.0.0.0 leads to this host, but unlike `localhost` it does not rule out a proxy.

use std::sync::{Arc, Mutex};

use tempfile::tempdir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::faults::{challenge, redirect};
use super::network::authority;
use super::server::Server;
use super::{Image, is_wrapped, pull, registries, wanted};
use crate::{Kind, Settings};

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
    let port = line
        .split(':')
        .find(|part| part.starts_with(|c: char| c.is_ascii_digit()))
        .unwrap()
        .split(['/', ' '])
        .next()
        .unwrap();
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

#[tokio::test]
async fn a_remote_registry_behind_a_redirect_cannot_name_a_token_service_on_this_host() {
    let proxy = Proxy::start().await;
    let tokens = Server::start(|seen, _| Image::new("amd64", &[]).reply(seen)).await;
    let ask = challenge(&tokens);
    // A server behind a proxy counts as remote.
    let second = Server::start(move |_, _| ask()).await.name.replace("127.0.0.1", "0.0.0.0");
    let http_proxy = Some(format!("http://user:pass@{}", proxy.address));
    let settings = Settings { plain_http: vec![second.clone()], http_proxy, ..Settings::default() };
    let first = Server::start(move |seen, _| redirect(&second, &seen.path)).await;
    let error = registries(&settings).resolve(&wanted(&format!("{}/app", first.name))).await.unwrap_err();
    assert_eq!((error.kind(), tokens.seen("").len()), (Kind::NotAllowed, 0), "{error}");
    assert!(error.to_string().contains(&tokens.name), "{error}");
}

#[tokio::test]
async fn a_pull_through_a_proxy_asks_a_silent_name_server_only_once() {
    if !super::has_namespaces() {
        return blixard_needs::missing("user namespaces");
    }
    // The test gets a network and an /etc of its own.
    let script = r#"PATH=$PATH:/usr/sbin:/sbin && ip link set lo up && mount -t tmpfs tmpfs /etc &&
        printf 'nameserver 127.0.0.1\nsearch .\noptions timeout:1 attempts:1\n' >/etc/resolv.conf && exec "$@""#;
    if !is_wrapped(&["unshare", "--map-root-user", "--mount", "--net", "sh", "-c", script, "sh"]) {
        return;
    }
    let silent = std::net::UdpSocket::bind("127.0.0.1:53").unwrap();
    silent.set_nonblocking(true).unwrap();
    let queries = || std::iter::from_fn(|| silent.recv(&mut [0; 512]).ok()).count();
    let proxy = Proxy::start().await;
    let server = Server::start(|seen, _| Image::new("amd64", &[10, 20]).reply(seen)).await;
    let name = server.name.replace("127.0.0.1", "registry.test");
    let http_proxy = Some(format!("http://user:pass@{}", proxy.address));
    let registries =
        registries(&Settings { plain_http: vec![name.clone()], http_proxy, ..Settings::default() });
    let wanted = wanted(&format!("{name}/app"));
    for _ in 0..2 {
        let image = registries.resolve(&wanted).await.unwrap();
        assert!(queries() > 0, "each pull checks the addresses");
        registries.download(&wanted, &image, tempdir().unwrap().path(), &|_| ()).await.unwrap();
        assert_eq!((proxy.lines().len(), queries()), (4, 0));
    }
}
