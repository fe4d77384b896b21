//! `sandbox serve`: the gateway for E2B's SDKs.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use blixard_sandbox::{Server, Settings, StartError, Transport};
use clap::{Args, Subcommand};

use crate::error::CliError;
use crate::local::signals::interrupted;
use crate::options::builder::BuilderOptions;
use crate::output::printable;
use crate::remote::context::Context;
use crate::units;

/// `sandbox …`
#[derive(Debug, Subcommand)]
pub enum SandboxCommand {
    /// Serve E2B's API, so that programs written for its SDKs run their sandboxes in this cluster
    ///
    /// The gateway needs the TLS port of a node, as in `--host https://192.0.2.1:7440`, and no token. Each
    /// caller's API key is a Blixard token. Its sandboxes belong to the project of this token, or to
    /// --project if the token is valid in several.
    Serve(Box<ServeOptions>),
}

/// Options of `sandbox serve`.
#[derive(Debug, Args)]
pub struct ServeOptions {
    /// Address of the gateway
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:7450")]
    listen: SocketAddr,
    /// PEM file with a certificate, followed by its chain
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the key of the certificate
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Serve without TLS at an address other than loopback, for example behind a proxy
    #[arg(long, conflicts_with = "tls_cert")]
    plain_http: bool,
    /// Domain whose names lead to the gateway; a port of a sandbox is then PORT-ID.DOMAIN
    #[arg(long, value_name = "DOMAIN[:PORT]", value_parser = parse_domain)]
    domain: Option<String>,
    /// File with the key for access tokens [default: ~/.local/state/blixard/sandbox.key]
    ///
    /// The first start creates it. Gateways behind one address need the same key.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Image or suspended VM for sandboxes that name no template [default: the one named base]
    #[arg(long, value_name = "NAME")]
    template: Option<String>,
    /// vCPUs of sandboxes that name none [default: that of the project]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=32))]
    cpus: Option<u8>,
    /// Memory of sandboxes that name none [default: that of the project]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_mib_u32)]
    memory: Option<u32>,
    /// Disk of sandboxes [default: that of the project]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_mib)]
    disk: Option<u64>,
    #[command(flatten)]
    builder: BuilderOptions,
}

/// `sandbox`.
pub async fn sandbox(context: &Context, command: SandboxCommand) -> Result<u8, CliError> {
    let SandboxCommand::Serve(options) = command;
    let output = context.output;
    let settings = Settings {
        node: context.client.host().clone(),
        listen: options.listen,
        transport: match options.tls_cert.zip(options.tls_key) {
            Some((certificate, key)) => Transport::Tls { certificate, key },
            None if options.plain_http => Transport::Plain,
            None => Transport::Loopback,
        },
        key_file: options.key_file.map_or_else(default_key_file, Ok)?,
        domain: options.domain,
        project: context.project.clone(),
        template: options.template,
        vcpus: options.cpus,
        memory_mib: options.memory,
        disk_mib: options.disk,
        builder: options.builder.settings(),
        log: Arc::new(move |line| output.note(&printable(line))),
    };
    // The runtime of the command line has only one thread.
    // A thread for each of hundreds of processors would only cost memory.
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(16);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    let runtime = runtime.map_err(|error| CliError::local("cannot start the async runtime", error))?;
    let served = runtime.spawn(async move {
        let server = Server::bind(settings).await.map_err(explain)?;
        output.line(&server.url())?;
        server.serve().await;
        Ok(0)
    });
    let result = tokio::select! {
        ended = served => ended.unwrap_or_else(|error| Err(CliError::local("the gateway failed", error.into()))),
        () = interrupted() => Ok(0),
    };
    runtime.shutdown_background();
    result
}

fn default_key_file() -> Result<PathBuf, CliError> {
    let folder = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = folder("XDG_STATE_HOME").or_else(|| Some(folder("HOME")?.join(".local/state")));
    state.map(|state| state.join("blixard/sandbox.key")).ok_or_else(|| CliError::Usage {
        message: "there is no folder for the gateway's key, because HOME is not set".into(),
        suggestion: "name a file with --key-file".into(),
    })
}

fn parse_domain(text: &str) -> Result<String, String> {
    let (name, port) = text.split_once(':').unwrap_or((text, "443"));
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_valid = name.split('.').all(is_label) && port.parse::<u16>().is_ok();
    is_valid.then(|| text.to_lowercase()).ok_or_else(|| "expected a name such as sandbox.example.org".into())
}

fn explain(error: StartError) -> CliError {
    let (message, suggestion) = match error {
        StartError::Io { what, source } => return CliError::local(what, source),
        StartError::NoTokens(_) => (
            error.to_string(),
            "add --host https://ADDRESS:7440; `blixard node ls` shows the address, and `blixard cluster init` \
             opens the port",
        ),
        StartError::Exposed(_) => {
            (error.to_string(), "add --tls-cert and --tls-key, or --plain-http if the network is private")
        }
    };
    CliError::Usage { message, suggestion: suggestion.into() }
}
