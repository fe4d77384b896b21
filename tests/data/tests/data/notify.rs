//! The cluster tells webhooks and mail servers when problems begin and end.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, thread};

use serde_json::Value;

use crate::harness::{Case, Cluster, User, case, stays, until};

pub const ALL: &[Case] = &[
    case!(1, each_kind_of_webhook_gets_a_test_message_and_its_url_stays_secret),
    case!(1, mail_goes_only_to_a_trusted_server_with_the_right_password).long(),
    case!(1, failed_backups_and_jobs_are_told_once_and_as_text).long(),
    case!(3, a_lost_host_begins_and_ends_across_leaders_and_an_outage_of_the_webhook).long(),
];

#[derive(Clone)]
struct Posted {
    /// The request line and the headers, in lower case.
    head: String,
    body: String,
}

/// An HTTP server that remembers what it has accepted.
#[derive(Clone)]
pub struct Webhook {
    port: u16,
    posted: Arc<Mutex<Vec<Posted>>>,
    is_down: Arc<AtomicBool>,
}

impl Webhook {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let webhook = Self { port, posted: Arc::default(), is_down: Arc::default() };
        let own = webhook.clone();
        thread::spawn(move || listener.incoming().flatten().filter_map(|stream| own.serve(&stream)).count());
        webhook
    }

    fn serve(&self, mut stream: &TcpStream) -> Option<()> {
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        while reader.read_line(&mut head).ok()? > 2 {}
        let head = head.to_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "))?;
        let mut body = String::new();
        reader.take(length.parse().ok()?).read_to_string(&mut body).ok()?;
        let is_down = self.is_down.load(Ordering::SeqCst);
        self.posted.lock().unwrap().extend((!is_down).then_some(Posted { head, body }));
        write!(stream, "HTTP/1.1 {} -\r\ncontent-length: 0\r\n\r\n", if is_down { 503 } else { 200 }).ok()
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}/{path}", self.port)
    }

    fn at(&self, path: &str) -> Vec<Posted> {
        let posted = self.posted.lock().unwrap();
        posted.iter().filter(|it| it.head.starts_with(&format!("post /{path}"))).cloned().collect()
    }

    /// The notices of this kind that the path `json` has got.
    fn notices(&self, kind: &str) -> Vec<Value> {
        let bodies = self.at("json").into_iter().map(|it| serde_json::from_str::<Value>(&it.body).unwrap());
        let all = bodies.flat_map(|body| body["notices"].as_array().unwrap().clone());
        all.filter(|notice| notice["kind"] == kind).collect()
    }

    /// Waits for the beginning of a problem, or for its end.
    #[track_caller]
    pub fn expect(&self, kind: &str, subject: &str, has_ended: bool) -> Value {
        let is_it = |it: &Value| it["subject"] == subject && it["ended_at_ms"].is_u64() == has_ended;
        until(&format!("{kind} of {subject} is told"), || self.notices(kind).iter().any(is_it));
        self.notices(kind).into_iter().find(is_it).unwrap()
    }
}

fn until_all_is_told(user: &User) {
    until("nothing is pending", || user.list("notify ls").iter().all(|it| it["pending"] == 0));
}

fn revision(user: &User) -> u64 {
    user.get("/v1/notifiers?linearizable=true")["revision"].as_u64().unwrap()
}

fn each_kind_of_webhook_gets_a_test_message_and_its_url_stays_secret(c: &Cluster) {
    let webhook = Webhook::start();
    let with_login = webhook.url("ntfy").replace("//", "//:tk_hidden@");
    c.good(format!("echo '{}' | blixard notify add plain -", webhook.url("json?token=hidden")));
    c.good(format!("blixard notify add chat --kind slack {}", webhook.url("slack/hidden")));
    c.good(format!("blixard notify add phone --kind ntfy {with_login}"));
    c.good("blixard secret rotate-key; blixard notify test plain chat phone");

    assert_eq!(webhook.notices("test")[0]["subject"], "notifier:plain");
    assert!(webhook.at("json?token=hidden ")[0].head.contains("content-type: application/json"));
    let slack: Value = serde_json::from_str(&webhook.at("slack/hidden")[0].body).unwrap();
    assert!(slack["text"].as_str().unwrap().starts_with("Test of the notifier chat\n"));
    let Posted { head, body } = &webhook.at("ntfy")[0];
    assert!(head.contains("title: test of the notifier phone") && body.contains("Nothing is wrong"));
    assert!(head.contains(&"authorization: Basic OnRrX2hpZGRlbg==".to_lowercase()), "{head}");

    webhook.is_down.store(true, Ordering::SeqCst);
    c.fails("blixard notify test plain", "status 503");
    c.fails("blixard notify add bad ftp://127.0.0.1/hidden", "must begin with");
    c.good("blixard -o json notify ls >shown; blixard audit >>shown; grep plain shown");
    c.good("! grep -rl hidden shown 1/node 1/node.log");
    assert!(!c.get("/v1/projects").to_string().contains("notifiers"));
    c.member("shop", "admin").fails("blixard notify ls", "notifier:list");
    c.good("blixard notify rm plain chat phone");
    c.fails("blixard secret rotate-key", "there are no secrets");
}

/// aiosmtpd with STARTTLS on port 2587, with TLS on 2465, and without either on 2525.
const MAIL_SERVER: &str = r#"
import logging, signal, ssl
from aiosmtpd.controller import Controller
from aiosmtpd.handlers import Mailbox
from aiosmtpd.smtp import AuthResult
logging.disable()
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("server.pem", "server.key")
def check(server, session, envelope, mechanism, data):
    return AuthResult(success=(data.login, data.password) == (b"me@example.org", b"p/w"), handled=False)
class Picky(Mailbox):
    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("gone@"):
            return "550 unknown"
        envelope.rcpt_tos.append(address)
        return "250 OK"
login = dict(authenticator=check, auth_required=True)
for port, options in [
    (2587, dict(tls_context=tls, require_starttls=True, **login)),
    (2465, dict(ssl_context=tls, auth_require_tls=False, **login)),
    (2525, {}),
]:
    Controller(Picky("mail"), "127.0.0.1", port, ready_timeout=60, server_hostname="mx", **options).start()
open("serves", "w").close()
signal.pause()
"#;

fn mail_goes_only_to_a_trusted_server_with_the_right_password(c: &Cluster) {
    let has_server = c.quietly("/usr/bin/python3 -c 'import aiosmtpd'").is_good;
    if !blixard_needs::check(has_server, "python3-aiosmtpd") || !blixard_needs::program("openssl") {
        return;
    }
    let new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    c.good(format!(
        "{new} -subj /CN=ca -keyout ca.key -out ca.pem
        {new} -subj /CN=mx -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key \
            -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    ));
    c.write("server.py", MAIL_SERVER);
    let _server = c.spawn("/usr/bin/python3 -W ignore server.py");
    c.until("test -e serves");
    let test = |url: &str, options: &str| {
        format!(
            "blixard notify add ops {url} --from 'Büro <cloud@example.org>' --to a@example.org \
            --to b@example.org {options}; blixard notify test ops"
        )
    };
    let (login, trust) = ("me%40example.org:p%2Fw@127.0.0.1", "--ca-file ca.pem");
    c.fails(test(&format!("smtp://{login}:2587"), ""), "certificate");
    c.fails(test(&format!("smtp://{login}:2525"), trust), "STARTTLS");
    c.fails(test(&format!("smtp+plain://{login}:2525"), ""), "without TLS");
    c.fails(test("smtp://me%40example.org:wrong@127.0.0.1:2587", trust), "535");
    c.good(test(&format!("smtp://{login}:2587"), trust));
    c.good(test(&format!("smtps://{login}:2465"), trust));
    c.good(test("smtp+plain://127.0.0.1:2525", ""));
    let mails = || -> Vec<String> {
        fs::read_dir("mail/new").unwrap().map(|it| fs::read_to_string(it.unwrap().path()).unwrap()).collect()
    };
    assert_eq!(mails().len(), 3);
    for mail in mails() {
        assert!(mail.contains("Subject: Blixard: Test of the notifier ops\n"), "{mail}");
        assert!(mail.contains("X-RcptTo: a@example.org, b@example.org\n"), "{mail}");
    }
    c.fails(test("smtp+plain://127.0.0.1:2525", "--to gone@example.org"), "550");
    c.good("blixard run -d --pull never --name pay --deadline 10m img exit 3");
    until("the failure is mailed", || mails().iter().any(|it| it.contains("Job default/pay has failed")));
}

fn failed_backups_and_jobs_are_told_once_and_as_text(c: &Cluster) {
    let (webhook, folder) = (Webhook::start(), "nas <!channel> \"&\"");
    c.run("--name db img serve");
    c.good(format!("mkdir '{folder}'; blixard backup target add nas \"$PWD\"/'{folder}'"));
    // A notifier also learns of the problems that began before it was added.
    c.good("blixard run -d --pull never --name pay --deadline 10m img exit 3");
    until("the job has failed", || c.get("jobs/pay")["failed"] == 1);
    c.good(format!("blixard notify add plain {}", webhook.url("json")));
    c.good(format!("blixard notify add chat --kind slack {}", webhook.url("slack")));
    assert_eq!(webhook.expect("job_failed", "job:pay", false)["project"], "default");

    c.fails(format!("mv '{folder}' away; blixard backup create vm:db"), "nas");
    assert!(
        webhook.expect("backup_failed", "vm:db", false)["detail"].as_str().unwrap().contains("<!channel>")
    );
    c.fails("blixard backup create vm:db", "nas");
    until_all_is_told(c);
    let slack: String = webhook.at("slack").into_iter().map(|it| it.body).collect();
    assert!(slack.contains("&lt;!channel&gt;") && !slack.contains('<'), "{slack}");

    c.good(format!("mv away '{folder}'; blixard backup create vm:db; blixard job rm pay"));
    webhook.expect("backup_failed", "vm:db", true);
    webhook.expect("job_failed", "job:pay", true);
    assert_eq!((webhook.notices("backup_failed").len(), webhook.notices("job_failed").len()), (2, 2));
}

pub fn leader(user: &User) -> Value {
    let nodes = user.list("node ls");
    nodes.into_iter().find(|node| node["role"] == "leader").unwrap_or_default()["name"].clone()
}

fn a_lost_host_begins_and_ends_across_leaders_and_an_outage_of_the_webhook(c: &Cluster) {
    let webhook = Webhook::start();
    c.good(format!("blixard notify add plain {}; blixard node cordon n1 n2", webhook.url("json")));
    c.run("--name web --on-node-loss restart img serve");
    c.good("blixard node uncordon n1 n2; blixard cluster transfer-leader n3");
    c.power_off(&[3]);
    let begin = webhook.expect("host_lost", "node:n3", false);
    assert!(webhook.expect("failover", "vm:web", false)["detail"].as_str().unwrap().contains("empty disk"));
    webhook.expect("failover", "vm:web", true);
    assert_eq!(c.vm("web")["phase"], "running");
    until_all_is_told(c);

    webhook.is_down.store(true, Ordering::SeqCst);
    c.boot(&[3]);
    c.until("blixard notify ls | grep 'status 503'");
    // This problem begins and ends while the webhook is down.
    c.good("blixard run -d --pull never --name pay --deadline 10m img exit 3");
    until("its beginning is pending", || c.list("notify ls")[0]["pending"] == 2);
    c.good("blixard job rm pay");
    until("its end is pending", || c.list("notify ls")[0]["pending"] == 3);
    // Other work may still be ending.
    until("failed attempts write nothing to the log", || {
        let before = revision(c);
        thread::sleep(std::time::Duration::from_secs(5));
        revision(c) == before
    });
    let next = if leader(c) == "n1" { "n2" } else { "n1" };
    c.good(format!("blixard cluster transfer-leader {next}"));
    webhook.is_down.store(false, Ordering::SeqCst);
    assert_eq!(webhook.expect("host_lost", "node:n3", true)["id"], begin["id"]);
    until_all_is_told(c);
    let count = |kind| webhook.notices(kind).len();
    stays(3, "nothing is repeated", || ["host_lost", "failover", "job_failed"].map(count) == [2; 3]);
    assert!(c.list("notify ls")[0]["failure"].is_null());
}
