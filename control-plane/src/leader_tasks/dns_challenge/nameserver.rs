//! A DNS client for the few queries and updates of a DNS-01 challenge. It uses only TCP, which every server supports (RFC 7766),
//! so there are no retransmissions, truncated responses or spoofed ones.

use std::fmt;
use std::time::Duration;

use aws_lc_rs::hmac;
use gantry_dialer::{Dialer, Scheme, Target};
use gantry_model::Timestamp;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError, message_tbs};
use hickory_proto::rr::rdata::{CNAME, TSIG};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub(super) const DNS_PORT: u16 = 53;

/// Timeout of a request, including its connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The difference between the clocks that a signature allows, as RFC 8945, section 10 recommends.
const FUDGE_SECONDS: u16 = 300;

/// A DNS server. Errors are reasons for the status of a certificate, and name the server.
#[derive(Debug, Clone)]
pub(super) struct Nameserver {
    pub dialer: Dialer,
    pub host: String,
    pub port: u16,
}

/// A key that signs updates (RFC 8945).
#[derive(Debug)]
pub(super) struct TsigKey {
    pub name: Name,
    pub algorithm: TsigAlgorithm,
    pub key: hmac::Key,
}

/// A failed query or update.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NameserverError {
    #[error("{server}: failed to look up {record_type} {name}: {code}")]
    Lookup {
        server: String,
        record_type: RecordType,
        name: String,
        code: ResponseCode,
    },
    #[error("{server} knows no zone that contains {name}")]
    NoZone { server: String, name: String },
    #[error("{server} rejected the update: {reason}")]
    Rejected { server: String, reason: UpdateRejection },
    #[error("{server}: {source}")]
    Exchange {
        server: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{server} did not respond over TCP within {REQUEST_TIMEOUT:?}")]
    Timeout { server: String },
    #[error("failed to sign a DNS update: {source}")]
    Sign { source: Box<hickory_proto::ProtoError> },
}

/// Why a server has rejected an update.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpdateRejection {
    #[error("RFC2136_TSIG_SECRET is not the secret of the key {name}")]
    WrongSecret { name: String },
    #[error("its clock and the leader's differ by more than {FUDGE_SECONDS} s")]
    ClockSkew,
    #[error("{code}; allow the key {name} ({algorithm}) to update TXT records")]
    Denied {
        code: ResponseCode,
        name: String,
        algorithm: String,
    },
}

impl fmt::Display for Nameserver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "DNS server {}:{}", self.host, self.port)
    }
}

impl Nameserver {
    /// Returns the resolvers of this machine. Its operator has chosen them, so the address policy does not apply.
    pub(super) fn of_machine() -> Vec<Self> {
        let configuration = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        let values = configuration.lines().filter_map(|line| line.strip_prefix("nameserver"));
        let resolver = |host: &str| Self {
            dialer: Dialer::unrestricted(),
            host: host.to_string(),
            port: DNS_PORT,
        };
        values
            .filter_map(|value| value.split_whitespace().next().map(resolver))
            .collect()
    }

    /// Returns the records of a type that `name` itself has.
    pub(super) async fn query(&self, name: &Name, record_type: RecordType) -> Result<Vec<RData>, NameserverError> {
        let mut request = Message::query();
        request.metadata.recursion_desired = true;
        request.add_query(Query::query(name.clone(), record_type));
        let response = self.exchange(&request).await?;
        let code = response.metadata.response_code;
        if !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) {
            return Err(NameserverError::Lookup {
                server: self.to_string(),
                record_type,
                name: name.to_string(),
                code,
            });
        }
        let answers = response.answers.into_iter();
        let own = answers.filter(|record| record.name == *name && record.record_type() == record_type);
        Ok(own.map(|record| record.data).collect())
    }

    /// Returns the target of the CNAME record of `name`.
    pub(super) async fn alias_target(&self, name: &Name) -> Result<Option<Name>, NameserverError> {
        let records = self.query(name, RecordType::CNAME).await?;
        Ok(records.into_iter().find_map(|record| match record {
            RData::CNAME(CNAME(target)) => Some(target),
            _ => None,
        }))
    }

    /// Returns the zone that contains `name`, with its records of a type that only the top of a zone has: SOA or NS.
    pub(super) async fn zone(
        &self,
        name: &Name,
        record_type: RecordType,
    ) -> Result<(Name, Vec<RData>), NameserverError> {
        let mut zone = name.clone();
        while !zone.is_root() {
            let records = self.query(&zone, record_type).await?;
            if !records.is_empty() {
                return Ok((zone, records));
            }
            zone = zone.base_name();
        }
        Err(NameserverError::NoZone {
            server: self.to_string(),
            name: name.to_string(),
        })
    }

    /// Sends an update (RFC 2136). The response's signature is not verified, because the CA checks the result.
    pub(super) async fn update(
        &self,
        mut request: Message,
        key: &TsigKey,
        now: Timestamp,
    ) -> Result<(), NameserverError> {
        let signature = key.sign(&request, now)?;
        request.add_additional(signature);
        let response = self.exchange(&request).await?;
        let code = response.metadata.response_code;
        if code == ResponseCode::NoError {
            return Ok(());
        }
        let error = response.additionals.iter().find_map(|record| match &record.data {
            RData::TSIG(signature) => signature.error,
            _ => None,
        });
        let name = &key.name;
        let reason = match error {
            Some(TsigError::BadSig) => UpdateRejection::WrongSecret { name: name.to_string() },
            Some(TsigError::BadTime) => UpdateRejection::ClockSkew,
            _ => UpdateRejection::Denied {
                code,
                name: name.to_string(),
                algorithm: key.algorithm.to_string(),
            },
        };
        Err(NameserverError::Rejected {
            server: self.to_string(),
            reason,
        })
    }

    async fn exchange(&self, request: &Message) -> Result<Message, NameserverError> {
        let exchange = async {
            let target = Target::new(Scheme::Other, &self.host, self.port);
            let mut stream = self.dialer.connect(&target).await?;
            let request = request.to_vec()?;
            let length = u16::try_from(request.len())?.to_be_bytes();
            stream.write_all(&[&length[..], &request[..]].concat()).await?;
            let mut response = vec![0; usize::from(stream.read_u16().await?)];
            stream.read_exact(&mut response).await?;
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(Message::from_vec(&response)?)
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, exchange).await {
            Ok(result) => result.map_err(|source| NameserverError::Exchange {
                server: self.to_string(),
                source,
            }),
            Err(_) => Err(NameserverError::Timeout {
                server: self.to_string(),
            }),
        }
    }
}

impl TsigKey {
    /// Returns the record that authenticates `request` as its last one.
    fn sign(&self, request: &Message, now: Timestamp) -> Result<Record, NameserverError> {
        let algorithm = self.algorithm.clone();
        let seconds = now.millis() / 1000;
        let id = request.metadata.id;
        let unsigned = TSIG::new(algorithm, seconds, FUDGE_SECONDS, Vec::new(), id, None, Vec::new());
        let content = message_tbs(request, &unsigned, &self.name);
        let content = content.map_err(|error| NameserverError::Sign {
            source: Box::new(error),
        })?;
        let signed = unsigned.set_mac(hmac::sign(&self.key, &content).as_ref().to_vec());
        let mut record = Record::from_rdata(self.name.clone(), 0, RData::TSIG(signed));
        record.dns_class = DNSClass::ANY;
        Ok(record)
    }
}
