//! A real node with a simulated agent, and a shell with the real command line.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use blixard_agent_api::Phase;
use blixard_tests::kernel::fake_kernel;
use blixard_tests::patience::Patience;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::guest::WorkloadExit;
use serde_json::Value;

use super::{BUNDLE, command_line};

pub const SHOP: &str = "name: shop
services:
  db: {image: img, command: serve, volumes: ['./pgdata:/var/lib/postgresql/data:copy']}
  web: {image: img, command: serve, depends_on: [db]}";

/// A process that is killed when this is dropped.
pub struct Process(Child);

impl Process {
    pub fn wait(mut self) -> i32 {
        self.0.wait().unwrap().code().unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

pub struct Host {
    pub name: String,
    node: Option<Process>,
    command: Command,
    pub agent: SimAgent,
    pub folder: tempfile::TempDir,
}

pub fn free_address() -> String {
    format!("127.0.0.1:{}", blixard_tests::ports::claim().unwrap().start)
}

#[track_caller]
pub fn until(what: &str, holds: impl Fn() -> bool) {
    let mut patience = Patience::new(Duration::from_secs(120));
    while !holds() {
        assert!(!patience.is_over(), "{what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The voters `n1`, `n2` and `n3`. The first one creates the cluster with `options`.
pub fn three(options: &[&str]) -> Vec<Host> {
    let mut hosts = vec![Host::first(&[&["--address", &free_address()], options].concat())];
    for name in ["n2", "n3"] {
        let token = hosts[0].good("blixard -q cluster token create 2>/dev/null");
        hosts.push(Host::start(name, &["--address", &free_address(), "--join", token.trim()]));
    }
    for host in &hosts {
        until("all vote", || host.get("/v1/cluster")["voters"].as_array().is_some_and(|all| all.len() == 3));
        until("it has a lease", || host.get(&format!("/v1/nodes/{}", host.name))["leased"] == true);
    }
    hosts
}

impl Host {
    pub fn start(name: &str, options: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(command_line(), folder.path().join("blixard")).unwrap();
        fs::write(folder.path().join("init"), "an init program").unwrap();
        let agent = SimAgent::start(&folder.path().join("agent"), Manner::Prompt).unwrap();
        let mut node = Command::new(BUNDLE);
        node.arg0("blixard-node").args(["--name", name]).args(options).stderr(Stdio::null());
        for option in ["state", "agent", "socket", "init"] {
            node.arg(format!("--{option}")).arg(folder.path().join(option));
        }
        let mut host = Self { name: name.to_owned(), node: None, command: node, agent, folder };
        host.start_again();
        host
    }

    pub fn kill(&mut self) {
        self.node = None;
    }

    pub fn start_again(&mut self) {
        self.node = Some(Process(self.command.spawn().unwrap()));
        until("the node serves", || {
            self.shell(&format!("blixard node show {}", self.name)).1.contains("\"room\"")
        });
    }

    /// The body of the response.
    pub fn request(&self, method: &str, path: &str, body: &[u8]) -> Value {
        let mut stream = UnixStream::connect(self.folder.path().join("socket")).unwrap();
        let head = format!("{method} {path} HTTP/1.1\r\nHost: node\r\nConnection: close");
        write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
        stream.write_all(body).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    pub fn get(&self, path: &str) -> Value {
        self.request("GET", path, &[])
    }

    /// Lets the workload of a VM end with success.
    pub fn finish(&self, vm: &str) {
        self.finish_quietly(vm);
        self.good(&format!("blixard wait {vm}"));
    }

    /// The same for a VM that may be removed at once.
    pub fn finish_quietly(&self, vm: &str) {
        let id = self.vm(vm)["id"].as_str().unwrap().parse().unwrap();
        self.agent.happen(id, |vm| (vm.phase, vm.workload) = (Phase::Stopped, Some(WorkloadExit::Code(0))));
    }

    pub fn vm(&self, name: &str) -> Value {
        self.get(&format!("/v1/projects/default/vms/{name}"))
    }

    /// The node `n1` of a new cluster, with a kernel, the image `img` and the file [`SHOP`].
    pub fn first(options: &[&str]) -> Self {
        let host = Self::start("n1", options);
        host.write("kernel", fake_kernel());
        host.good("echo 6.1.0-test >release; tar -cf all.tar kernel release");
        host.good("blixard image import all.tar --name img --common");
        let tar = fs::read(host.folder.path().join("all.tar")).unwrap();
        assert_eq!(host.request("POST", "/v1/kernels?name=default", &tar)["name"], "default");
        host.write("compose.yaml", SHOP);
        host
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.folder.path().join(name), content).unwrap();
    }

    fn script(&self, script: &str) -> Command {
        let folder = self.folder.path();
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("PATH=$PWD:$PATH; exec 2>&1; {script}")]).current_dir(folder);
        shell.env("HOME", folder).env("BLIXARD_HOST", folder.join("socket"));
        shell
    }

    pub fn spawn(&self, command: &str) -> Process {
        Process(self.script(&format!("exec {command}")).spawn().unwrap())
    }

    #[track_caller]
    pub fn fails(&self, script: &str, reason: &str) {
        let (is_good, output) = self.shell(script);
        assert!(!is_good && output.contains(reason), "{reason}: {output}");
    }

    /// Returns whether the script succeeded, and all its output.
    pub fn shell(&self, script: &str) -> (bool, String) {
        let output = self.script(script).output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }

    #[track_caller]
    pub fn good(&self, script: &str) -> String {
        let (is_good, output) = self.shell(script);
        assert!(is_good, "{script}: {output}");
        output
    }

    pub fn list(&self, words: &str) -> Vec<Value> {
        serde_json::from_str(&self.good(&format!("blixard -o json {words}"))).unwrap()
    }

    /// The VM of each kept disk.
    pub fn kept(&self) -> Vec<String> {
        let line = |disk: &Value| disk["vm_name"].as_str().unwrap().to_owned();
        self.list("volume ls --kept").iter().map(line).collect()
    }

    /// Checks that a command fails for this reason, and leaves all VMs as they are.
    pub fn refuses(&self, script: &str, reason: &str) {
        let vms = || {
            self.list("ps -a")
                .iter()
                .map(|vm| format!("{} {}", vm["id"], vm["generation"]))
                .collect::<Vec<_>>()
        };
        let before = vms();
        self.fails(script, reason);
        assert_eq!(vms(), before);
    }
}
