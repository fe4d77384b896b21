//! Keeps connections open for further requests. A new one needs several round trips for its handshakes, and
//! more until TCP sends at full speed.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::{Bytes, Frame, Incoming};
use hyper::{Request, Response};
use tokio::time::{Instant, timeout};

use crate::client::{Client, Connection};
use crate::error::Error;
use crate::exchange::Body;
use crate::url::Url;

/// A gateway may forget a connection that was idle for longer, without telling either end.
const IDLE_TIME: Duration = Duration::from_secs(15);
/// How long a connection may take to become ready after its response. It never does if the server has
/// answered early, and reads no more of the request.
const READY_TIME: Duration = Duration::from_millis(100);

/// Sends requests like [`Client::send`]. A server can close a connection just when it is used again, so the
/// caller must repeat requests that fail. All calls need the same runtime. Cheap to clone.
#[derive(Clone)]
pub struct Pool {
    client: Client,
    /// The newest is the last.
    idle: Arc<Mutex<Vec<(Instant, Kept)>>>,
}

struct Kept {
    server: Url,
    connection: Connection,
}

impl Pool {
    /// Returns a pool without connections.
    pub fn new(client: Client) -> Self {
        Self { client, idle: Arc::default() }
    }

    /// Sends a request to any address. Its connection is kept if the caller reads the body to its end.
    pub async fn send(&self, url: &Url, request: Request<Bytes>) -> Result<Response<Body>, Error> {
        let mut connection = self.connection(url).await?;
        let response = connection.send(url, request).await?;
        let kept = Some(Kept { server: url.clone(), connection });
        Ok(response.map(|body| Returning { body, kept, pool: self.clone() }.boxed()))
    }

    async fn connection(&self, url: &Url) -> Result<Connection, Error> {
        while let Some(mut connection) = self.take(url) {
            if timeout(READY_TIME, connection.link.is_reusable()).await == Ok(true) {
                return Ok(connection);
            }
        }
        self.client.open(url, None).await
    }

    fn take(&self, url: &Url) -> Option<Connection> {
        let mut idle = self.idle();
        idle.retain(|(since, _)| since.elapsed() < IDLE_TIME);
        let newest = idle.iter().rposition(|(_, kept)| kept.server.same_origin(url))?;
        Some(idle.remove(newest).1.connection)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Instant, Kept)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A body that gives its connection back at its end.
struct Returning {
    body: Incoming,
    kept: Option<Kept>,
    pool: Pool,
}

impl hyper::body::Body for Returning {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if frame.is_none()
            && let Some(kept) = self.kept.take()
        {
            self.pool.idle().push((Instant::now(), kept));
        }
        Poll::Ready(frame)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::Options;

    /// Answers with the number of the connection. The paths `/close` and `/endless` do what they say.
    async fn server() -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for number in 1..10 {
                let (mut tcp, _) = listener.accept().await.unwrap();
                tokio::spawn(async move {
                    let mut head = [0; 4096];
                    while let Ok(1..) = tcp.read(&mut head).await {
                        let length = if head.starts_with(b"GET /endless") { 9 } else { 1 };
                        let more = if head.starts_with(b"GET /close") { "connection: close\r\n" } else { "" };
                        let answer =
                            format!("HTTP/1.1 200 OK\r\n{more}content-length: {length}\r\n\r\n{number}");
                        tcp.write_all(answer.as_bytes()).await.unwrap();
                    }
                });
            }
        });
        address
    }

    #[tokio::test]
    async fn a_connection_is_used_again_for_its_server_once_its_response_is_complete() {
        let (pool, one, other) = (Pool::new(Client::new(Options::default())), server().await, server().await);
        let send = async |server: &str, path: &str| {
            pool.send(&Url::parse(&format!("{server}{path}")).unwrap(), Request::default()).await.unwrap()
        };
        let number = async |server, path| send(server, path).await.collect().await.unwrap().to_bytes();
        assert_eq!([number(&one, "/").await, number(&one, "/close").await], ["1", "1"]);
        assert_eq!([number(&one, "/").await, number(&other, "/").await], ["2", "1"]);
        let unfinished = send(&one, "/endless").await;
        assert_eq!(number(&one, "/").await, "3");
        drop(unfinished);
        assert_eq!(number(&one, "/").await, "3");
    }
}
