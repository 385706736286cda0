//! `gantry notify`: manages the channels on which the cluster reports its problems.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use gantry_client::{Client, reply_of};
use gantry_env::{Env, System};
use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_proto::api::notifications_client::NotificationsClient;
use gantry_proto::api::{AddChannelRequest, ChannelRequest, ChannelSummary, ChannelType, Empty};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Format, Table, age};
use crate::prompt::{read_option_file, read_secret};
use crate::workflows::batch;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Add a webhook, Slack, ntfy or email channel
    Add(Box<AddArgs>),
    /// List channels and the problems that are not resolved (credentials are not shown)
    #[command(visible_alias = "list")]
    Ls,
    /// Remove one or more channels
    #[command(visible_alias = "remove")]
    Rm {
        /// Channel names
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Send a test notification
    Test {
        /// Channel names [default: all channels]
        #[arg(value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Channel name
    name: String,
    /// https://HOST/PATH, smtp://[USER@]HOST[:PORT] (STARTTLS) or smtps://[USER@]HOST[:PORT]; '-' reads it from stdin
    url: String,
    /// Message format [default: from the URL, or else webhook]
    #[arg(long = "type", value_name = "TYPE")]
    channel_type: Option<Type>,
    /// Email recipient (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    to: Vec<String>,
    /// Email sender [default: the URL's user]
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Send email without STARTTLS, to a local relay that needs no password
    #[arg(long)]
    no_tls: bool,
    /// File with the password of the URL's user ('-' for stdin)
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// File with a bearer token ('-' for stdin)
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// File with the secret that signs requests ('-' for stdin) [default: generate one]
    #[arg(long, value_name = "FILE")]
    signing_secret_file: Option<PathBuf>,
    /// CA certificates to trust instead of the system's, in PEM form
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// How long an outage must last to be sent, and a problem be absent to be resolved [default: 15s]
    #[arg(long, value_name = "DURATION")]
    delay: Option<DurationMs>,
    /// Minimum time between two messages [default: 1m]
    #[arg(long, value_name = "DURATION")]
    interval: Option<DurationMs>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Type {
    /// JSON, as in Standard Webhooks
    Webhook,
    /// Slack and compatible chats
    Slack,
    /// An ntfy topic
    Ntfy,
    /// Email over SMTP
    Email,
}

/// Runs a `gantry notify` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    let api = NotificationsClient::new(client.channel().await?);
    let request = |name: &str| ChannelRequest { name: name.to_string() };
    match command {
        Command::Add(args) => {
            let request = add_request(&args)?;
            let reply = reply_of(api.clone().add_channel(request).await)?;
            show_added(global, &args.name, &reply.signing_secret)
        }
        Command::Ls => list(global, &reply_of(api.clone().list_channels(Empty {}).await)?.channels),
        Command::Rm { names } => {
            let remove = async |name: &str| -> Result<String, ApiError> {
                reply_of(api.clone().remove_channel(request(name)).await)?;
                Ok(format!("{name}\n"))
            };
            batch::for_each(&names, remove).await
        }
        Command::Test { mut names } => {
            if names.is_empty() {
                let channels = reply_of(api.clone().list_channels(Empty {}).await)?.channels;
                names.extend(channels.into_iter().map(|channel| channel.name));
            }
            if names.is_empty() {
                let error = ApiError::not_found("cluster", "has no notification channel");
                return Err(error.hint("add one with `gantry notify add NAME URL`").into());
            }
            let test = async |name: &str| -> Result<String, ApiError> {
                reply_of(api.clone().test_channel(request(name)).await)?;
                Ok(format!("{name}: the receiver has accepted a test notification\n"))
            };
            batch::for_each(&names, test).await
        }
    }
}

fn add_request(args: &AddArgs) -> Result<AddChannelRequest, ApiError> {
    let channel_type = match args.channel_type {
        None => ChannelType::Unspecified,
        Some(Type::Webhook) => ChannelType::Webhook,
        Some(Type::Slack) => ChannelType::Slack,
        Some(Type::Ntfy) => ChannelType::Ntfy,
        Some(Type::Email) => ChannelType::Email,
    };
    Ok(AddChannelRequest {
        name: args.name.clone(),
        channel_type: channel_type.into(),
        url: match args.url.as_str() {
            "-" => read_secret("URL", false)?,
            url => url.to_string(),
        },
        password: read_option_file(args.password_file.as_deref(), "password")?,
        token: read_option_file(args.token_file.as_deref(), "token")?,
        signing_secret: read_option_file(args.signing_secret_file.as_deref(), "signing secret")?,
        ca_pem: read_option_file(args.ca_file.as_deref(), "CA certificate")?,
        sender: args.from.clone().unwrap_or_default(),
        recipients: args.to.clone(),
        plaintext: args.no_tls,
        delay_ms: args.delay.map(|delay| delay.0),
        interval_ms: args.interval.map(|interval| interval.0),
    })
}

fn show_added(global: &Global, name: &str, secret: &str) -> Outcome {
    let json = json!({ "name": name, "signing_secret": (!secret.is_empty()).then_some(secret) });
    output::note(&format!(
        "Added channel {name}. Try it with `gantry notify test {name}`."
    ));
    if !secret.is_empty() {
        output::note("The receiver can verify signatures with this secret, which is not shown again:");
    }
    let human = || output::lines((!secret.is_empty()).then_some(secret));
    Ok(output::object(global.output, name, &json, human)?)
}

fn list(global: &Global, channels: &[ChannelSummary]) -> Outcome {
    let now = System.now();
    let mut table = Table::new(&["NAME", "TYPE", "RECEIVER", "LAST SENT", "STATUS"]).wide(&["DELAY", "INTERVAL"]);
    for channel in channels {
        let type_name = channel.channel_type().as_str_name();
        let type_name = type_name.trim_start_matches("CHANNEL_TYPE_").to_lowercase();
        let receiver = match channel.recipients.as_slice() {
            [] => channel.origin.clone(),
            recipients => format!("{} via {}", recipients.join(","), channel.origin),
        };
        let sent_at = channel.sent_at_ms.map(Timestamp);
        let status = match (channel.failure.as_str(), channel.pending) {
            ("", 0) => "idle".to_string(),
            ("", pending) => format!("{pending} pending"),
            (failure, pending) => format!("{pending} pending, retrying: {failure}"),
        };
        let delay = DurationMs(channel.delay_ms).to_string();
        let interval = DurationMs(channel.interval_ms).to_string();
        let json = json!({
            "name": channel.name, "type": type_name, "origin": channel.origin, "recipients": channel.recipients,
            "delay": delay, "interval": interval, "created_at": age::precise(Timestamp(channel.created_at_ms)),
            "sent_at": sent_at.map(age::precise), "failure": channel.failure, "pending": channel.pending, "firing": channel.firing,
        });
        let sent = sent_at.map_or_else(|| "never".to_string(), |at| age::ago(now, at));
        let cells = [channel.name.clone(), type_name, receiver, sent, status, delay, interval];
        table.push(channel.name.as_str(), cells, json);
    }
    output::list(
        global.output,
        &table,
        "No channels. Add one with `gantry notify add NAME URL`.",
    )?;
    let firing = channels
        .iter()
        .map(|channel| &channel.firing)
        .max_by_key(|firing| firing.len());
    if let Some(firing) = firing.filter(|firing| !firing.is_empty())
        && matches!(global.output, Format::Table | Format::Wide)
    {
        let lines = output::lines(firing.iter().map(|line| format!("  {}", line.replace('\n', " "))));
        output::emit(&format!("\nOpen problems:\n{lines}"))?;
    }
    Ok(())
}
