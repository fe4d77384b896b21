//! A user with a shell, and with a node, a project and perhaps a token in its environment.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;

use super::enclosure::FOLDER;
use super::{PATIENCE, patience, until};

/// A process that is killed when this is dropped.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

pub struct Answer {
    pub is_good: bool,
    /// Standard output, without the last newline.
    pub out: String,
    /// Standard output and standard error.
    pub all: String,
}

#[derive(Clone)]
pub struct User {
    host: u32,
    project: String,
    pub token: Option<String>,
}

impl User {
    /// The administrator on host 1.
    pub(super) fn root() -> Self {
        Self { host: 1, project: "default".into(), token: None }
    }

    pub fn on(&self, host: u32) -> Self {
        Self { host, ..self.clone() }
    }

    pub fn in_project(&self, project: &str) -> Self {
        Self { project: project.into(), ..self.clone() }
    }

    /// Creates the token `PROJECT-ROLE`, and returns its holder.
    pub fn member(&self, project: &str, role: &str) -> Self {
        let token = self.good(format!(
            "blixard -q token create --replace --role {role} --project {project} {project}-{role}"
        ));
        Self { token: Some(token), ..self.in_project(project) }
    }

    fn socket(&self) -> String {
        format!("{FOLDER}/{}/api.sock", self.host)
    }

    pub(super) fn script(&self, script: &str) -> Command {
        // Most scripts are one plain command, which is faster without a shell.
        let is_plain = script.chars().all(|it| it.is_ascii_alphanumeric() || " +-./:=".contains(it));
        let (program, words) = match script.strip_prefix("blixard ") {
            Some(words) if is_plain => ("blixard", words.split_whitespace().collect()),
            _ => ("sh", vec!["-ec", script]),
        };
        let mut shell = Command::new(program);
        shell.args(words).env("BLIXARD_PROJECT", &self.project).env("BLIXARD_HOST", self.socket());
        if let Some(token) = &self.token {
            shell
                .env("BLIXARD_HOST", format!("https://127.0.0.1:744{}", self.host))
                .env("BLIXARD_TOKEN", token);
        }
        shell
    }

    fn show(&self, script: &str) {
        println!("{}@n{}{} {script}", self.project, self.host, if self.token.is_some() { '$' } else { '#' });
    }

    /// Runs a script, and prints nothing.
    #[track_caller]
    pub fn quietly(&self, script: impl AsRef<str>) -> Answer {
        let (mut shell, (sender, receiver)) = (self.script(script.as_ref()), mpsc::channel());
        thread::spawn(move || sender.send(shell.output().unwrap()));
        let mut patience = patience(PATIENCE);
        loop {
            if let Ok(output) = receiver.recv_timeout(Duration::from_secs(1)) {
                let [out, errors] =
                    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
                let all = format!("{out}{errors}");
                return Answer { is_good: output.status.success(), out: out.trim_end().into(), all };
            }
            assert!(!patience.is_over(), "does not end: {}", script.as_ref());
        }
    }

    /// Runs a script until its first error.
    #[track_caller]
    pub fn shell(&self, script: impl AsRef<str>) -> Answer {
        self.show(script.as_ref());
        let answer = self.quietly(script);
        answer.all.lines().take(30).for_each(|line| println!("    {line}"));
        answer
    }

    /// Returns the standard output of a script that must succeed.
    #[track_caller]
    pub fn good(&self, script: impl AsRef<str>) -> String {
        let answer = self.shell(&script);
        assert!(answer.is_good, "failed: {}", script.as_ref());
        answer.out
    }

    /// The script must succeed, and print this on either output.
    #[track_caller]
    pub fn says(&self, script: impl AsRef<str>, text: &str) {
        let answer = self.shell(script);
        assert!(answer.is_good && answer.all.contains(text), "expected success with {text:?}");
    }

    #[track_caller]
    pub fn fails(&self, script: impl AsRef<str>, reason: &str) {
        let answer = self.shell(script);
        assert!(!answer.is_good && answer.all.contains(reason), "expected a failure with {reason:?}");
    }

    /// Repeats a script until it succeeds.
    #[track_caller]
    pub fn until(&self, script: impl AsRef<str>) {
        self.show(&format!("until {}", script.as_ref()));
        until(script.as_ref(), || self.quietly(&script).is_good);
    }

    /// Starts one command in the background.
    pub fn spawn(&self, command: impl AsRef<str>) -> Process {
        self.show(&format!("{} &", command.as_ref()));
        Process(self.script(&format!("exec {}", command.as_ref())).stdin(Stdio::null()).spawn().unwrap())
    }

    /// The output of `blixard -o json WORDS`.
    #[track_caller]
    pub fn json(&self, words: impl AsRef<str>) -> Value {
        let answer = self.quietly(format!("blixard -o json {}", words.as_ref()));
        assert!(answer.is_good, "{}: {}", words.as_ref(), answer.all);
        serde_json::from_str(&answer.out).unwrap()
    }

    #[track_caller]
    pub fn list(&self, words: impl AsRef<str>) -> Vec<Value> {
        serde_json::from_value(self.json(words)).unwrap()
    }

    /// Sends a request with all rights. Returns the body of the response, or null if there is none.
    pub fn request(&self, method: &str, path: &str, body: &[u8]) -> Value {
        let exchange = || {
            let (mut stream, mut answer) = (UnixStream::connect(self.socket()).ok()?, String::new());
            let head =
                format!("{method} {path} HTTP/1.0\r\nHost: node\r\nContent-Length: {}\r\n\r\n", body.len());
            stream.write_all(&[head.as_bytes(), body].concat()).ok()?;
            stream.read_to_string(&mut answer).ok()?;
            serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()
        };
        exchange().unwrap_or_default()
    }

    /// Reads a path of the API. A relative one, such as `jobs/pay`, is in the project.
    pub fn get(&self, path: impl AsRef<str>) -> Value {
        match path.as_ref() {
            path if path.starts_with('/') => self.request("GET", path, &[]),
            path => self.request("GET", &format!("/v1/projects/{}/{path}", self.project), &[]),
        }
    }

    pub fn vm(&self, name: &str) -> Value {
        self.get(format!("vms/{name}"))
    }

    /// Waits until the user's node has all changes that were made through other nodes.
    #[track_caller]
    pub fn catch_up(&self) {
        until("the node is up to date", || self.get("/v1/nodes/n1?linearizable=true")["name"] == "n1");
    }

    #[track_caller]
    pub fn host_of(&self, vm: &str) -> u32 {
        host_in(&self.vm(vm))
    }

    #[track_caller]
    pub fn until_phase(&self, vm: &str, phase: &str) {
        let mut last = String::new();
        until(&format!("{vm} is {phase}"), || {
            let found = self.vm(vm);
            let now = format!("[{vm} is {}, reason {}]", found["phase"], found["reason"]);
            if found["phase"] != phase && now != last {
                println!("{now}");
                last = now;
            }
            found["phase"] == phase
        });
    }

    /// Declares a host down once the cluster misses it. Its last heartbeat would revive it before that.
    #[track_caller]
    pub fn declare_down(&self, host: u32) {
        self.until(format!(
            "blixard node ls | grep -E '^n{host} .*(suspected|down)'; blixard node down --force n{host}"
        ));
    }

    pub fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        fs::write(file, content).unwrap();
    }

    /// Imports an image of the project, in which a guest finds `version` at `/version`.
    #[track_caller]
    pub fn image(&self, name: &str, version: &str) {
        self.write("version", format!("{}{version}\n", crate::stand_in::VERSION_MARK));
        self.good(format!("tar -c --mtime=@0 version | blixard -q image import - --name {name}"));
    }

    /// Runs a small VM, and waits until it is ready.
    #[track_caller]
    pub fn run(&self, words: impl AsRef<str>) {
        self.good(format!("blixard run -d --wait ready --pull never -m 64M --disk 64M {}", words.as_ref()));
    }

    /// Waits until the VM runs, and checks what its guest reads.
    #[track_caller]
    pub fn has(&self, vm: &str, path: &str, word: &str) {
        self.until_phase(vm, "running");
        assert_eq!(self.good(format!("blixard exec {vm} get {path}")), word, "{path} in {vm}");
    }

    /// The file of `vms/NAME` or `volumes/NAME` on its host.
    #[track_caller]
    pub fn file_of(&self, path: &str) -> String {
        let object = self.get(path);
        format!("{}/agent/volumes/{}.img", host_in(&object), object["id"].as_str().unwrap())
    }
}

#[track_caller]
pub fn host_in(object: &Value) -> u32 {
    let Some(node) = object["node"].as_str() else { panic!("it has no node: {object}") };
    node.trim_start_matches('n').parse().unwrap()
}
