//! Obtains certificates for ingress hosts from ACME CAs (RFC 8555) with the HTTP-01 or the DNS-01 challenge.
//!
//! The CA may validate against any node, so an HTTP-01 challenge is marked ready only after the ingress of every ready node
//! serves the response. CAs are verified against the system trust store.
//!
//! Out of scope: which certificates are due and how they are stored (`gantry_leader::tasks::certificate`).

use std::time::Duration;

use gantry_leader::tasks::certificate::{self, DueCertificate, OrderQueue};
use gantry_model::object::NodeStatus;
use gantry_model::resource::DnsRecord;
use gantry_model::{ApiError, Name};
use gantry_pki::Validity;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};

use super::acme_client::AcmeClient;
use super::acme_problem;
use super::dns_challenge::{Change, DnsProvider};
use crate::context::Context;
use crate::context::term::TermHandle;
use crate::runner::{Activation, Jobs, Next, Schedule, Task, Trigger};

/// Interval between checks for due certificates.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of an order, apart from the propagation of a DNS record. Issuance normally takes seconds.
const ORDER_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between checks that all nodes serve the challenge response.
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which validation starts even if a node has not acknowledged the response. The CA will most likely reach
/// another node.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Issues and renews certificates.
#[derive(Default)]
pub struct RenewCertificates {
    queue: OrderQueue,
    orders: Jobs<DueCertificate>,
}

#[tonic::async_trait]
impl Task for RenewCertificates {
    fn schedule(&self) -> Schedule {
        // After one interval, the nodes have the sessions that they need to serve a challenge.
        Schedule::new("certificates", Trigger::None).with_delay(POLL_INTERVAL)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        for order in self.orders.take_finished() {
            self.queue.finish(&order.key);
        }
        for due in self.queue.start(&context.raft.state(), context.env.now()) {
            self.orders
                .spawn(activation, due.clone(), place_order(activation.clone(), due));
        }
        Ok(Next::After(POLL_INTERVAL))
    }
}

/// Orders a certificate and stores the result.
async fn place_order(activation: Activation, due: DueCertificate) {
    let order = AcmeOrder {
        context: &activation.context,
        term: &activation.term,
        due: &due,
    };
    order.renew().await;
}

/// One ACME order.
struct AcmeOrder<'a> {
    context: &'a Context,
    term: &'a TermHandle,
    due: &'a DueCertificate,
}

impl AcmeOrder<'_> {
    async fn renew(&self) {
        let result = self.obtain().await;
        let host = &self.due.host;
        let written = match result {
            Ok(()) => {
                tracing::info!(host, "certificate issued");
                return;
            }
            Err(error) => {
                tracing::warn!(host, %error, "failed to obtain a certificate");
                let env = self.context.env.as_ref();
                let store_failure = |state: &_| certificate::record_failure(state, env, self.due, &error.reason);
                self.context.commit_unchecked(store_failure).await
            }
        };
        if let Err(error) = written {
            tracing::warn!(host, %error, "failed to record a failed certificate order");
        }
    }

    async fn obtain(&self) -> Result<(), ApiError> {
        // A previous leader or a failed order may have left one.
        let leftover = certificate::dns_record(&self.context.raft.state(), self.due);
        self.delete_dns_record(leftover).await;
        let dns = self.due.acme.dns.as_ref();
        let provider = dns.map(|dns| self.dns_provider(&dns.secret)).transpose()?;
        let timeout = ORDER_TIMEOUT
            + provider
                .as_ref()
                .map_or(Duration::ZERO, DnsProvider::propagation_timeout);
        let timed_out = |_| self.error(&format!("order timed out after {} s", timeout.as_secs()));
        let mut record = None;
        let validated = tokio::time::timeout(timeout, self.validate(provider.as_ref(), &mut record)).await;
        self.delete_dns_record(record).await;
        let order = validated.map_err(timed_out)??;
        let issued = tokio::time::timeout(ORDER_TIMEOUT, self.finalize(order)).await;
        issued.map_err(|_| self.error("the CA has not issued the certificate in time"))?
    }

    /// Creates an order and solves its challenge. Sets `record` before it creates a TXT record.
    async fn validate(
        &self,
        provider: Option<&DnsProvider>,
        record: &mut Option<DnsRecord>,
    ) -> Result<Order, ApiError> {
        certificate::check_room(&self.context.raft.state(), self.context.env.as_ref(), self.due)?;
        let account = self.account().await?;
        let hosts = [Identifier::Dns(self.due.host.clone())];
        let order = account.new_order(&NewOrder::new(&hosts)).await;
        let mut order = order.map_err(|error| self.failed("create an order", &error))?;
        self.solve_challenge(&mut order, provider, record).await?;
        let status = order.poll_ready(&RetryPolicy::default()).await;
        if let Err(instant_acme::Error::Api(problem)) = &status {
            return Err(self.error(&acme_problem::describe(problem, provider.is_some())));
        }
        match status.map_err(|error| self.failed("validate the host", &error))? {
            OrderStatus::Ready | OrderStatus::Valid | OrderStatus::Processing => Ok(order),
            OrderStatus::Pending | OrderStatus::Invalid => Err(self.error(&self.validation_error(&mut order).await)),
        }
    }

    /// Fetches the certificate of a validated order, and stores it.
    async fn finalize(&self, mut order: Order) -> Result<(), ApiError> {
        let env = self.context.env.as_ref();
        let key = order.finalize().await;
        let key = key.map_err(|error| self.failed("finalize the order", &error))?;
        let chain = order.poll_certificate(&RetryPolicy::default()).await;
        let chain = chain.map_err(|error| self.failed("fetch the certificate", &error))?;
        let validity = Validity::from_pem(&chain)?;
        let renew_at = gantry_pki::renew_at(validity.not_before, validity.not_after, env.random_u64());
        let pem = (chain + &key).into_bytes();
        let store_issued = |state: &_| certificate::store_issued(state, env, self.due, pem.clone(), renew_at);
        self.context.commit_unchecked(store_issued).await.map(drop)
    }

    /// Returns the namespace's ACME account, creating it if necessary.
    async fn account(&self) -> Result<Account, ApiError> {
        let client = AcmeClient::new(self.context.dialer_for(&self.due.namespace));
        let client = client.map_err(|error| self.failed("create a client", &error))?;
        let builder = Account::builder_with_http(Box::new(client));
        let stored = certificate::account(&self.context.raft.state(), self.due).map(<[u8]>::to_vec);
        if let Some(stored) = stored {
            let credentials = serde_json::from_slice(&stored).map_err(|error| self.error(&error.to_string()))?;
            let account = builder.from_credentials(credentials).await;
            return account.map_err(|error| self.failed("fetch the directory", &error));
        }
        let email = self.due.acme.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact: Vec<&str> = email.iter().map(String::as_str).collect();
        let new_account = NewAccount {
            contact: &contact,
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let created = builder
            .create(&new_account, self.due.acme.directory.clone(), None)
            .await;
        let (account, credentials) = created.map_err(|error| self.failed("create an account", &error))?;
        let credentials = serde_json::to_vec(&credentials).map_err(|error| self.error(&error.to_string()))?;
        let env = self.context.env.as_ref();
        let store_account = |state: &_| certificate::store_account(state, env, self.due, credentials.clone());
        self.context.commit_unchecked(store_account).await?;
        Ok(account)
    }

    /// Publishes the challenge response, in DNS or else on all nodes, and marks the challenge ready.
    async fn solve_challenge(
        &self,
        order: &mut Order,
        provider: Option<&DnsProvider>,
        record: &mut Option<DnsRecord>,
    ) -> Result<(), ApiError> {
        let env = self.context.env.as_ref();
        let mut authorizations = order.authorizations();
        // An order for one host has one authorization. Further ones would let the CA cause any number of writes.
        let Some(authorization) = authorizations.next().await else {
            return Ok(());
        };
        let mut authorization = authorization.map_err(|error| self.failed("fetch the authorization", &error))?;
        if authorization.status == AuthorizationStatus::Valid {
            return Ok(());
        }
        let (kind, name) = match provider {
            Some(_) => (ChallengeType::Dns01, "DNS-01"),
            None => (ChallengeType::Http01, "HTTP-01"),
        };
        let challenge = authorization.challenge(kind);
        let mut challenge =
            challenge.ok_or_else(|| self.error(&format!("the CA does not offer the {name} challenge")))?;
        let key_authorization = challenge.key_authorization();
        if let Some(provider) = provider {
            let planned = provider.record(&self.due.host, key_authorization.dns_value()).await;
            let planned = planned.map_err(|error| self.error(&error.to_string()))?;
            self.create_dns_record(provider, record.insert(planned)).await?;
        } else {
            let key_authorization = (challenge.token.as_str(), key_authorization.as_str());
            let known = |state: &_| certificate::publish_challenge(state, env, self.due, key_authorization);
            let committed = self.context.commit_unchecked(known).await?;
            self.wait_for_propagation(committed.revision).await;
        }
        let started = challenge.set_ready().await;
        started.map_err(|error| self.failed("start the challenge", &error))?;
        Ok(())
    }

    fn dns_provider(&self, secret: &Name) -> Result<DnsProvider, ApiError> {
        let content = certificate::dns_provider(&self.context.raft.state(), self.due, secret);
        let content =
            content.ok_or_else(|| self.error(&format!("the DNS provider's secret {secret} does not exist")))?;
        let provider = DnsProvider::new(secret.clone(), &content, self.context.dialer_for(&self.due.namespace));
        provider.map_err(|reason| self.error(&format!("secret {secret}: {reason}")))
    }

    /// Stores a TXT record in the status, creates it and waits until it is visible.
    async fn create_dns_record(&self, provider: &DnsProvider, record: &DnsRecord) -> Result<(), ApiError> {
        let env = self.context.env.as_ref();
        let store = |state: &_| certificate::set_dns_record(state, env, self.due, Some(record.clone()));
        self.context.commit_unchecked(store).await?;
        let created = provider.change(Change::Create, record, env.now()).await;
        created.map_err(|error| self.error(&error.to_string()))?;
        provider
            .wait_for(record)
            .await
            .map_err(|error| self.error(&error.to_string()))
    }

    /// Deletes a TXT record. A record that stays is harmless, so a failure does not fail the order.
    async fn delete_dns_record(&self, record: Option<DnsRecord>) {
        let Some(record) = &record else { return };
        let env = self.context.env.as_ref();
        let deletion = async {
            let provider = self.dns_provider(&record.secret)?;
            let deleted = tokio::time::timeout(ORDER_TIMEOUT, provider.change(Change::Delete, record, env.now())).await;
            let deleted = deleted.map_err(|_| self.error("timed out"))?;
            deleted.map_err(|error| self.error(&error.to_string()))?;
            let store = |state: &_| certificate::set_dns_record(state, env, self.due, None);
            self.context.commit_unchecked(store).await.map(drop)
        };
        if let Err(error) = deletion.await {
            tracing::warn!(name = record.name, %error, "failed to delete the TXT record of an ACME challenge");
        }
    }

    /// Waits until every ready node has applied `revision`.
    async fn wait_for_propagation(&self, revision: u64) {
        let known = async {
            self.term.wait_for_revision(revision).await;
            loop {
                let state = self.context.raft.state();
                let mut ready = state.nodes().filter(|node| node.status == NodeStatus::Ready);
                if ready.all(|node| self.term.acks().revision(node.id) >= revision) {
                    return;
                }
                tokio::time::sleep(PROPAGATION_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(PROPAGATION_TIMEOUT, known).await.is_err() {
            tracing::warn!(
                host = self.due.host,
                "some nodes do not serve the ACME challenge response yet"
            );
        }
    }

    /// Returns the CA's reason for a failed validation.
    async fn validation_error(&self, order: &mut Order) -> String {
        let mut authorizations = order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            // The cached authorization predates the validation.
            if authorization.refresh().await.is_err() {
                continue;
            }
            let mut errors = authorization
                .challenges
                .iter()
                .filter_map(|challenge| challenge.error.as_ref());
            if let Some(error) = errors.next() {
                return acme_problem::describe(error, self.due.acme.dns.is_some());
            }
        }
        "the CA rejected the challenge response".to_string()
    }

    fn failed(&self, operation: &str, error: &instant_acme::Error) -> ApiError {
        self.error(&format!(
            "ACME server {}: failed to {operation}: {error}",
            self.due.acme.directory
        ))
    }

    fn error(&self, reason: &str) -> ApiError {
        ApiError::unavailable(format!("certificate for {}", self.due.host), reason)
    }
}
