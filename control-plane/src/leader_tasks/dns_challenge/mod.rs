//! The DNS side of the DNS-01 challenge (RFC 8555, section 8.4): finds the name of the TXT record, creates and deletes the record
//! through a provider, and waits until it is visible. Errors are reasons for the status of a certificate.
//!
//! No provider runs a user's code on a server: one that lacks RFC 2136 is reached through a webhook.

mod error;
mod nameserver;
mod settings;

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use gantry_dialer::Dialer;
use gantry_model::Timestamp;
use gantry_model::resource::{DataEntries, DnsRecord};
use hickory_proto::op::update_message;
use hickory_proto::rr::rdata::{NS, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use http_body_util::Full;
use hyper::Request;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};

use self::error::{DnsError, PropagationError, ResolverError, WebhookError};
use self::nameserver::{DNS_PORT, Nameserver};
use self::settings::{Provider, Settings, SettingsError};
use super::acme_client::connector;

/// Maximum length of a chain of CNAME records.
const ALIASES_MAX: usize = 8;
/// Maximum number of a zone's servers that are checked. The root zone has this many.
const NAMESERVERS_MAX: usize = 13;
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a call of the webhook, which calls a provider's API in turn.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// What to do with a TXT record. Other values of the same name stay, because other orders may use them.
#[derive(Debug, Clone, Copy)]
pub(super) enum Change {
    Create,
    Delete,
}

/// The DNS provider that a secret describes.
pub(super) struct DnsProvider {
    secret: gantry_model::Name,
    settings: Settings,
    dialer: Dialer,
}

impl DnsProvider {
    pub(super) fn new(
        secret: gantry_model::Name,
        content: &DataEntries,
        dialer: Dialer,
    ) -> Result<Self, SettingsError> {
        let settings = Settings::parse(content, &dialer)?;
        Ok(Self {
            secret,
            settings,
            dialer,
        })
    }

    pub(super) const fn propagation_timeout(&self) -> Duration {
        self.settings.propagation_timeout
    }

    /// Returns the record that proves control of `domain`.
    pub(super) async fn record(&self, domain: &str, value: String) -> Result<DnsRecord, DnsError> {
        Ok(DnsRecord {
            secret: self.secret.clone(),
            name: self.record_name(domain).await?,
            value,
        })
    }

    /// Returns the name at which the CA looks for the record of `domain`, after any delegation by CNAME records.
    async fn record_name(&self, domain: &str) -> Result<String, DnsError> {
        let mut name = parse_name(&format!("_acme-challenge.{}.", domain.trim_start_matches("*.")))?;
        let resolver = self.resolver(&name).await?;
        for _ in 0..=ALIASES_MAX {
            let Some(target) = resolver.alias_target(&name).await? else {
                return Ok(name.to_ascii());
            };
            // A wildcard CNAME record is no delegation: it stops applying once the name has a record of its own.
            if resolver.alias_target(&name.clone().into_wildcard()).await?.as_ref() == Some(&target) {
                return Ok(name.to_ascii());
            }
            name = target;
        }
        Err(DnsError::TooManyAliases { name: name.to_string() })
    }

    /// Creates or deletes a record. Both may be repeated.
    pub(super) async fn change(&self, change: Change, record: &DnsRecord, now: Timestamp) -> Result<(), DnsError> {
        match &self.settings.provider {
            Provider::Rfc2136 {
                nameserver,
                key,
                ttl_seconds,
            } => {
                let name = parse_name(&record.name)?;
                let (zone, _) = nameserver.zone(&name, RecordType::SOA).await?;
                let records = Record::from_rdata(name, *ttl_seconds, text_data(record)?).into();
                let request = match change {
                    Change::Create => update_message::append(records, zone, false, false),
                    Change::Delete => update_message::delete_by_rdata(records, zone, false),
                };
                Ok(nameserver.update(request, key, now).await?)
            }
            Provider::Webhook {
                endpoint,
                authorization,
            } => {
                let path = match change {
                    Change::Create => "present",
                    Change::Delete => "cleanup",
                };
                let url = format!("{endpoint}/{path}");
                let called = self.call_webhook(&url, authorization.as_deref(), record).await;
                called.map_err(|error| DnsError::Webhook {
                    path,
                    source: Box::new(error),
                })
            }
        }
    }

    /// Waits until the record is on every server that responds. A CA allows only a few failed validations per hour.
    pub(super) async fn wait_for(&self, record: &DnsRecord) -> Result<(), DnsError> {
        let name = parse_name(&record.name)?;
        let servers = self.servers_to_check(&name).await?;
        let data = text_data(record)?;
        let mut reason = PropagationError::NoResponse;
        let propagation = async {
            while let Err(error) = check_record(&servers, &name, &data).await {
                reason = error;
                tokio::time::sleep(PROPAGATION_POLL_INTERVAL).await;
            }
        };
        let timeout = self.settings.propagation_timeout;
        let waited = tokio::time::timeout(timeout, propagation).await;
        waited.map_err(|_| DnsError::NotVisible {
            name: name.to_string(),
            timeout,
            reason: Box::new(reason),
        })
    }

    /// Returns the secret's resolver, or else the machine's first one that responds for `name`.
    async fn resolver(&self, name: &Name) -> Result<Nameserver, DnsError> {
        if let Some(resolver) = &self.settings.resolver {
            return Ok(resolver.clone());
        }
        let mut reason = ResolverError::NotConfigured;
        for resolver in Nameserver::of_machine() {
            match resolver.alias_target(name).await {
                Ok(_) => return Ok(resolver),
                Err(error) => reason = error.into(),
            }
        }
        Err(DnsError::NoResolver { reason })
    }

    /// Prefers the zone's own servers, because a resolver may have cached that the record does not exist.
    async fn servers_to_check(&self, name: &Name) -> Result<Vec<Nameserver>, DnsError> {
        let resolver = self.resolver(name).await?;
        if self.settings.resolver.is_some() {
            return Ok(vec![resolver]);
        }
        let (_, records) = resolver.zone(name, RecordType::NS).await?;
        let servers = records.into_iter().filter_map(|record| match record {
            RData::NS(NS(host)) => Some(Nameserver {
                dialer: self.dialer.clone(),
                host: host.to_ascii().trim_end_matches('.').to_string(),
                port: DNS_PORT,
            }),
            _ => None,
        });
        Ok(servers.take(NAMESERVERS_MAX).collect())
    }

    /// The error omits the response's body, which would let a user read from the servers' network.
    async fn call_webhook(
        &self,
        url: &str,
        authorization: Option<&str>,
        record: &DnsRecord,
    ) -> Result<(), WebhookError> {
        let mut request = Request::post(url).header(CONTENT_TYPE, "application/json");
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let body = serde_json::json!({"fqdn": record.name, "value": record.value});
        let request = request.body(Full::new(Bytes::from(body.to_string())))?;
        let connector = connector(self.dialer.clone())?;
        let client = connector.into_client::<Full<Bytes>>();
        match tokio::time::timeout(WEBHOOK_TIMEOUT, client.request(request)).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(()),
            Ok(Ok(response)) => Err(WebhookError::Status(response.status())),
            Ok(Err(error)) => Err(WebhookError::Request(error)),
            Err(_) => Err(WebhookError::Timeout),
        }
    }
}

/// Succeeds if a server has the record, and none responds without it.
async fn check_record(servers: &[Nameserver], name: &Name, data: &RData) -> Result<(), PropagationError> {
    let responses = join_all(servers.iter().map(|server| server.query(name, RecordType::TXT))).await;
    let mut result = Err(PropagationError::NoServers { name: name.to_string() });
    for (server, response) in servers.iter().zip(responses) {
        match response {
            Ok(records) if records.contains(data) => result = Ok(()),
            Ok(_) => {
                return Err(PropagationError::Missing {
                    server: server.to_string(),
                });
            }
            Err(error) => result = result.map_err(|_| error.into()),
        }
    }
    result
}

fn text_data(record: &DnsRecord) -> Result<RData, DnsError> {
    let text = TXT::try_from(record.value.clone()).map_err(|_| DnsError::TextTooLong {
        name: record.name.clone(),
    })?;
    Ok(RData::TXT(text))
}

fn parse_name(text: &str) -> Result<Name, DnsError> {
    Name::from_ascii(text).map_err(|error| DnsError::InvalidName {
        text: text.to_string(),
        source: Box::new(error),
    })
}
