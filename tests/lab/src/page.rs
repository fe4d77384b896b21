//! A web server for guests.

use std::io::{Read, Write};

/// A web server on this host, from which guests fetch a page. It serves until it is dropped.
pub struct PageServer {
    /// Its port, on all addresses.
    pub port: u16,
    stop: std::sync::Arc<std::sync::atomic::AtomicBool>,
}

impl PageServer {
    /// Serves `page` for each request.
    pub fn start(page: &'static str) -> Self {
        let listener = std::net::TcpListener::bind("[::]:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let stopped = stop.clone();
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                if stopped.load(std::sync::atomic::Ordering::Relaxed) {
                    return;
                }
                let mut connection = connection;
                let mut request = [0; 1024];
                let _ = connection.read(&mut request);
                let head = format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{page}", page.len());
                let _ = connection.write_all(head.as_bytes());
            }
        });
        Self { port, stop }
    }
}

impl Drop for PageServer {
    fn drop(&mut self) {
        self.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        let _ = std::net::TcpStream::connect(("127.0.0.1", self.port));
    }
}
