//! `gantry console`: serves the web console on a local port, and prints links that log in.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use gantry_client::Config;
use gantry_model::ApiError;
use gantry_web::Proxy;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output;
use crate::workflows::browser;

/// A fixed port keeps bookmarks and the browser's settings valid.
const DEFAULT_PORT: u16 = 7680;

// Arguments of `gantry console`.
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// Local port to listen on, or 0 for a free one [default: 7680, or a free one if that is in use]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Local IP address to listen on; connections to it are not encrypted
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    address: IpAddr,
    /// Print the link without opening a browser
    #[arg(long)]
    no_browser: bool,
    /// Serve the console's files from this directory instead of the cluster, for development
    #[arg(long, value_name = "DIR")]
    assets: Option<PathBuf>,
}

/// Serves the console until it is interrupted.
pub async fn run(global: &Global, args: ConsoleArgs) -> Outcome {
    if let Some(dir) = args.assets.as_ref().filter(|dir| !dir.join("index.html").is_file()) {
        let error = ApiError::not_found(dir.display().to_string(), "contains no index.html");
        return Err(error.hint("run `npm run build` in control-plane/console").into());
    }
    let listener = listen(args.address, args.port).await?;
    let proxy = Proxy::open(&Config::from(global), listener.local_addr()?, args.assets).await?;
    if !args.address.is_loopback() {
        output::note("warning: the network can read and take over sessions on this address; prefer an SSH tunnel");
    }
    output::note(&format!(
        "This link logs in with your credentials, once and within {} minutes. Press Enter for another, or Ctrl-C to stop.",
        Proxy::LINK_LIFETIME_MINUTES
    ));
    output::emit(&format!("{}\n", proxy.link(None)))?;
    if !args.no_browser {
        open_browser(&proxy);
    }
    let ((), ()) = tokio::join!(proxy.serve(listener), print_links(&proxy));
    Ok(())
}

async fn listen(ip: IpAddr, port: Option<u16>) -> Result<TcpListener, ApiError> {
    let address = SocketAddr::new(ip, port.unwrap_or(DEFAULT_PORT));
    let listener = match TcpListener::bind(address).await {
        Err(error) if port.is_none() && error.kind() == ErrorKind::AddrInUse => TcpListener::bind((ip, 0)).await,
        bound => bound,
    };
    listener.map_err(|error| {
        let reason = format!("failed to listen: {}", error.kind());
        ApiError::conflict(address.to_string(), reason).hint("use another --port or --address")
    })
}

/// Prints a link for each line of the standard input, until that ends or the output is closed.
async fn print_links(proxy: &Proxy) {
    // Reading the terminal would stop a background job.
    if rustix::termios::tcgetpgrp(std::io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp()) {
        return;
    }
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Ok(Some(_)) = lines.next_line().await {
        if output::emit(&format!("{}\n", proxy.link(None))).is_err() {
            return;
        }
    }
}

/// Other users can read the browser's command line, so it gets a link that works only for this user.
fn open_browser(proxy: &Proxy) {
    match browser::program() {
        Some(program) => browser::open(&program, &proxy.link(Some(rustix::process::geteuid().as_raw()))),
        None => output::note("There is no desktop here. From another machine, forward the port with `ssh -L`."),
    }
}
