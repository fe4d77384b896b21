//! What is timed. Some kinds have fewer things, because the product or the time of a run limits them.

use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use serde_json::{Map, Value, json};

use super::results::Handles::{All, One};
use super::session::{Server, Session, for_each};
use crate::raft::RaftError;
use crate::raft::cluster::{free, until};

type Part = fn(&mut Session<'_>) -> Result<(), RaftError>;

/// Each part gets a new node.
pub const PARTS: [(&str, Part); 5] = [
    ("vms", vms),
    ("storage", storage),
    ("others", others),
    ("applications", applications),
    ("sandboxes", sandboxes),
];

fn vms(it: &mut Session<'_>) -> Result<(), RaftError> {
    it.node.fill(it.count.into())?;
    it.reads(All, &["ps", "ps -q", "ps -o json", "inspect vm-*", "stats --no-stream", "events", "audit"])?;
    it.reads(All, &["wait --for ready vm-*", "volume ls --kept", "network inspect default"])?;
    it.reads(One, &["inspect vm-0", "port vm-0", "stats --no-stream vm-0", "events --filter vm=vm-0"])?;
    it.reads(One, &["ps --filter name=vm-0", "node ls", "node show n1", "quota ls", "cluster status"])?;
    it.reads(One, &["image ls", "kernel ls", "network ls", "run --dry-run img", "version"])?;
    it.gets(All, &["/metrics", "/v1/stats", "/v1/nodes/n1/drain-plan", "/v1/cluster/rebalance-plan"])?;
    it.gets(One, &["/v1/projects/default/vms?limit=1", "/v1/projects/default/vms/vm-0", "/v1/health"])?;
    it.gets(One, &["/v1/nodes", "/v1/projects", "/v1/projects/default/applications", "/v1/anomalies"])?;
    it.changes(One, &["run -d --name new -m 64M img", "restart new", "stop new", "rm new"])?;
    it.changes(All, &["update -l a=b vm-*", "restart vm-*", "stop vm-*"])?;
    it.changes(All, &["start vm-*", "rm -f vm-*"])
}

fn storage(it: &mut Session<'_>) -> Result<(), RaftError> {
    it.node.fill(1)?;
    it.creates("volume create --size 16M v-#")?;
    it.reads(All, &["volume ls", "volume inspect v-*"])?;
    it.reads(One, &["volume inspect v-0"])?;
    it.changes(One, &["run -d --name user -v v-0:/data img", "rm -f user"])?;
    it.changes(All, &["volume rm v-*"])?;
    it.at_most(1000);
    it.creates("snapshot vm-0 s-#")?;
    it.reads(All, &["snapshot ls"])?;
    it.changes(All, &["snapshot rm vm-0@s-*", "fork vm-0 f-*"])
}

fn others(it: &mut Session<'_>) -> Result<(), RaftError> {
    it.node.fill(1)?;
    it.at_most(1000);
    it.creates("run -d -p p-# --pull never img")?;
    it.reads(All, &["ps -A", "quota ls -o json"])?;
    it.creates("service create s-# --selector app=#")?;
    it.reads(All, &["service ls", "service inspect s-*"])?;
    it.changes(All, &["service rm s-*"])?;
    std::fs::write(it.work.join("value"), "a secret value").map_err(RaftError::system("write a secret"))?;
    it.creates(&format!("secret set s-# {}", it.work.join("value").display()))?;
    it.reads(All, &["secret ls"])?;
    it.changes(All, &["secret rm s-*"])?;
    it.at_most(500);
    it.creates("run --name j-# --schedule @yearly img")?;
    it.reads(All, &["job ls", "job inspect j-*"])?;
    it.changes(All, &["job pause j-*", "job rm j-*"])?;
    it.at_most(1000);
    it.creates("image tag img i-#")?;
    it.reads(All, &["image ls -q"])?;
    it.changes(All, &["image rm i-*"])
}

fn applications(it: &mut Session<'_>) -> Result<(), RaftError> {
    it.node.fill(0)?;
    it.at_most(1000);
    let (count, work) = (it.count, it.work.clone());
    let write = |name: &str, file: Value| {
        let path = work.join(name);
        std::fs::write(&path, file.to_string()).map_err(RaftError::system("write a file"))?;
        Ok::<_, RaftError>(path.display().to_string())
    };
    let entries =
        |entry: Value| Map::from_iter((0..count).map(|number| (format!("s{number}"), entry.clone())));
    // The simulated agent reports the state that the health check names.
    let compose = |name, version: &str| {
        let check = json!({"test": ["CMD", "healthy"]});
        let service = json!({"image": "img", "mem_limit": "64m", "command": version, "healthcheck": check});
        write(name, json!({"name": "shop", "services": entries(service)}))
    };
    let (first, changed) = (compose("first.yaml", "one")?, compose("changed.yaml", "two")?);
    let line = |file: &str, words: &str| format!("compose -f {file} {words}");
    it.changes(All, &[&line(&first, "up -d")])?;
    it.reads(All, &[&line(&first, "up -d --wait"), &line(&first, "ps"), &line(&first, "config")])?;
    for words in ["up -d", "restart", "stop", "start", "down"] {
        it.changes(All, &[&line(&changed, words)])?;
    }
    let vm = json!({"image": "img", "memory": "64M", "disk": "64M"});
    let file = write("app.json", json!({"name": "app", "vms": entries(vm)}))?;
    it.changes(All, &[&format!("apply -f {file}")])?;
    it.reads(All, &[&format!("apply --prune -f {file}"), &format!("diff -f {file}")])?;
    it.changes(All, &[&format!("delete -f {file}")])?;
    let vm = json!({"image": "img", "memory": "64M", "disk": "64M", "replicas": count});
    let file = write("replicas.json", json!({"name": "web", "vms": {"web": vm}}))?;
    it.changes(All, &[&format!("apply -f {file}"), "scale web=0"])
}

/// The gateway for E2B's SDKs, which ends when this is dropped.
struct Gateway(Child);

impl Drop for Gateway {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn serve(it: &Session<'_>) -> Result<(Gateway, Server), RaftError> {
    let (node, address) = (free()?, free()?);
    it.run(&format!("cluster init --address {node}"))?;
    let key = it.client.text(&["-q", "token", "create", "--role", "user", "--project", "default", "sdk"])?;
    let mut command = Command::new(&it.client.program);
    command.args(["-H", &format!("https://{node}"), "sandbox", "serve", "--listen", &address.to_string()]);
    command.args(["--memory", "64M", "--disk", "64M", "--key-file"]).arg(it.work.join("sandbox.key"));
    let gateway =
        Gateway(command.stdout(Stdio::null()).spawn().map_err(RaftError::system("start the gateway"))?);
    let server = Server { address, key: key.trim().to_owned() };
    until("the gateway answers", || server.ask("GET", "/health", &Value::Null).ok())?;
    Ok((gateway, server))
}

/// The requests that the SDKs send for these calls.
fn sandboxes(it: &mut Session<'_>) -> Result<(), RaftError> {
    it.node.fill(0)?;
    let ((_gateway, server), ids) = (serve(it)?, Mutex::new(vec![]));
    let get = |path: &str| server.ask("GET", path, &Value::Null);
    it.time("SDK create", All, 1, |it| {
        for_each(it.count, |number| {
            let request =
                json!({"templateID": "img", "timeout": 3600, "metadata": {"n": number.to_string()}});
            let (_, body) = server.ask("POST", "/sandboxes", &request)?;
            let created: Value = serde_json::from_str(&body).unwrap_or_default();
            ignore_poison(ids.lock())
                .extend(created.get("sandboxID").and_then(Value::as_str).map(str::to_owned));
            Ok(())
        })
    })?;
    it.time("SDK list, all pages", All, 1, |_| {
        let mut path = Some("/v2/sandboxes".to_owned());
        while let Some((head, _)) = path.as_deref().map(get).transpose()? {
            let token = head.lines().find_map(|line| line.strip_prefix("x-next-token: "));
            path = token.map(|token| format!("/v2/sandboxes?nextToken={token}"));
        }
        Ok(())
    })?;
    it.time("SDK list by metadata", All, 3, |_| get("/v2/sandboxes?metadata=n%3D0").map(drop))?;
    it.time("SDK list_snapshots", One, 3, |_| get("/snapshots").map(drop))?;
    let ids = ignore_poison(ids.into_inner());
    let one = format!("/sandboxes/{}", ids.first().map_or("", String::as_str));
    it.time("SDK get_info", One, 3, |_| get(&one).map(drop))?;
    it.time("SDK get_metrics", One, 1, |_| get(&format!("{one}/metrics")).map(drop))?;
    for (call, action) in [("SDK connect", "connect"), ("SDK set_timeout", "timeout")] {
        let (path, body) = (format!("{one}/{action}"), json!({"timeout": 3600}));
        it.time(call, One, 3, |_| server.ask("POST", &path, &body).map(drop))?;
    }
    it.time("SDK kill", All, 1, |it| {
        for_each(it.count, |number| {
            let id = ids.get(number as usize).map_or("", String::as_str);
            server.ask("DELETE", &format!("/sandboxes/{id}"), &Value::Null).map(drop)
        })
    })
}
