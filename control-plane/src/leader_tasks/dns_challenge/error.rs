//! Why the record of a challenge was not changed, or is not visible.

use std::time::Duration;

use super::nameserver::NameserverError;
use super::{ALIASES_MAX, WEBHOOK_TIMEOUT};
use crate::leader_tasks::acme_client::request_error;

/// A failed operation of a DNS provider.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DnsError {
    #[error("invalid DNS name '{text}': {source}")]
    InvalidName {
        text: String,
        source: Box<hickory_proto::ProtoError>,
    },
    #[error("the value of the TXT record {name} is longer than 255 bytes")]
    TextTooLong { name: String },
    #[error("more than {ALIASES_MAX} CNAME records lead to {name}")]
    TooManyAliases { name: String },
    #[error("the request /{path} to HTTPREQ_ENDPOINT failed: {source}")]
    Webhook {
        path: &'static str,
        source: Box<WebhookError>,
    },
    #[error("the TXT record {name} is not visible after {timeout:?}: {reason}")]
    NotVisible {
        name: String,
        timeout: Duration,
        reason: Box<PropagationError>,
    },
    #[error("{reason}; set DNS_RESOLVER in the provider's secret to use another")]
    NoResolver { reason: ResolverError },
    #[error(transparent)]
    Nameserver(#[from] NameserverError),
}

/// Why a call of the provider's webhook has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WebhookError {
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error("{}", request_error(.0))]
    Request(hyper_util::client::legacy::Error),
    #[error("{0}")]
    Status(hyper::StatusCode),
    #[error("no response within {WEBHOOK_TIMEOUT:?}")]
    Timeout,
}

/// Why a record does not count as visible yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PropagationError {
    #[error("no DNS server has responded")]
    NoResponse,
    #[error("the zone of {name} has no servers")]
    NoServers { name: String },
    #[error("{server} does not have it")]
    Missing { server: String },
    #[error(transparent)]
    Query(#[from] NameserverError),
}

/// Why none of the machine's resolvers is usable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolverError {
    #[error("the leader's /etc/resolv.conf has no nameserver")]
    NotConfigured,
    #[error(transparent)]
    Query(#[from] NameserverError),
}
