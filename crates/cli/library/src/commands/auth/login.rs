//! `gantry auth login`: signs in through the cluster's OpenID Connect provider.
//!
//! **Invariant:** nothing is sent to a server whose CA the user has not named, now or earlier. There is no prompt to accept an
//! unknown one: a false server could relay the sign-in and keep the session.

use std::time::Duration;

use clap::Args;
use gantry_client::session::Target;
use gantry_client::{Client, Config, Context};
use gantry_env::{Env, System};
use gantry_model::system_ports::SERVER_PORT;
use gantry_model::{ApiError, ErrorCode, Timestamp};
use gantry_pki::CaDigest;
use gantry_proto::api::{Empty, FinishSignInReply, FinishSignInRequest, StartSignInReply, StartSignInRequest};
use gantry_web::Callback;
use serde_json::json;

use super::tools;
use crate::address;
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, age};
use crate::workflows::browser;

/// That of kubelogin, so that both need one redirect URI at the provider.
const CALLBACK_PORT: u16 = 8000;

/// The shortest time between two polls for a device code.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// What `slow_down` adds to that time (RFC 8628, section 3.5).
const SLOW_DOWN: Duration = Duration::from_secs(5);

// Arguments of `gantry auth login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Address of a server [default: that of the last sign-in]
    #[arg(value_name = "HOST:PORT")]
    address: Option<String>,
    /// Root that `gantry cluster ca status` shows to an admin [default: the CA in GANTRY_CA, or else that of the context]
    #[arg(long, value_name = "DIGEST")]
    ca_digest: Option<CaDigest>,
    /// Provider to sign in with [default: that of the last sign-in, or the only one]
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// Confirm a code in a browser on any device, which is the default without a desktop; the servers must allow it
    #[arg(long, conflicts_with_all = ["no_browser", "port"])]
    device: bool,
    /// Print the link for a browser on this machine without opening it
    #[arg(long)]
    no_browser: bool,
    /// Port on localhost to which the provider redirects the browser [default: 8000]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Do not configure kubectl, Helm, Podman and skopeo
    #[arg(long)]
    no_configure: bool,
}

/// Signs in, and replaces the context's previous session.
pub async fn run(global: &Global, args: &LoginArgs) -> Outcome {
    let config = Config::from(global);
    let target = target(&config, args)?;
    let roots = trusted_roots(&config, args, &target)?;
    target.check_overwrite(&config, roots.first().copied())?;
    let servers = match args.address {
        Some(_) => None,
        None => Context::servers(&config).ok(),
    };
    let mut client = Client::pinned(servers.unwrap_or_else(|| vec![target.server.clone()]), &roots)?;
    let has_browser = args.no_browser || args.port.is_some() || browser::program().is_some();
    let reply = match has_browser && !args.device {
        true => with_browser(&client, &target, args).await?,
        false => with_device_code(&client, &target).await?,
    };
    let previous = Client::with_session(&config);
    let dir = client.save_session(&config, &target, &reply).await?;
    if let Ok(previous) = previous {
        // It has usually ended, and otherwise expires.
        let _ = previous.login().sign_out(&Empty {}).await;
    }
    for warning in &reply.warnings {
        output::warn(warning);
    }
    if !args.no_configure {
        tools::configure(&client, &target.server, &dir).await;
    }
    if config.has_token() {
        output::warn("GANTRY_ACCESS_TOKEN is set, and takes precedence over this session");
    }
    let json = json!({"user": reply.user, "groups": reply.groups, "expires_at": reply.expires_at_ms});
    let end = age::until(System.now(), Timestamp(reply.expires_at_ms));
    global.print(&reply.user, &json, || {
        format!(
            "Signed in to cluster {} as {}. The session ends {end}.\n",
            reply.cluster_name, reply.user
        )
    })
}

fn target(config: &Config, args: &LoginArgs) -> Result<Target, ApiError> {
    let given = args.address.as_ref().or(config.servers.first());
    let mut target = match given {
        Some(server) => Target {
            server: address::with_port(server, SERVER_PORT),
            provider: String::new(),
        },
        None => Target::read(config).ok_or_else(|| {
            ApiError::invalid("sign-in", "needs the address of a server the first time")
                .hint("run `gantry auth login HOST:PORT --ca-digest DIGEST`")
        })?,
    };
    if let Some(provider) = &args.provider {
        target.provider.clone_from(provider);
    }
    Ok(target)
}

fn trusted_roots(config: &Config, args: &LoginArgs, target: &Target) -> Result<Vec<CaDigest>, ApiError> {
    if let Some(digest) = args.ca_digest {
        return Ok(vec![digest]);
    }
    config.roots().map_err(|error| {
        let reason = format!("cannot be verified without its CA ({}: {})", error.object, error.reason);
        ApiError::invalid(format!("server {}", target.server), reason)
            .hint("add --ca-digest with the root that `gantry cluster ca status` shows to an admin")
    })
}

/// Starts a flow. An empty `redirect_uri` selects a device code.
async fn start(client: &Client, target: &Target, redirect_uri: &str) -> Result<StartSignInReply, ApiError> {
    let request = StartSignInRequest {
        provider: target.provider.clone(),
        redirect_uri: redirect_uri.to_string(),
    };
    let flow = client.login().start_sign_in(&request).await?;
    // The program that opens links also opens files, and has options.
    if !flow.url.starts_with("https://") && !flow.url.starts_with("http://") {
        return Err(ApiError::internal(
            "server",
            format!("has returned the invalid link {:?}", flow.url),
        ));
    }
    Ok(flow)
}

async fn with_browser(client: &Client, target: &Target, args: &LoginArgs) -> Result<FinishSignInReply, ApiError> {
    let port = args.port.unwrap_or(CALLBACK_PORT);
    let failed = |error: std::io::Error| {
        ApiError::conflict(
            format!("localhost:{port}"),
            format!("failed to listen: {}", error.kind()),
        )
        .hint("use another --port that the provider allows as a redirect URI, or --device if the servers allow it")
    };
    let callback = Callback::bind(port).await.map_err(failed)?;
    let redirect_uri = format!("http://localhost:{port}");
    let flow = start(client, target, &redirect_uri).await?;
    output::note(&format!("Sign in with a browser on this machine:\n  {}", flow.url));
    if let Some(program) = browser::program().filter(|_| !args.no_browser) {
        browser::open(&program, &flow.url);
    }
    let receiving = callback.receive(&flow.state, rustix::process::geteuid().as_raw());
    let callback_query = before_expiry(&flow, receiving).await?.map_err(failed)?;
    let request = FinishSignInRequest {
        provider: flow.provider,
        redirect_uri,
        flow_secret: flow.flow_secret,
        callback_query,
    };
    client.login().finish_sign_in(&request).await
}

async fn with_device_code(client: &Client, target: &Target) -> Result<FinishSignInReply, ApiError> {
    let flow = start(client, target, "").await?;
    output::note(&format!(
        "Sign in on any device, with the code {}:\n  {}",
        flow.user_code, flow.url
    ));
    before_expiry(&flow, poll(client, &flow)).await?
}

/// Waits until the user has confirmed or refused the device code. A failover or a busy server only slows it down.
async fn poll(client: &Client, flow: &StartSignInReply) -> Result<FinishSignInReply, ApiError> {
    let request = FinishSignInRequest {
        provider: flow.provider.clone(),
        flow_secret: flow.flow_secret.clone(),
        ..FinishSignInRequest::default()
    };
    let mut interval = Duration::from_millis(flow.interval_ms).max(POLL_INTERVAL_MIN);
    loop {
        tokio::time::sleep(interval).await;
        match client.login().finish_sign_in(&request).await {
            Ok(reply) if !reply.token.is_empty() => return Ok(reply),
            Ok(reply) if reply.slow_down => interval += SLOW_DOWN,
            Ok(_) => {}
            Err(error)
                if matches!(
                    error.code,
                    ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Exhausted
                ) =>
            {
                output::note(&format!("{error}; retrying"));
                interval += SLOW_DOWN;
            }
            Err(error) => return Err(error),
        }
    }
}

async fn before_expiry<T>(flow: &StartSignInReply, waiting: impl Future<Output = T>) -> Result<T, ApiError> {
    let result = tokio::time::timeout(Duration::from_millis(flow.timeout_ms), waiting).await;
    result.map_err(|_| {
        ApiError::new(ErrorCode::Timeout, "sign-in", "was not completed in time").hint("run the command again")
    })
}
