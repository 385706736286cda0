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
use gantry_model::resource::{DEFAULT_DATA_KEY, Spec, single_entry};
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
    /// The service or route whose ingress rule needs it.
    pub claimant: ServiceId,
    /// Its namespace.
    pub namespace: Name,
    /// The host.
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
    let waits = |status: &CertificateStatus| status.retry_at.is_some_and(|at| at > now);
    for claimant in state
        .claimants_with_routes()
        .filter(|claimant| !claimant.is_deleting() && !claimant.certificates().is_some_and(waits))
    {
        for rule in claimant.rules() {
            let (HostPattern::Exact(host), Some(tls)) = (&rule.host, &rule.tls) else {
                continue;
            };
            let Some(acme) = &tls.acme else { continue };
            if is_fresh(state, claimant, tls, now) {
                continue;
            }
            let secret = tls.secret.source.clone();
            all.entry((claimant.namespace.clone(), secret.clone()))
                .or_insert_with(|| DueCertificate {
                    claimant: claimant.id,
                    namespace: claimant.namespace.clone(),
                    host: host.clone(),
                    acme: acme.clone(),
                    secret,
                });
        }
    }
    all.into_values().collect()
}

fn is_fresh(state: &State, claimant: Claimant<'_>, tls: &IngressTls, now: Timestamp) -> bool {
    let record = match claimant.source {
        Source::Service(_) => tls.secret.id.and_then(|id| state.data(id)),
        Source::Frontend(_) | Source::Route(_) => {
            state.data_named(DataKind::Secret, claimant.namespace, &tls.secret.source)
        }
    };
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
    let _ = store(&mut builder, &due.namespace, name, credentials, label);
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
    if matches!(requester.source, Source::Route(_)) {
        set_status(&mut builder, requester, CertificateStatus::default());
    }
    let label = (RENEW_AT.to_string(), renew_at.millis().to_string());
    let id = store(&mut builder, &due.namespace, due.secret.clone(), pem, label);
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
    let failures = claimant.certificates().map_or(0, |status| status.failures);
    let factor = 4_u64.saturating_pow(failures);
    let wait = DurationMs(RETRY_FIRST.0.saturating_mul(factor)).min(RETRY_MAX);
    let reason = format!("no certificate for {}: {reason}", due.host);
    let reason = truncate(&reason, MESSAGE_BYTES_MAX).to_string();
    builder.record(claimant.reference(), EventKind::CertificateRefused, reason.clone());
    let status = CertificateStatus {
        challenges: Default::default(),
        failures: failures.saturating_add(1),
        reason: reason.into(),
        retry_at: Some(env.now().after(wait)),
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
        && let Spec::Route(route) = &mut resource.spec
    {
        route.certificates = status;
        builder.ops.push(Op::put(resource));
    }
    builder.require_unchanged(key);
}

fn store(
    builder: &mut TransactionBuilder<'_>,
    namespace: &Name,
    name: Name,
    content: Vec<u8>,
    label: (String, String),
) -> Option<DataId> {
    let secret = data::applied(
        builder,
        (DataKind::Secret, namespace, &name),
        single_entry(content),
        [label].into(),
    );
    let id = data::version(&secret);
    data::store(builder, secret);
    id
}
