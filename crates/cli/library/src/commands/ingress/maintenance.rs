//! `gantry ingress maintenance`: writes and deletes the route that puts a site into [`Maintenance`].

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_model::net::Cidr;
use gantry_model::resource::{Kind, Resource, RouteSpec, Spec};
use gantry_model::spec::{HostPattern, IngressRule, Maintenance};
use gantry_model::{ApiError, DurationMs, Name};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output;
use crate::workflows::resources::namespace_of;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Answer the requests for a host with 503 and a maintenance page
    On(OnArgs),
    /// Forward the requests for a host again
    Off {
        /// Host that is in maintenance
        #[arg(value_name = "HOST")]
        site: HostPattern,
    },
}

#[derive(Debug, Args)]
pub struct OnArgs {
    /// A name, *.DOMAIN, **.DOMAIN, or * for all hosts of the namespace
    #[arg(value_name = "HOST")]
    site: HostPattern,
    /// Keep serving the clients with this address or in this network
    #[arg(long, value_name = "CIDR")]
    allow: Vec<Cidr>,
    /// Show this HTML file instead of the page for status 503
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Ask clients to retry after this time
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    retry_after: DurationMs,
}

/// Runs a `gantry ingress maintenance` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    let routes = client.list_resources(Kind::Route, &global.namespace()).await?;
    match command {
        Command::On(args) => start(global, &client, &routes, args).await,
        Command::Off { site } => end(global, &client, &routes, &site).await,
    }
}

async fn start(global: &Global, client: &Client, routes: &[Resource], args: OnArgs) -> Outcome {
    let host = &args.site;
    let maintenance = Maintenance {
        host: host.clone(),
        allow: args.allow,
        retry_after: args.retry_after,
        html: args.page.as_deref().map(read_page).transpose()?,
    };
    let namespace = only_namespace(host, serving(routes, &maintenance), "has no rule for HTTP requests")?;
    let name = Name::long(Maintenance::route_name(host));
    let name = name.map_err(|error| ApiError::invalid(format!("host {host}"), error.to_string()))?;
    let stored = client
        .get_resource(Kind::Route, namespace.as_str(), name.as_str())
        .await?;
    let spec = RouteSpec {
        maintenance: Some(maintenance),
        ..RouteSpec::default()
    };
    let route = Resource::new(Some(namespace.clone()), name, Spec::Route(Box::new(spec)));
    // An ordinary route with this name must not be replaced.
    match stored.filter(|(stored, _)| is_for(stored, host)) {
        Some((_, version)) => client.update_resource(&route, version).await?,
        None => client.create_resource(&route).await?,
    }
    let json = json!({ "namespace": namespace, "host": host, "maintenance": true });
    global.print(&host.to_string(), &json, || {
        format!("maintenance of {host} started in namespace {namespace}\n")
    })
}

async fn end(global: &Global, client: &Client, routes: &[Resource], host: &HostPattern) -> Outcome {
    let stored = routes.iter().filter(|route| is_for(route, host));
    let namespace = only_namespace(host, stored, "has no maintenance of its own")?;
    client
        .delete_resource(Kind::Route, namespace.as_str(), &Maintenance::route_name(host))
        .await?;
    for (other_namespace, other) in all(routes) {
        if other_namespace == namespace.as_str() && other.host != *host && other.host.covers(host) {
            output::note(&format!(
                "warning: the maintenance of {} still applies to {host}",
                other.host
            ));
        }
    }
    let json = json!({ "namespace": namespace, "host": host, "maintenance": false });
    global.print(&host.to_string(), &json, || {
        format!("maintenance of {host} ended in namespace {namespace}\n")
    })
}

/// Returns each maintenance with its namespace.
pub fn all(routes: &[Resource]) -> Vec<(&str, &Maintenance)> {
    let found = routes
        .iter()
        .filter_map(|route| Some((namespace_of(route), spec_of(route)?.maintenance.as_ref()?)));
    found.collect()
}

/// Returns the action of a rule as a table cell, with a note if all hosts of the rule are in maintenance.
pub fn target(sites: &[(&str, &Maintenance)], namespace: &str, owner: &Name, rule: &IngressRule) -> String {
    let is_covered = sites
        .iter()
        .any(|(own, site)| *own == namespace && site.host.covers(&rule.host));
    let suffix = if is_covered && !rule.is_stream {
        " (in maintenance)"
    } else {
        ""
    };
    rule.action(owner) + suffix
}

/// Returns the routes with a rule for hosts of the maintenance, or else those with a rule for a wider pattern.
fn serving<'a>(routes: &'a [Resource], maintenance: &Maintenance) -> Vec<&'a Resource> {
    let within = with_host(routes, |host| maintenance.host.covers(host));
    if within.is_empty() {
        return with_host(routes, |host| host.covers(&maintenance.host));
    }
    within
}

fn with_host(routes: &[Resource], is_wanted: impl Fn(&HostPattern) -> bool) -> Vec<&Resource> {
    let has_rule = |spec: &RouteSpec| spec.rules.iter().any(|rule| !rule.is_stream && is_wanted(&rule.host));
    routes
        .iter()
        .filter(|route| spec_of(route).is_some_and(has_rule))
        .collect()
}

/// Returns the namespace of the routes. Fails with the reason `if_none` if there is no route, and if they have several.
fn only_namespace<'a>(
    host: &HostPattern,
    routes: impl IntoIterator<Item = &'a Resource>,
    if_none: &str,
) -> Result<&'a Name, ApiError> {
    let namespaces: BTreeSet<&Name> = routes
        .into_iter()
        .filter_map(|route| route.metadata.namespace.as_ref())
        .collect();
    let object = format!("host {host}");
    if namespaces.len() > 1 {
        let names: Vec<&str> = namespaces.into_iter().map(Name::as_str).collect();
        let error = ApiError::invalid(object, format!("is in the namespaces {}", names.join(", ")));
        return Err(error.hint("choose one with -n NAMESPACE"));
    }
    let missing = || ApiError::not_found(object, if_none).hint("run `gantry ingress ls` to see the hosts");
    namespaces.first().copied().ok_or_else(missing)
}

fn spec_of(route: &Resource) -> Option<&RouteSpec> {
    let Spec::Route(spec) = &route.spec else { return None };
    Some(spec.as_ref())
}

fn is_for(route: &Resource, host: &HostPattern) -> bool {
    let maintenance = spec_of(route).and_then(|spec| spec.maintenance.as_ref());
    maintenance.is_some_and(|maintenance| maintenance.host == *host)
}

fn read_page(path: &Path) -> Result<String, ApiError> {
    std::fs::read_to_string(path)
        .map_err(|error| ApiError::invalid(format!("page {}", path.display()), error.to_string()))
}
