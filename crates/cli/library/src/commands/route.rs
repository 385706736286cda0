//! `gantry route`: manages routes, which send the HTTP requests for a host and path to a frontend.

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_model::Name;
use gantry_model::resource::{Kind, Resource, RouteRule, RouteSpec, Spec};
use gantry_model::spec::{HostPattern, IngressRedirect, IngressRule, IngressTls, PathPattern, SecretRef};

use crate::args::Global;
use crate::failure::Outcome;
use crate::operations::endpoints::{create, inspect, owner, qualified, ready, remove, target, to_json, warn};
use crate::operations::resources::namespace_of;
use crate::output::Table;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create a route
    Create(CreateArgs),
    /// List the rules of all routes, including those of services
    Ls,
    /// Display detailed information on routes
    Inspect {
        /// Route names
        #[arg(required = true, value_name = "ROUTE")]
        names: Vec<String>,
    },
    /// Remove routes
    Rm {
        /// Route names
        #[arg(required = true, value_name = "ROUTE")]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Route name
    name: String,
    /// Host to match: a name, *.DOMAIN or *
    #[arg(long = "host", required = true, value_name = "HOST")]
    hosts: Vec<HostPattern>,
    /// Path prefix to match, or =PATH for an exact match
    #[arg(long, default_value = "/")]
    path: PathPattern,
    /// Frontend or service to send the requests to
    #[arg(long)]
    frontend: Name,
    /// Port of the frontend
    #[arg(long)]
    port: u16,
    /// Also serve HTTPS, with the certificate chain and key in this secret
    #[arg(long, value_name = "SECRET")]
    tls_secret: Option<Name>,
    /// Redirect HTTP requests to HTTPS
    #[arg(long, requires = "tls_secret")]
    https_only: bool,
}

/// Runs a `gantry route` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Create(args) => {
            let (namespace, name) = qualified(global, Kind::Route, &args.name)?;
            let spec = Spec::Route(Box::new(RouteSpec {
                rules: args.hosts.iter().map(|host| args.rule(host)).collect(),
                ..RouteSpec::default()
            }));
            create(global, &client, Resource::new(Some(namespace), name, spec)).await
        }
        Command::Ls => list(global, &client).await,
        Command::Inspect { names } => inspect(global, &client, Kind::Route, &names).await,
        Command::Rm { names } => remove(global, &client, Kind::Route, &names).await,
    }
}

impl CreateArgs {
    fn rule(&self, host: &HostPattern) -> RouteRule {
        let tls = self.tls_secret.clone().map(|source| IngressTls {
            secret: SecretRef { source, id: None },
            key: None,
            acme: None,
        });
        RouteRule {
            frontend: self.frontend.clone(),
            rule: IngressRule {
                tls,
                redirect: self.https_only.then_some(IngressRedirect::Https),
                ..IngressRule::new(host.clone(), self.path.clone(), Some(self.port))
            },
        }
    }
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let mut table = Table::new(&[
        "NAME",
        "NAMESPACE",
        "HOST",
        "PATH",
        "FRONTEND",
        "TARGET",
        "TLS",
        "ENDPOINTS",
        "OWNER",
    ]);
    let routes = client.list_with_endpoints(Kind::Route, &global.namespace()).await?;
    for (resource, endpoints) in &routes {
        let Spec::Route(spec) = &resource.spec else { continue };
        for (index, RouteRule { frontend, rule }) in spec.rules.iter().enumerate() {
            let secret = rule.tls.as_ref().map(|tls| tls.secret.source.to_string());
            let cells = [
                resource.metadata.name.to_string(),
                namespace_of(resource).to_string(),
                rule.host.to_string(),
                rule.path.to_string(),
                frontend.to_string(),
                target(rule),
                secret.unwrap_or_else(|| "-".to_string()),
                ready(endpoints.get(index)),
                owner(resource),
            ];
            let mut json = to_json(resource, endpoints.get(index..=index).unwrap_or_default());
            json["rules"] = serde_json::json!([{ "frontend": frontend, "rule": rule }]);
            table.push(resource.metadata.name.as_str(), cells, json);
        }
    }
    global.print_list(&table, "no routes found")?;
    warn(routes.iter().flat_map(|(_, endpoints)| endpoints));
    Ok(())
}
