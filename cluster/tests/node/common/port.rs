//! HTTP over TLS at a node's port, including requests that no client would send.

use std::io::{BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use blixard_node::auth::authority::{node_name, roots};
use blixard_node::state::NodeId;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use super::{Answer, Node, read_head};

pub type Secure = StreamOwned<ClientConnection, TcpStream>;

/// The port of a node.
pub struct Port {
    pub address: SocketAddr,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
}

/// Connects from this address of the host.
pub fn connect_from(from: IpAddr, to: SocketAddr) -> TcpStream {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let stream = runtime.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        socket.connect(to).await.unwrap().into_std().unwrap()
    });
    stream.set_nonblocking(false).unwrap();
    stream
}

impl Port {
    pub fn of(node: &Node) -> Self {
        let folder = node.folder.path().join("state/identity");
        let identity: Value =
            serde_json::from_slice(&std::fs::read(folder.join("node.json")).unwrap()).unwrap();
        let name =
            node_name(identity["cluster"].as_str().unwrap(), NodeId(identity["node"].as_u64().unwrap()));
        let mut store = RootCertStore::empty();
        for authority in roots(&std::fs::read_to_string(folder.join("authorities.crt")).unwrap()).unwrap() {
            store.add(authority).unwrap();
        }
        let provider = blixard_tls::provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(store)
            .with_no_client_auth();
        Self {
            address: identity["address"].as_str().unwrap().parse().unwrap(),
            name: name.try_into().unwrap(),
            config: Arc::new(config),
        }
    }

    /// Begins TLS on this connection.
    pub fn secure(&self, stream: TcpStream) -> Secure {
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let session = ClientConnection::new(Arc::clone(&self.config), self.name.clone()).unwrap();
        StreamOwned::new(session, stream)
    }

    /// Sends the head of a request over this connection.
    pub fn open_over(
        &self,
        stream: TcpStream,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Secure {
        self.write_over(stream, method, path, headers, body.as_bytes())
    }

    fn write_over(
        &self,
        stream: TcpStream,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Secure {
        let mut stream = self.secure(stream);
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let length = body.len();
        let head =
            format!("{method} {path} HTTP/1.1\r\nHost: node\r\nContent-Length: {length}\r\n{headers}\r\n");
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
        stream
    }

    /// Sends a request with this token, or without one if it is empty.
    pub fn ask(&self, token: &str, method: &str, path: &str, body: &str) -> Answer {
        self.ask_with_bytes(token, method, path, body.as_bytes())
    }

    /// The same with a body that need not be text.
    pub fn ask_with_bytes(&self, token: &str, method: &str, path: &str, body: &[u8]) -> Answer {
        let said = format!("Bearer {token}");
        let mut headers = vec![("Connection", "close")];
        if !token.is_empty() {
            headers.push(("Authorization", said.as_str()));
        }
        let stream = TcpStream::connect(self.address).unwrap();
        Answer::read(self.write_over(stream, method, path, &headers, body))
    }

    /// Opens a stream. Returns its status, and a reader for what follows the head.
    pub fn stream(&self, token: &str, method: &str, path: &str) -> (u16, BufReader<Secure>) {
        let said = format!("Bearer {token}");
        let mut headers = vec![("Authorization", said.as_str())];
        if method == "POST" {
            headers.extend([("Connection", "upgrade"), ("Upgrade", "blixard-stream")]);
        }
        let stream = TcpStream::connect(self.address).unwrap();
        let mut reader = BufReader::new(self.open_over(stream, method, path, &headers, ""));
        (read_head(&mut reader).0, reader)
    }
}

/// The secret of a new token with these rights.
pub fn token(node: &Node, name: &str, rights: &Value) -> String {
    let made = node.post("/v1/tokens", &json!({"name": name, "rights": rights, "allow_unlimited": true}));
    assert_eq!(made.status, 201, "{}", made.text());
    made.json()["token"].as_str().unwrap().split('.').nth(3).unwrap().to_owned()
}
