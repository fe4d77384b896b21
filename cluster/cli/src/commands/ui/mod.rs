//! `ui`: serves the web console on this computer, and passes its requests on to the node.

mod gate;
mod peer;
mod server;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use blixard_api::client;
use blixard_api::{ProjectStr, endpoint};
use clap::Args;
use tokio::net::{TcpListener, TcpSocket};

use self::gate::{Gate, secret};
use self::server::Server;
use crate::error::CliError;
use crate::local::signals::interrupted;
use crate::remote::context::Context;

/// Options of `ui`.
#[derive(Debug, Args)]
pub struct UiOptions {
    /// Port at 127.0.0.1 [default: a free one]
    ///
    /// With a fixed port, `ssh -L PORT:127.0.0.1:PORT HOST` makes the link work on another computer.
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Only print the link
    #[arg(long)]
    no_open: bool,
}

/// `ui`. `project` is the one that the user has named.
pub async fn ui(
    context: &Context,
    project: Option<&ProjectStr>,
    options: &UiOptions,
) -> Result<u8, CliError> {
    // A wrong address or token is easier to correct here than in the browser.
    context.client.call(endpoint::GetVersion.at([])).await?;
    let port = options.port.unwrap_or(0);
    let failed =
        |error| CliError::local(format!("cannot listen at 127.0.0.1:{port}; choose another --port"), error);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let query = project.map(|name| format!("?project={name}")).unwrap_or_default();
    // Another program may have had a fixed port before, and have left a script in the browser. A new name
    // makes the console a new origin, which that script cannot reach.
    let (site, _reserved) = match options.port {
        Some(_) => {
            let name = format!("{:012x}.localhost", client::random()? >> 80);
            (format!("{name}:{}", address.port()), reserve_ipv6(address.port()).map_err(failed)?)
        }
        None => (address.to_string(), None),
    };
    let code = secret()?;
    let server = Arc::new(Server {
        client: context.client.clone(),
        output: context.output,
        page: format!("http://{site}{}{query}", blixard_ui::ROOT),
        gate: Mutex::new(Gate::new(secret()?, code.clone())),
    });
    context.note(&format!("This is the console for the node at {}.", context.client.host()));
    context.note("Open this link, which works once. The console runs until you press Ctrl-C.");
    context.output.line(&server.link(&code))?;
    if let Some(browser) = browser().filter(|_| !options.no_open) {
        let mut command = Command::new(&browser);
        command.arg(server.link(&code)).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // A browser that is started here must not get the token, nor end with Ctrl-C.
        std::os::unix::process::CommandExt::process_group(command.env_remove("BLIXARD_TOKEN"), 0);
        if let Err(error) = command.spawn() {
            context.note(&format!("cannot open a browser with {browser}: {error}"));
        }
    }
    tokio::select! {
        () = server.serve(listener) => {}
        () = interrupted() => {}
    }
    Ok(0)
}

/// Browsers try `::1` first for a name below `localhost`, so no other program may listen there.
fn reserve_ipv6(port: u16) -> io::Result<Option<TcpSocket>> {
    let Ok(socket) = TcpSocket::new_v6() else { return Ok(None) };
    match socket.bind((Ipv6Addr::LOCALHOST, port).into()) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(None),
        bound => bound.map(|()| Some(socket)),
    }
}

/// The program that opens links. Under sudo there is none, because the browser would run as root.
fn browser() -> Option<String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let desktop =
        || variable("WAYLAND_DISPLAY").or_else(|| variable("DISPLAY")).map(|_| "xdg-open".to_owned());
    variable("BROWSER").or_else(desktop).filter(|_| variable("SUDO_UID").is_none())
}
