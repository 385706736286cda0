//! `gantry route`: manages routes, which send the HTTP requests for a host and path to a frontend.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use gantry_client::{Client, next_message};
use gantry_model::Name;
use gantry_model::resource::{Kind, Resource, RouteSpec, Spec};
use gantry_model::spec::{BackendRef, HostPattern, IngressRule, IngressTls, PathPattern, SecretRef};
use gantry_proto::api::{RouteSummary, SummariesRequest, SummaryCondition, Window};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table};
use crate::workflows::endpoints::{create, gateways, inspect, owner, path, qualified, ready, remove};
use crate::workflows::resources::namespace_of;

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
    /// Host to match: a name, *.DOMAIN, **.DOMAIN or *
    #[arg(long = "host", required = true, value_name = "HOST")]
    hosts: Vec<HostPattern>,
    /// Path prefix to match, =PATH for an exact match, or ~REGEX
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
            for (warning, remedy) in args.rule(&HostPattern::Any).warnings() {
                output::note(&format!("warning: {warning}: {remedy}"));
            }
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
    fn rule(&self, host: &HostPattern) -> IngressRule {
        let backend = BackendRef::named(self.frontend.clone(), self.port);
        let mut rule = IngressRule::to(host.clone(), self.path.clone(), backend);
        rule.tls = self.tls_secret.clone().map(SecretRef::new).map(IngressTls::from_secret);
        rule.filters.requires_https = self.https_only;
        rule
    }
}

async fn list(global: &Global, client: &Client) -> Outcome {
    let mut table = Table::new(&[
        "NAME",
        "NAMESPACE",
        "HOST",
        "PATH",
        "TARGET",
        "TLS",
        "ENDPOINTS",
        "GATEWAY",
        "OWNER",
    ]);
    let routes = client.list_with_endpoints(Kind::Route, &global.namespace()).await?;
    let mut warnings = BTreeSet::new();
    for (resource, endpoints) in &routes {
        let Spec::Route(spec) = &resource.spec else { continue };
        let broken = endpoints.iter().filter(|status| !status.problem.is_empty());
        let name = resource.metadata.name.as_str();
        warnings.extend(broken.map(|status| warning(namespace_of(resource), name, &status.problem)));
        for (index, rule) in spec.rules.iter().enumerate() {
            let secret = rule.tls.as_ref().map(|tls| tls.secret.source.to_string());
            let cells = [
                resource.metadata.name.to_string(),
                namespace_of(resource).to_string(),
                rule.host.to_string(),
                path(rule),
                target(rule, &resource.metadata.name),
                secret.unwrap_or_else(|| if rule.asks_for_certificate() { "default" } else { "-" }.to_string()),
                ready(endpoints.get(index)),
                gateways(&spec.attachments),
                owner(resource),
            ];
            let status = endpoints
                .get(index)
                .map(|status| json!({ "ready": status.ready, "problem": status.problem }));
            let json = json!({
                "metadata": resource.metadata, "attachments": spec.attachments, "certificates": spec.certificates,
                "rules": [rule], "endpoints": Vec::from_iter(status),
            });
            table.push(resource.metadata.name.as_str(), cells, json);
        }
    }
    let failing = problems(global, client).await.unwrap_or_default();
    warnings.extend(failing.iter().filter_map(certificate_warning));
    for route in failing.into_iter().filter(|route| route.is_unattached) {
        let reason = route.status.unwrap_or_default().reason;
        warnings.insert(warning(&route.namespace, &route.name, &reason));
        let json = json!({
            "metadata": { "namespace": route.namespace, "name": route.name },
            "attachments": [], "rules": [], "endpoints": [{ "ready": 0, "problem": reason }],
        });
        let cells = [
            &*route.name,
            &*route.namespace,
            &*route.matches,
            "-",
            "not attached",
            "-",
            "-",
            "-",
            "-",
        ];
        table.push(route.name.as_str(), cells.map(String::from), json);
    }
    global.print_list(&table, "no routes found")?;
    for warning in &warnings {
        output::note(warning);
    }
    Ok(())
}

/// Describes a rule, and names the status if it has no backend and all its conditional rewrites are the same redirect.
fn target(rule: &IngressRule, owner: &Name) -> String {
    let statuses: BTreeSet<Option<u16>> = rule.filters.rewrites.iter().map(|rewrite| rewrite.status).collect();
    match statuses.first() {
        Some(Some(status))
            if statuses.len() == 1 && rule.backends.is_empty() && rule.filters.fixed_response.is_none() =>
        {
            format!("redirect ({status})")
        }
        Some(_) | None => rule.action(owner),
    }
}

fn warning(namespace: &str, name: &str, reason: &str) -> String {
    format!("warning: route {namespace}/{name}: {reason}")
}

fn certificate_warning(route: &RouteSummary) -> Option<String> {
    let status = route.certificate.as_ref()?.status.as_ref()?;
    let needs_attention = matches!(
        status.condition(),
        SummaryCondition::Failed | SummaryCondition::Degraded
    );
    needs_attention.then(|| warning(&route.namespace, &route.name, &status.reason))
}

/// Returns the first 500 unattached routes and rules with a problem, or `None` if the caller may not watch routes.
async fn problems(global: &Global, client: &Client) -> Option<Vec<RouteSummary>> {
    let request = SummariesRequest {
        namespace: global.namespace(),
        window: Some(Window {
            limit: 500,
            only_problems: true,
            ..Window::default()
        }),
    };
    let mut stream = client.summaries().watch_routes(&request).await.ok()?;
    Some(next_message(&mut stream).await.ok()??.routes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conditional_redirect_is_not_listed_as_a_rewrite() {
        let rewrite = json!({ "pattern": "^", "replacement": "/new", "status": 301 });
        let rule = json!({ "host": "*", "path": "/", "filters": { "rewrites": [rewrite] } });
        let rule: IngressRule = serde_json::from_value(rule).unwrap();
        assert_eq!(target(&rule, &Name::new("web").unwrap()), "redirect (301)");
    }
}
