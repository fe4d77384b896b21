//! One node at one size, and the ways to time something on it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::Value;

use super::results::{Handles, Results};
use crate::commands::Client;
use crate::compare::median;
use crate::node::Node;
use crate::raft::RaftError;

/// How often a case runs that changes nothing. The median counts.
const READS: usize = 3;
/// Number of clients that create things.
const CLIENTS: u32 = 8;

pub struct Session<'a> {
    pub node: Node,
    pub client: Client,
    pub work: PathBuf,
    size: u32,
    /// The number of things of the present kind.
    pub count: u32,
    results: &'a mut Results,
}

impl<'a> Session<'a> {
    pub fn start(
        work: &Path,
        programs: &Path,
        size: u32,
        results: &'a mut Results,
    ) -> Result<Self, RaftError> {
        let node = Node::start(work, programs)?;
        let client = Client { program: programs.join("blixard"), host: node.host() };
        Ok(Self { node, client, work: work.to_owned(), size, count: size, results })
    }

    /// The next cases have at most so many things.
    pub fn at_most(&mut self, limit: u32) {
        self.count = self.size.min(limit);
    }

    /// Runs a command line. A word that ends with `*` stands for one word for each thing, with its number.
    pub fn run(&self, line: &str) -> Result<f64, RaftError> {
        let expand = |word: &str| match word.strip_suffix('*') {
            Some(prefix) => (0..self.count).map(|number| format!("{prefix}{number}")).collect(),
            None => vec![word.to_owned()],
        };
        let words: Vec<String> = line.split(' ').flat_map(expand).collect();
        Ok(self.client.run(&Vec::from_iter(words.iter().map(String::as_str)))?.0)
    }

    /// Times something. `handles` says how its time may grow.
    pub fn time(
        &mut self,
        name: &str,
        handles: Handles,
        runs: usize,
        work: impl Fn(&Self) -> Result<(), RaftError>,
    ) -> Result<(), RaftError> {
        let mut times = vec![];
        for _ in 0..runs {
            let begin = Instant::now();
            work(self)?;
            times.push(begin.elapsed().as_secs_f64() * 1000.0);
        }
        times.sort_by(f64::total_cmp);
        self.results.add(name, handles, self.count, median(&times).unwrap_or(f64::NAN));
        Ok(())
    }

    /// Times command lines that change nothing.
    pub fn reads(&mut self, handles: Handles, lines: &[&str]) -> Result<(), RaftError> {
        lines.iter().try_for_each(|line| self.time(&name(line), handles, READS, |it| it.run(line).map(drop)))
    }

    /// Times command lines that can run only once.
    pub fn changes(&mut self, handles: Handles, lines: &[&str]) -> Result<(), RaftError> {
        lines.iter().try_for_each(|line| self.time(&name(line), handles, 1, |it| it.run(line).map(drop)))
    }

    /// Times a command line that creates one thing, for all things. `#` stands for the number.
    pub fn creates(&mut self, line: &str) -> Result<(), RaftError> {
        self.time(&name(line), Handles::All, 1, |it| {
            let client = &it.client;
            for_each(it.count, |number| {
                let words = Vec::from_iter(line.split(' ').map(|it| it.replace('#', &number.to_string())));
                client.run(&Vec::from_iter(words.iter().map(String::as_str))).map(drop)
            })
        })
    }

    /// Times the first page of endpoints.
    pub fn gets(&mut self, handles: Handles, paths: &[&str]) -> Result<(), RaftError> {
        let server = Server { address: self.node.address(), key: String::new() };
        paths.iter().try_for_each(|path| {
            let name = format!("GET {}", path.replace("/v1/projects/default", "…"));
            self.time(&name, handles, READS, |_| server.ask("GET", path, &Value::Null).map(drop))
        })
    }
}

/// The beginning of a command line, without the paths of files.
fn name(line: &str) -> String {
    let words = line.split(' ').map(|word| word.rsplit('/').next().unwrap_or(word));
    Vec::from_iter(words).join(" ").chars().take(37).collect()
}

/// Does something for each number below `count`, with several clients.
pub fn for_each(count: u32, work: impl Fn(u32) -> Result<(), RaftError> + Sync) -> Result<(), RaftError> {
    let part = |first: u32| (first..count).step_by(CLIENTS as usize).try_for_each(&work);
    std::thread::scope(|scope| {
        let clients = Vec::from_iter((0..CLIENTS).map(|first| scope.spawn(move || part(first))));
        let failed = |_| RaftError::Wrong("a client panicked".into());
        clients.into_iter().try_for_each(|client| client.join().map_err(failed)?)
    })
}

/// A node or a gateway, with the key of E2B's SDKs for it.
pub struct Server {
    pub address: SocketAddr,
    pub key: String,
}

impl Server {
    /// Returns the head and the body of a successful response. With HTTP/1.0 that has no chunks.
    pub fn ask(&self, method: &str, path: &str, body: &Value) -> Result<(String, String), RaftError> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nX-API-Key: {}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            self.key,
            body.len()
        );
        let mut response = String::new();
        TcpStream::connect(self.address)
            .and_then(|mut stream| {
                stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response))
            })
            .map_err(RaftError::system(format!("{method} {path}")))?;
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.0 2") => Ok((head.to_owned(), body.to_owned())),
            _ => Err(RaftError::Wrong(format!("{method} {path}: {response:.500}"))),
        }
    }
}
