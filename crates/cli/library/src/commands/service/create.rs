//! `gantry service create`: writes the options as a Compose document with one service, and applies it.

use std::path::PathBuf;

use clap::Args;
use gantry_client::Client;
use gantry_compose::{Options, Source};
use gantry_env::{FreshIds, System};
use gantry_model::ApiError;
use gantry_proto::Convert;
use gantry_proto::api::ApplyRequest;
use serde_json::{Value, json};

use super::options::ServiceOptions;
use crate::args::Global;
use crate::failure::Outcome;
use crate::output;
use crate::output::progress::Mode;
use crate::unsupported_flags::{UnsupportedFlags, UnsupportedSet};
use crate::values::variables;
use crate::workflows::deploy::ensure_images::ImageArgs;
use crate::workflows::wait::{self, WaitArgs};
use crate::workflows::{deploy, manifest, names};

// Arguments of `gantry service create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Service name, or NAMESPACE/NAME [default: a random name; the namespace defaults to `default`]
    #[arg(long)]
    name: Option<String>,
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Set an environment variable (without a value, it is read from the local environment)
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Send your registry logins to the cluster, as secrets that the namespace's editors can read
    #[arg(long)]
    with_registry_auth: bool,
    /// Use the cluster's image, if it has one, without querying the registry (the default)
    #[arg(long, hide = true)]
    no_resolve_image: bool,
    #[command(flatten)]
    options: ServiceOptions,
    #[command(flatten)]
    unsupported: UnsupportedFlags<Unsupported>,
    /// Image, followed by the command and its arguments
    #[arg(required = true, trailing_var_arg = true, num_args = 1.., value_name = "IMAGE [COMMAND]")]
    words: Vec<String>,
}

#[derive(Debug)]
struct Unsupported;

impl UnsupportedSet for Unsupported {
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)] =
        &[("credential-spec", "only applies to Windows", "remove the option")];
}

/// Creates the service and prints its ID.
pub async fn run(global: &Global, client: &Client, args: &CreateArgs) -> Outcome {
    args.unsupported.check()?;
    let random = || format!("service-{}", System.service_id());
    let (namespace, name) = names::or_default_namespace(global, &args.name.clone().unwrap_or_else(random));
    let (source, options) = document(&namespace, &name, args)?;
    let manifest = manifest::load_sources(global, &[source], options)?;
    let images = ImageArgs {
        with_registry_auth: args.with_registry_auth,
        ..ImageArgs::default()
    };
    let prepared = deploy::prepare(global, manifest, images).await?;
    let application = prepared.upload(global, Mode::Auto).await?.application;
    let request = ApplyRequest {
        application: Some(application.to_proto()),
        create_only: true,
        ..ApplyRequest::default()
    };
    let reply = client.cluster().apply(&request).await?;
    output::emit(&format!("{}\n", client.service(&namespace, &name).await?.id))?;
    let wait = WaitArgs::unless_detached(args.detach).quiet(args.quiet);
    wait::for_apply(client, &wait, &namespace, &[name], reply.revision).await
}

/// Returns the Compose document, and the options to load it with.
fn document(namespace: &str, name: &str, args: &CreateArgs) -> Result<(Source, Options), ApiError> {
    let mut service = args.options.0.clone();
    service["image"] = json!(args.words.first());
    if let [_, command @ ..] = args.words.as_slice()
        && !command.is_empty()
    {
        service["command"] = json!(command);
    }
    let environment = variables(&args.env_file, &args.env)?;
    if !environment.is_empty() {
        service["environment"] = json!(environment);
    }
    let mut document = json!({});
    let items = |key: &str| args.options.0[key].as_array().into_iter().flatten();
    for key in ["configs", "secrets"] {
        for source in items(key).filter_map(|item| item["source"].as_str()) {
            document[key][source] = json!({ "external": true });
        }
    }
    let volumes = items("volumes").filter(|mount| mount["type"] == "volume");
    for source in volumes.filter_map(|mount| mount["source"].as_str()) {
        document["volumes"][source] = json!({ "name": source });
    }
    let mut attached = Value::Null;
    for network in items("networks") {
        let name = network["name"].as_str().unwrap_or_default();
        document["networks"][name] = json!({ "external": true });
        attached[name] = json!({ "aliases": network["aliases"] });
    }
    if attached.is_object() {
        service["networks"] = attached;
    }
    document["services"][name] = service;
    gantry_compose::escape_dollars(&mut document);
    let source = Source {
        name: "options of `gantry service create`".to_string(),
        text: format!("{document:#}\n"),
    };
    let options = Options {
        project_name: Some(namespace.to_string()),
        base_dir: PathBuf::from("/"),
        ..Options::default()
    };
    Ok((source, options))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use gantry_compose::{MemoryFiles, load};
    use gantry_model::spec::Application;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: CreateArgs,
    }

    fn application(source: Source, options: &Options) -> Application {
        let loaded = load(&[source], options, &MemoryFiles::default());
        assert!(loaded.application.is_some(), "{:?}", loaded.diagnostics);
        loaded.application.expect("valid")
    }

    /// Returns the application of a command line, and the options that it was loaded with.
    fn created(line: &str) -> (Application, Options) {
        let line = Line::try_parse_from(std::iter::once("create").chain(line.split_whitespace())).expect("valid");
        let (source, options) = document("shop", "web", &line.args).expect("valid");
        (application(source, &options), options)
    }

    #[test]
    fn options_mean_what_their_compose_keys_mean() {
        let (created, options) = created(
            "--replicas 3 -e PRICE=$5 -p 8080:80 -p published=53,target=53,protocol=udp,mode=host --secret key \
             --config src=site,target=/etc/site,mode=0440 --mount src=data,dst=/data,ro --ulimit nofile=10:20 \
             --network name=edge,alias=www --update-order start-first --init web:v1 sh -c $HOME --init",
        );
        let text = "
services:
  web:
    image: web:v1
    command: [sh, -c, $$HOME, --init]
    init: true
    environment: [PRICE=$$5]
    ports: ['8080:80', {published: 53, target: 53, protocol: udp, mode: host}]
    secrets: [key]
    configs: [{source: site, target: /etc/site, mode: 0440}]
    volumes: ['data:/data:ro']
    ulimits: {nofile: {soft: 10, hard: 20}}
    networks: {edge: {aliases: [www]}}
    deploy: {replicas: 3, update_config: {order: start-first}}
secrets: {key: {external: true}}
configs: {site: {external: true}}
volumes: {data: {name: data}}
networks: {edge: {external: true}}
";
        let name = "compose.yaml".to_string();
        let text = text.to_string();
        assert_eq!(created, application(Source { name, text }, &options));
    }

    #[test]
    fn remaining_options_are_accepted_by_the_loader() {
        let rollout = |kind: &str| {
            format!(
                "--{kind}-delay 1s --{kind}-failure-action pause --{kind}-max-failure-ratio 0.5 --{kind}-monitor 2s \
                 --{kind}-order stop-first --{kind}-parallelism 2 web"
            )
        };
        let (plain, _) = created("web");
        for line in [
            rollout("update").as_str(),
            rollout("rollback").as_str(),
            "--cap-add NET_ADMIN --cap-drop CHOWN --container-label a=b -l c=d --group 5 -u 1:2 -w /srv -t web",
            "--dns 192.0.2.1 --dns-option ndots:2 --dns-search a.test --host a:192.0.2.2 --hostname h web",
            "--constraint node.hostname==a --placement-pref spread=node.labels.zone --replicas-max-per-node 1 web",
            "--health-cmd true --health-interval 1s --health-retries 2 --health-start-interval 1s \
             --health-start-period 3s --health-timeout 1s web",
            "--limit-cpu 1.5 --limit-memory 1G --limit-pids 9 --reserve-cpu 0.5 --reserve-memory 64M \
             --generic-resource ssd=2 --oom-score-adj -5 web",
            "--restart-condition on-failure --restart-delay 1s --restart-max-attempts 3 --restart-window 1m web",
            "--log-driver json-file --log-opt max-size=1m --stop-grace-period 3s --stop-signal SIGINT web",
            "--endpoint-mode dnsrr --entrypoint sh --isolation default --no-healthcheck --read-only \
             --sysctl net.core.somaxconn=9 web",
            "--mount type=bind,src=/a,dst=/a,bind-propagation=rslave,readonly=1 \
             --mount type=tmpfs,dst=/t,tmpfs-size=1m,tmpfs-mode=1770 web",
            "--mode replicated-job --replicas 4 --max-concurrent 2 web",
            "--mode global web",
        ] {
            assert_ne!(created(line).0, plain, "{line}");
        }
    }
}
