//! The rules of the HTTP ingress, with their endpoints and certificates.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_translate::gateway::{UnattachedRoute, unattached_routes};
use gantry_leader::dispatch::{
    EndpointStatus, Overlaps, attached_listener, default_tls, is_ingress_unserved, listeners, maintenance_of,
    secret_version,
};
use gantry_model::notification::{Alert, AlertKind};
use gantry_model::resource::Kind;
use gantry_model::spec::{HostPattern, IngressRule, IngressTls};
use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_proto::api::SummaryCondition::{Degraded, Failed, Healthy, Progressing};
use gantry_proto::api::{self, CertificateSummary, Problem, RouteSummaries, RouteSummary, SummariesRequest};
use gantry_state::{Claimant, Frontend, Source, State};

use super::reader::Reader;
use super::status::{Status, is_problem, severity};
use super::window::{Window, count};
use crate::operations::tls_secret;

/// A supplied certificate that expires within this time needs attention.
const EXPIRY_WARNING: DurationMs = DurationMs::secs(14 * 86_400);

/// The reason for a rule that asks for the default certificate in vain.
pub const NO_DEFAULT_CERTIFICATE: &str =
    "the namespace has no default certificate; an admin can share one with `gantry cluster update --default-tls`";

/// The label of a certificate that the ingress cannot load.
pub const INVALID: &str = "invalid";

/// What follows from such a certificate.
const INVALID_EFFECT: &str =
    "an ingress that has loaded a valid version serves that until it restarts, and others fail the handshake";

/// One rule of a route or service.
#[derive(Clone, Copy)]
pub struct Rule<'a> {
    route: Claimant<'a>,
    position: usize,
    pub ingress: &'a IngressRule,
}

impl<'a> Rule<'a> {
    pub fn all(route: Claimant<'a>) -> impl Iterator<Item = Self> {
        route.rules().enumerate().map(move |(position, ingress)| Self {
            route,
            position,
            ingress,
        })
    }

    /// Returns what the rule matches. All readers share a summary, so it has nothing confidential.
    pub fn matches(self) -> String {
        self.route.public_rule(self.ingress).to_string()
    }

    /// Returns whether the rule refers to the frontend by its name.
    pub fn names(self, frontend: Frontend<'_>) -> bool {
        self.ingress.backend_refs().any(|reference| {
            reference.frontend.as_ref() == Some(frontend.name)
                && reference.namespace_or(self.route.namespace) == frontend.namespace
        })
    }
}

/// A row of the list. Routes of the Gateway API that are not attached come first.
enum Row<'r, 'a> {
    Unattached(&'r UnattachedRoute),
    Rule(Rule<'a>),
}

fn hosts(route: &UnattachedRoute) -> String {
    Vec::from_iter(route.hosts.iter().map(HostPattern::to_string)).join(",")
}

fn unattached_status(route: &UnattachedRoute) -> api::SummaryStatus {
    Status::new(Failed, "not attached", route.reason.as_str()).message()
}

fn unattached_summary(route: &UnattachedRoute) -> RouteSummary {
    RouteSummary {
        namespace: route.namespace.clone(),
        name: route.name.clone(),
        matches: hosts(route),
        status: Some(unattached_status(route)),
        is_unattached: true,
        ..RouteSummary::default()
    }
}

/// A status needs the replicas behind the rule, so only the window gets one unless the request selects problems.
pub fn list(reader: &Reader<'_>, request: &SummariesRequest) -> Result<RouteSummaries, ApiError> {
    let window = Window::new(request.window.as_ref())?;
    let namespaces = reader.namespaces(&[Kind::Route.plural()], &request.namespace);
    let mut rows: Vec<Rule<'_>> = reader.state.claimants_with_routes().flat_map(Rule::all).collect();
    rows.retain(|row| {
        let namespace = row.route.namespace;
        let name = row.route.name;
        let searched = || format!("{namespace}/{name} {} {}", row.matches(), row.ingress.action(name));
        namespaces.contains(namespace.as_str()) && window.finds(searched)
    });
    rows.sort_by_key(|row| (row.route.namespace, row.route.name));
    let mut summarize = summarizer(reader.state, reader.env.now());
    if window.only_problems {
        rows.retain(|row| {
            summarize(*row)
                .status
                .is_some_and(|status| is_problem(status.condition()))
        });
    }
    let mut unattached = unattached_routes(reader.state);
    unattached.retain(|route| {
        let searched = || format!("{}/{} {}", route.namespace, route.name, hosts(route));
        namespaces.contains(&route.namespace) && window.finds(searched)
    });
    let all = unattached
        .iter()
        .map(Row::Unattached)
        .chain(rows.into_iter().map(Row::Rule));
    let (routes, total) = window.page(all.collect(), |row| match row {
        Row::Unattached(route) => unattached_summary(route),
        Row::Rule(rule) => summarize(rule),
    });
    Ok(RouteSummaries {
        freshness: None,
        routes,
        total,
    })
}

/// Returns the routes that need attention, each with its worst rule. The status of a service covers the replicas behind its own rules.
pub fn problems(reader: &Reader<'_>) -> Vec<Problem> {
    let state = reader.state;
    let now = reader.env.now();
    let namespaces = reader.namespaces(&[Kind::Route.plural()], "");
    let mut routes: Vec<Claimant<'_>> = state.claimants_with_routes().collect();
    routes.retain(|route| namespaces.contains(route.namespace.as_str()));
    if !routes.is_empty() && is_ingress_unserved(state) {
        return vec![Problem {
            name: "All routes".to_string(),
            status: Some(unserved()),
            hint: "run `gantry node update NODE --label-add gantry.ingress=true`".to_string(),
            ..Problem::default()
        }];
    }
    let mut summarize = summarizer(state, now);
    let mut overlaps = Overlaps::of(state);
    let unattached = unattached_routes(state).into_iter();
    let readable = unattached.filter(|route| namespaces.contains(&route.namespace));
    let mut found = Vec::from_iter(readable.map(|route| Problem {
        kind: api::Kind::Route.into(),
        status: Some(unattached_status(&route)),
        namespace: route.namespace,
        name: route.name,
        ..Problem::default()
    }));
    for route in routes {
        let statuses = Rule::all(route).filter_map(|row| {
            let is_covered = matches!(route.source, Source::Service(_))
                && route.named_frontends().next().is_none()
                && overlaps.winner_over(route, row.ingress).is_none()
                && EndpointStatus::refusal(state, route, row.ingress).is_none();
            let status = match is_covered {
                true => rule_certificate(state, row, now)?.status,
                false => summarize(row).status,
            };
            Some((row, status.filter(|status| is_problem(status.condition()))?))
        });
        if let Some((row, mut status)) = statuses.min_by_key(|(_, status)| severity(status.condition())) {
            status.reason = format!("{}: {}", row.matches(), status.reason);
            found.push(Problem {
                kind: api::Kind::Route.into(),
                namespace: route.namespace.to_string(),
                name: route.name.to_string(),
                status: Some(status),
                ..Problem::default()
            });
        }
    }
    found
}

/// Returns a function that summarizes rules, and finds the endpoints of each route only once.
pub fn summarizer<'a>(state: &'a State, now: Timestamp) -> impl FnMut(Rule<'a>) -> RouteSummary {
    let mut endpoints = BTreeMap::new();
    let mut overlaps = Overlaps::of(state);
    let is_unserved = LazyCell::new(move || is_ingress_unserved(state));
    move |row| {
        let of_rules = endpoints
            .entry(row.route.id)
            .or_insert_with(|| EndpointStatus::of_rules(&mut overlaps, row.route));
        let mut route = summary(state, row, of_rules.get(row.position), now);
        if *is_unserved {
            route.status = Some(unserved());
        }
        route
    }
}

fn unserved() -> api::SummaryStatus {
    Status::new(Failed, "unserved", "no ready node runs the ingress").message()
}

fn summary(state: &State, row: Rule<'_>, endpoints: Option<&EndpointStatus>, now: Timestamp) -> RouteSummary {
    let (ready, reason) = endpoints.map_or((0, None), |status| (status.ready, status.problem.as_deref()));
    let is_forwarded = row.ingress.filters.redirect.is_none() && !row.ingress.backends.is_empty();
    let maintenance = maintenance_of(state, row.route.namespace, &row.ingress.host.to_string());
    let serving = match reason {
        None if maintenance.is_some() && !row.ingress.is_stream => Status::new(
            Degraded,
            "in maintenance",
            "end it with `gantry ingress maintenance off`",
        ),
        Some(reason) => Status::new(Failed, "broken", reason),
        None if row.ingress.filters.respond.is_some() => Status::new(Healthy, "responding", ""),
        None if !is_forwarded => Status::new(Healthy, "redirecting", ""),
        None if ready == 0 && endpoints.is_some_and(|status| status.is_asleep) => {
            Status::new(Healthy, "asleep", "the next request wakes its service")
        }
        None if ready == 0 && endpoints.is_none_or(|status| !status.is_external) => {
            Status::new(Degraded, "no endpoints", "no replica is ready")
        }
        None => Status::new(Healthy, "serving", ""),
    };
    let own = rule_certificate(state, row, now);
    let attached = row
        .route
        .attachments()
        .iter()
        .filter_map(|attachment| attached_listener(state, attachment));
    let of_listeners = attached.flat_map(|(gateway, listener)| {
        let certificates = listener.certificates.iter();
        certificates.map(move |tls| {
            let mut summary = certificate(state, gateway, tls, now);
            // The caller may be unable to read the gateway's namespace.
            if let Some(status) = &mut summary.status
                && !status.reason.is_empty()
                && gateway.namespace != row.route.namespace
            {
                status.reason = format!("the certificate belongs to {}", gateway.object());
            }
            summary
        })
    });
    let certificate = own.into_iter().chain(of_listeners).min_by_key(|summary| {
        let status = summary.status.as_ref();
        status.map(|status| severity(status.condition()))
    });
    let attachments = row.route.attachments().iter();
    let gateways: BTreeSet<String> = attachments
        .map(|attachment| format!("{}/{}", attachment.namespace, attachment.gateway))
        .collect();
    let of_certificate = certificate.as_ref().and_then(|certificate| certificate.status.clone());
    let worse = of_certificate.filter(|status| severity(status.condition()) < severity(serving.condition));
    RouteSummary {
        namespace: row.route.namespace.to_string(),
        name: row.route.name.to_string(),
        matches: row.matches(),
        target: row.ingress.action(row.route.name),
        position: count(row.position),
        gateways: gateways.into_iter().collect(),
        is_unattached: false,
        endpoints: (is_forwarded || reason.is_some()).then(|| api::EndpointStatus {
            ready: count(ready),
            problem: reason.unwrap_or_default().to_string(),
        }),
        status: Some(worse.unwrap_or_else(|| serving.message())),
        certificate,
    }
}

/// Returns an alert for each host whose certificate has expired, expires soon, or could not be renewed.
pub fn expiring_certificates(state: &State, now: Timestamp) -> Vec<Alert> {
    let alert = |(owner, host, tls): (Claimant<'_>, &HostPattern, &IngressTls)| {
        let summary = certificate(state, owner, tls, now);
        let status = summary.status.filter(|status| is_problem(status.condition()))?;
        let remaining = Timestamp(summary.expires_at_ms?).since(now);
        let reason = match remaining {
            DurationMs::ZERO => status.reason,
            remaining => format!(
                "it expires in {}; {}",
                gantry_doctor::age::short(remaining),
                status.reason
            ),
        };
        let namespace = owner.namespace;
        let remedy = match summary.is_acme {
            true => "check that the host resolves to the ingress, and that its port 80 is reachable".to_string(),
            false => format!(
                "store a new certificate in secret {}/{}",
                tls.secret.namespace_or(namespace),
                tls.secret.source
            ),
        };
        let object = format!("host {host} in namespace {namespace}");
        Some(Alert::new(
            AlertKind::CertificateExpiring,
            &object,
            &reason,
            &remedy,
            now,
        ))
    };
    let rules = state.claimants_with_routes().flat_map(Rule::all);
    let mut served: Vec<_> = rules
        .filter_map(|rule| Some((rule.route, &rule.ingress.host, rule.ingress.tls.as_ref()?)))
        .collect();
    for gateway in state.gateways() {
        for listener in listeners(gateway) {
            served.extend(listener.certificates.iter().map(|tls| (gateway, &listener.host, tls)));
        }
    }
    // One host stands for all that have the default certificate.
    let default = state.claimants_with_routes().find_map(|route| {
        let tls = default_tls(state, route)?;
        let rule = route
            .rules()
            .find(|rule| !rule.is_stream && !has_own_certificate(state, route, rule))?;
        alert((route, &rule.host, &tls))
    });
    served.into_iter().filter_map(alert).chain(default).collect()
}

/// Returns the default certificate if it has failed, and the routes, services and gateways whose certificate has.
pub fn failed_certificates(state: &State, now: Timestamp) -> Vec<api::BrokenRoute> {
    let failure = |object: String, summary: CertificateSummary| {
        let reason = summary.status.filter(|status| status.condition() == Failed)?.reason;
        Some(api::BrokenRoute { object, reason })
    };
    let default = state
        .claimants_with_routes()
        .find_map(|route| Some(certificate(state, route, &default_tls(state, route)?, now)));
    let default = default.and_then(|summary| failure("the default certificate".to_string(), summary));
    let of_routes = state.claimants_with_routes().filter_map(|route| {
        Rule::all(route).find_map(|row| failure(route.object(), rule_certificate(state, row, now)?))
    });
    let mut found: Vec<_> = default.into_iter().chain(of_routes).collect();
    for gateway in state.gateways() {
        let mut all = listeners(gateway).iter().flat_map(|listener| &listener.certificates);
        found.extend(all.find_map(|tls| failure(gateway.object(), certificate(state, gateway, tls, now))));
    }
    found
}

fn has_own_certificate(state: &State, route: Claimant<'_>, rule: &IngressRule) -> bool {
    rule.tls
        .as_ref()
        .is_some_and(|tls| secret_version(state, route, &tls.secret).is_some())
}

/// Returns the status of a rule's own certificate, or of the default certificate if the rule asks for that.
fn rule_certificate(state: &State, row: Rule<'_>, now: Timestamp) -> Option<CertificateSummary> {
    if !row.ingress.asks_for_certificate() {
        return None;
    }
    let is_missing = !has_own_certificate(state, row.route, row.ingress);
    Some(match (&row.ingress.tls, default_tls(state, row.route)) {
        (Some(own), Some(default)) if is_missing && own.acme.is_none() => {
            let mut summary = certificate(state, row.route, &default, now);
            if summary
                .status
                .as_ref()
                .is_some_and(|status| status.condition() != Failed)
            {
                let reason = format!(
                    "secret {} does not exist, so the default certificate is served",
                    own.secret.source
                );
                summary.status = Some(Status::new(Degraded, "default", reason).message());
            }
            summary
        }
        (Some(own), _) => certificate(state, row.route, own, now),
        (None, Some(default)) => certificate(state, row.route, &default, now),
        (None, None) => CertificateSummary {
            status: Some(Status::new(Failed, "missing", NO_DEFAULT_CERTIFICATE).message()),
            ..CertificateSummary::default()
        },
    })
}

/// Returns the status of a certificate of a route, service or gateway.
pub fn certificate(state: &State, route: Claimant<'_>, tls: &IngressTls, now: Timestamp) -> CertificateSummary {
    let record = secret_version(state, route, &tls.secret).and_then(|id| state.data(id));
    let expires_at = record.and_then(tls_secret::expiry);
    let is_acme = tls.acme.is_some();
    let order = route.certificates().filter(|order| is_acme && order.failures > 0);
    let secret = match &tls.secret.namespace {
        Some(namespace) if namespace != route.namespace => format!("{namespace}/{}", tls.secret.source),
        Some(_) | None => tls.secret.source.to_string(),
    };
    let key = secret_version(state, route, tls.key.as_ref().unwrap_or(&tls.secret)).and_then(|id| state.data(id));
    let has_key = || {
        record
            .zip(key)
            .is_some_and(|(chain, key)| tls_secret::has_matching_key(chain, key))
    };
    let status = match (expires_at, order) {
        (Some(at), _) if at <= now => Status::new(Failed, "expired", "the certificate has expired"),
        (Some(_), Some(order)) => Status::new(Degraded, "order failed", order.reason.as_str()),
        (None, Some(order)) => Status::new(Failed, "order failed", order.reason.as_str()),
        (Some(_), None) if !has_key() => Status::new(
            Failed,
            INVALID,
            format!("the certificate in secret {secret} has no matching key: {INVALID_EFFECT}"),
        ),
        (Some(at), None) if !is_acme && at <= now.after(EXPIRY_WARNING) => Status::new(
            Degraded,
            "expires soon",
            format!("replace the certificate in secret {secret}"),
        ),
        (Some(_), None) => Status::new(Healthy, "valid", ""),
        (None, None) if is_acme => Status::new(Progressing, "ordering", "the certificate is being ordered"),
        (None, None) if record.is_some() => Status::new(
            Failed,
            INVALID,
            format!("secret {secret} has no certificate in PEM form: {INVALID_EFFECT}"),
        ),
        (None, None) => Status::new(Failed, "missing", format!("secret {secret} does not exist")),
    };
    CertificateSummary {
        status: Some(status.message()),
        is_acme,
        expires_at_ms: expires_at.map(Timestamp::millis),
    }
}
