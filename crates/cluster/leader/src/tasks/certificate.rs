//! ACME certificates (RFC 8555) for ingress hosts: which are due, and the transaction for each step of an order. All
//! progress is stored, so a new leader can continue.
//!
//! **Invariant:** a certificate is renewed in place: services refer to the new version of their secret, and no replica
//! is replaced.
//! **Invariant:** an editor chooses the CA, so what the CA sends is bounded and stored within an editor's limits.
//! Out of scope: communicating with the CA (`control-plane`).

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{CertificateStatus, Service};
use gantry_model::resource::{DEFAULT_DATA_KEY, DataEntries, DnsRecord, Spec, single_entry};
use gantry_model::spec::{Acme, DataKind, HostPattern, IngressTls, ServiceSpec};
use gantry_model::{ApiError, ByteSize, DataId, DurationMs, Name, ServiceId, Timestamp};
use gantry_state::{Claimant, Key, Op, Source, State};

use crate::admission::services::update_service;
use crate::admission::update_cause::UpdateCause;
use crate::admission::{Decision, TransactionBuilder, data, policy};

/// Label on a certificate's secret: its renewal time in Unix milliseconds.
const RENEW_AT: &str = "gantry.renew-at";
/// Label on an account's secret: the CA's directory URL.
const DIRECTORY: &str = "gantry.acme-directory";
/// Name of the secret that holds a namespace's ACME account.
const ACCOUNT: &str = "acme-account";

/// Delay after the first failed attempt; each further delay is four times as long. Let's Encrypt allows five failures
/// per host, account and hour.
const RETRY_FIRST: DurationMs = DurationMs::secs(60);
/// Maximum retry delay, so that an operator who fixes the host's DNS does not wait a day.
const RETRY_MAX: DurationMs = DurationMs::secs(3600);

/// Minimum time between two certificates for one secret, whatever their validity. A superseded version is retained as long.
const RENEWAL_INTERVAL_MIN: DurationMs = DurationMs::secs(3600);

/// Maximum size of a chain with its key. That of Let's Encrypt has about 4 KiB.
const PEM_BYTES_MAX: usize = 16 << 10;

/// Maximum length of a challenge's token. RFC 8555 requires 128 bits, and CAs use 43 characters.
const TOKEN_BYTES_MAX: usize = 256;

/// Maximum number of orders in progress, each for another namespace.
const ORDERS_MAX: usize = 8;

/// Decides which orders start. Namespaces take turns, so that a slow CA delays only the namespaces that use it.
#[derive(Debug, Default)]
pub struct OrderQueue {
    running: BTreeSet<Name>,
    /// The namespace whose order started last.
    last: Option<Name>,
}

impl OrderQueue {
    /// Returns the orders to start now. Within a namespace, the rule with the fewest failures goes first.
    pub fn start(&mut self, state: &State, now: Timestamp) -> Vec<DueCertificate> {
        let mut waiting = due(state, now);
        waiting.sort_by_cached_key(|order| {
            let has_had_turn = Some(&order.namespace) <= self.last.as_ref();
            let status = state.claimant(order.claimant).and_then(Claimant::certificates);
            (
                has_had_turn,
                order.namespace.clone(),
                status.map_or(0, |status| status.failures),
            )
        });
        waiting.retain(|order| self.running.len() < ORDERS_MAX && self.running.insert(order.namespace.clone()));
        if let Some(order) = waiting.last() {
            self.last = Some(order.namespace.clone());
        }
        waiting
    }

    /// Notes that an order has ended.
    pub fn finish(&mut self, order: &DueCertificate) {
        self.running.remove(&order.namespace);
    }
}

/// A certificate that is missing or due for renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueCertificate {
    /// The service, route or gateway that serves it.
    pub claimant: ServiceId,
    /// Its namespace.
    pub namespace: Name,
    /// The host, or `*.` and a domain.
    pub host: String,
    /// The ACME CA.
    pub acme: Acme,
    /// The secret that holds it.
    pub secret: Name,
}

/// Returns the certificates to order now, without duplicates.
#[must_use]
pub fn due(state: &State, now: Timestamp) -> Vec<DueCertificate> {
    let mut all: BTreeMap<(Name, Name), DueCertificate> = BTreeMap::new();
    let claimants = state.claimants_with_routes().chain(state.gateways());
    for claimant in claimants.filter(|claimant| !claimant.is_deleting()) {
        for (host, tls, acme) in issued_certificates(claimant) {
            if is_fresh(state, claimant, tls, now) || awaits_retry(state, claimant, acme, now) {
                continue;
            }
            let secret = tls.secret.source.clone();
            all.entry((claimant.namespace.clone(), secret.clone()))
                .or_insert_with(|| DueCertificate {
                    claimant: claimant.id,
                    namespace: claimant.namespace.clone(),
                    host: host.to_string(),
                    acme: acme.clone(),
                    secret,
                });
        }
    }
    all.into_values().collect()
}

/// Iterates over the certificates that the cluster obtains for a claimant, each with its name. Every node responds to HTTP-01
/// challenges for every host, so that challenge is used only for a host that the claimant's namespace owns.
fn issued_certificates(claimant: Claimant<'_>) -> impl Iterator<Item = (&str, &IngressTls, &Acme)> {
    let by_http = claimant.rules().filter_map(move |rule| {
        let tls = rule.tls.as_ref()?;
        let acme = tls.acme.as_ref().filter(|acme| acme.dns.is_none())?;
        match &rule.host {
            HostPattern::Exact(host) if claimant.attachments().is_empty() => Some((host.as_str(), tls, acme)),
            _ => None,
        }
    });
    let by_dns = claimant.served_certificates().filter_map(|tls| {
        let acme = tls.acme.as_ref()?;
        Some((acme.dns.as_ref()?.domain.as_str(), tls, acme))
    });
    by_http.chain(by_dns)
}

/// Returns whether an order has failed recently. A change of the DNS provider's secret ends the delay.
fn awaits_retry(state: &State, claimant: Claimant<'_>, acme: &Acme, now: Timestamp) -> bool {
    let Some(status) = claimant.certificates() else {
        return false;
    };
    // A later retry was planned by a clock that was ahead.
    let is_pending = |at: &Timestamp| *at > now && !at.is_ahead_of(now.after(retry_delay(status.failures)));
    let Some(retry_at) = status.retry_at.filter(is_pending) else {
        return false;
    };
    let provider = acme.dns.as_ref();
    let provider = provider.and_then(|dns| state.data_named(DataKind::Secret, claimant.namespace, &dns.secret));
    provider.is_none_or(|record| record.created_at.after(retry_delay(status.failures)) <= retry_at)
}

/// Returns the wait after `failures` failed orders. Each one after the first quadruples it.
fn retry_delay(failures: u32) -> DurationMs {
    let doublings = failures.saturating_sub(1).saturating_mul(2);
    RETRY_FIRST.doubled(doublings).min(RETRY_MAX)
}

/// Describes an order that waits for DNS, or has failed.
#[must_use]
pub fn describe(status: &CertificateStatus, now: Timestamp) -> Option<String> {
    match (status.retry_at, &status.dns_record) {
        (Some(at), _) => {
            let delay = DurationMs::secs(at.since(now).0.div_ceil(1000));
            Some(format!("{}; retrying in {delay}", status.reason))
        }
        (None, Some(record)) => Some(format!(
            "ordering a certificate: waiting for the TXT record {}",
            record.name
        )),
        (None, None) => None,
    }
}

fn is_fresh(state: &State, claimant: Claimant<'_>, tls: &IngressTls, now: Timestamp) -> bool {
    let record = match claimant.source {
        Source::Service(_) => tls.secret.id.and_then(|id| state.data(id)),
        Source::Frontend(_) | Source::Route(_) | Source::Gateway(_) => {
            state.data_named(DataKind::Secret, claimant.namespace, &tls.secret.source)
        }
    };
    // A clock that was far ahead has also postponed the renewal, possibly beyond the expiry.
    let record = record.filter(|record| !record.created_at.is_ahead_of(now.after(RENEWAL_INTERVAL_MIN)));
    let renew_at = record.and_then(|record| record.labels.get(RENEW_AT)?.parse().ok());
    renew_at.is_some_and(|at| now < Timestamp(at))
}

/// Returns the namespace's existing account with the CA.
#[must_use]
pub fn account<'a>(state: &'a State, due: &DueCertificate) -> Option<&'a [u8]> {
    let name = Name::new(ACCOUNT).ok()?;
    let record = state.data_named(DataKind::Secret, &due.namespace, &name)?;
    let is_same_ca = record.labels.get(DIRECTORY) == Some(&due.acme.directory);
    is_same_ca.then_some(record.data.get(DEFAULT_DATA_KEY)?.0.as_slice())
}

/// Stores a new account.
///
/// # Errors
/// Fails if the namespace has no room for it.
pub fn store_account(
    state: &State,
    env: &dyn Env,
    due: &DueCertificate,
    credentials: Vec<u8>,
) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    let name = Name::new(ACCOUNT).map_err(|error| ApiError::internal(ACCOUNT, error.to_string()))?;
    let label = (DIRECTORY.to_string(), due.acme.directory.clone());
    store(&mut builder, &due.namespace, name, credentials, label)?;
    finish_as_editor(builder)
}

/// Publishes a challenge response on every ingress.
///
/// # Errors
/// Fails if the service or route was deleted, or the token is too long.
pub fn publish_challenge(
    state: &State,
    env: &dyn Env,
    due: &DueCertificate,
    (token, response): (&str, &str),
) -> Result<Decision, ApiError> {
    check_size(due, "challenge token", token.len(), TOKEN_BYTES_MAX)?;
    let mut builder = TransactionBuilder::new(state, env);
    let claimant = claimant(state, due)?;
    let mut status = claimant.certificates().cloned().unwrap_or_default();
    // Drop the challenges of orders that a previous leader did not finish.
    status.challenges = [(token.to_string(), response.to_string())].into();
    set_status(&mut builder, claimant, status);
    Ok(builder.finish())
}

/// Returns the content of a DNS provider's secret in the certificate's namespace.
#[must_use]
pub fn dns_provider(state: &State, due: &DueCertificate, secret: &Name) -> Option<DataEntries> {
    let record = state.data_named(DataKind::Secret, &due.namespace, secret);
    record.map(|record| record.data.clone())
}

/// Returns the TXT record that an order of the claimant may have created, and has not deleted yet.
#[must_use]
pub fn dns_record(state: &State, due: &DueCertificate) -> Option<DnsRecord> {
    state.claimant(due.claimant)?.certificates()?.dns_record.clone()
}

/// Notes a TXT record before it is created, so that any leader can delete it, or with `None` that it has been deleted.
///
/// # Errors
/// Fails if the claimant was deleted.
pub fn set_dns_record(
    state: &State,
    env: &dyn Env,
    due: &DueCertificate,
    record: Option<DnsRecord>,
) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    let claimant = claimant(state, due)?;
    let mut status = claimant.certificates().cloned().unwrap_or_default();
    if record.is_some() {
        status.retry_at = None;
    }
    status.dns_record = record;
    set_status(&mut builder, claimant, status);
    Ok(builder.finish())
}

/// Checks that a certificate could be stored. CAs limit how many they issue, so none should be ordered in vain.
///
/// # Errors
/// See [`store_issued`].
pub fn check_room(state: &State, env: &dyn Env, due: &DueCertificate) -> Result<(), ApiError> {
    store_issued(state, env, due, vec![0; PEM_BYTES_MAX], env.now()).map(drop)
}

/// Stores an issued certificate: chain and key in PEM. It is renewed at `renew_at`, but not within an hour.
///
/// # Errors
/// Fails if the service or route was deleted, the certificate is too large, or the namespace has no room for it.
pub fn store_issued(
    state: &State,
    env: &dyn Env,
    due: &DueCertificate,
    pem: Vec<u8>,
    renew_at: Timestamp,
) -> Result<Decision, ApiError> {
    check_size(due, "certificate chain", pem.len(), PEM_BYTES_MAX)?;
    let renew_at = renew_at.max(env.now().after(RENEWAL_INTERVAL_MIN));
    let mut builder = TransactionBuilder::new(state, env);
    let requester = claimant(state, due)?;
    if !matches!(requester.source, Source::Service(_)) {
        set_status(&mut builder, requester, CertificateStatus::default());
    }
    let label = (RENEW_AT.to_string(), renew_at.millis().to_string());
    let id = store(&mut builder, &due.namespace, due.secret.clone(), pem, label)?;
    let users: Vec<Service> = state.services_in(&due.namespace).cloned().collect();
    for mut user in users.into_iter().filter(|user| !user.deleting) {
        let mut spec = ServiceSpec::clone(&user.spec);
        let rules = spec.ingress.iter_mut().filter_map(|rule| rule.tls.as_mut());
        let mut is_user = false;
        for tls in rules.filter(|tls| tls.acme.is_some() && tls.secret.source == due.secret) {
            tls.secret.id = id;
            is_user = true;
        }
        if !is_user {
            continue;
        }
        if user.id == requester.id {
            user.certificates = Default::default();
        }
        update_service(&mut builder, &user, spec, UpdateCause::Certificate)?;
    }
    let message = format!("for {}, issued by {}", due.host, due.acme.directory);
    builder.record(requester.reference(), EventKind::CertificateGiven, message);
    finish_as_editor(builder)
}

fn finish_as_editor(builder: TransactionBuilder<'_>) -> Result<Decision, ApiError> {
    let state = builder.state;
    let mut decision = builder.finish();
    policy::check_write(state, &mut decision.transaction, false)?;
    Ok(decision)
}

fn check_size(due: &DueCertificate, what: &str, bytes: usize, bytes_max: usize) -> Result<(), ApiError> {
    if bytes <= bytes_max {
        return Ok(());
    }
    let reason = format!("the CA's {what} exceeds {}", ByteSize(bytes_max as u64));
    Err(ApiError::invalid(format!("certificate for {}", due.host), reason).hint("use another CA"))
}

/// Records a failed order and schedules a retry.
///
/// # Errors
/// Fails if the service or route was deleted.
pub fn record_failure(state: &State, env: &dyn Env, due: &DueCertificate, reason: &str) -> Result<Decision, ApiError> {
    let mut builder = TransactionBuilder::new(state, env);
    let claimant = claimant(state, due)?;
    let previous = claimant.certificates().cloned().unwrap_or_default();
    let failures = previous.failures.saturating_add(1);
    let reason = format!("no certificate for {}: {reason}", due.host);
    let reason = truncate(&reason, MESSAGE_BYTES_MAX).to_string();
    builder.record(claimant.reference(), EventKind::CertificateRefused, reason.clone());
    let status = CertificateStatus {
        challenges: Default::default(),
        dns_record: previous.dns_record,
        failures,
        reason: reason.into(),
        retry_at: Some(env.now().after(retry_delay(failures))),
    };
    set_status(&mut builder, claimant, status);
    Ok(builder.finish())
}

fn claimant<'a>(state: &'a State, due: &DueCertificate) -> Result<Claimant<'a>, ApiError> {
    let claimant = state.claimant(due.claimant).filter(|claimant| !claimant.is_deleting());
    let object = || format!("ingress rule for {}", due.host);
    claimant.ok_or_else(|| ApiError::not_found(object(), "no longer exists"))
}

fn set_status(builder: &mut TransactionBuilder<'_>, claimant: Claimant<'_>, status: CertificateStatus) {
    let key = claimant.key();
    if let Source::Service(service) = claimant.source {
        let mut service = service.clone();
        *service.certificates = status;
        builder.ops.push(Op::put(service));
    } else if let Key::Resource(key) = &key
        && let Some(mut resource) = builder.state.resource(key).cloned()
    {
        match &mut resource.spec {
            Spec::Route(route) => route.certificates = status,
            Spec::Gateway(gateway) => gateway.certificates = status,
            _ => return,
        }
        builder.ops.push(Op::put(resource));
    }
    builder.require_unchanged(key);
}

/// Writes a secret with a label. Fails if it exists without that label: who may write an Ingress may not overwrite any secret.
fn store(
    builder: &mut TransactionBuilder<'_>,
    namespace: &Name,
    name: Name,
    content: Vec<u8>,
    label: (String, String),
) -> Result<Option<DataId>, ApiError> {
    let existing = builder.state.data_named(DataKind::Secret, namespace, &name);
    if existing.is_some_and(|record| !record.labels.contains_key(&label.0)) {
        let reason = format!("secret {name} exists, and the cluster has not created it; delete it");
        return Err(ApiError::invalid(format!("secret {namespace}/{name}"), reason));
    }
    let secret = data::applied(
        builder,
        (DataKind::Secret, namespace, &name),
        single_entry(content),
        [label].into(),
    );
    let id = data::version(&secret);
    data::store(builder, secret);
    Ok(id)
}
