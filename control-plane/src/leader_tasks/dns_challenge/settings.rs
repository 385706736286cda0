//! The content of a DNS provider's secret. The variables are those of lego, which Traefik uses too.
//!
//! **Invariant:** an error quotes nothing of the secret but the name of one of these variables. Its reader may not be allowed to
//! read the secret.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use gantry_dialer::Dialer;
use gantry_model::resource::DataEntries;
use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hyper::http::uri::Authority;

use super::nameserver::{DNS_PORT, Nameserver, TsigKey};

const PROPAGATION_SECONDS_DEFAULT: u64 = 120;
/// An order occupies one of the leader's few slots for this long.
const PROPAGATION_SECONDS_MAX: u64 = 900;
const TTL_SECONDS_DEFAULT: u32 = 60;

/// How to change and check the records of a domain.
pub(super) struct Settings {
    pub provider: Provider,
    /// Replaces the machine's resolvers and the zone's own servers for all queries.
    pub resolver: Option<Nameserver>,
    pub propagation_timeout: Duration,
}

/// What changes the records.
pub(super) enum Provider {
    Rfc2136 {
        nameserver: Nameserver,
        key: Box<TsigKey>,
        ttl_seconds: u32,
    },
    Webhook {
        /// A URL without a slash at its end.
        endpoint: String,
        /// The value of the header.
        authorization: Option<String>,
    },
}

/// Why a provider's secret is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("set either RFC2136_NAMESERVER or HTTPREQ_ENDPOINT")]
    AmbiguousProvider,
    #[error("{timeout} exceeds {PROPAGATION_SECONDS_MAX} seconds")]
    TimeoutTooLong { timeout: &'static str },
    #[error("expected lines of the form NAME=VALUE")]
    InvalidLine,
    #[error("{name} is missing")]
    Missing { name: &'static str },
    #[error("invalid {name}: expected a number of seconds")]
    InvalidSeconds { name: &'static str },
    #[error("invalid {name}: expected HOST or HOST:PORT")]
    InvalidServer { name: &'static str },
    #[error("invalid RFC2136_TSIG_KEY: expected the key's name")]
    InvalidKeyName,
    #[error("invalid RFC2136_TSIG_SECRET: expected base64")]
    InvalidKeySecret,
    #[error("invalid RFC2136_TSIG_ALGORITHM: expected hmac-sha1, -sha224, -sha256, -sha384 or -sha512")]
    InvalidAlgorithm,
    #[error("invalid HTTPREQ_ENDPOINT: expected an HTTP or HTTPS URL without a query or password")]
    InvalidEndpoint,
    #[error("{name:.64} has no effect; remove it")]
    Unused { name: String },
    #[error("it has a variable that does not start with RFC2136_, HTTPREQ_ or DNS_")]
    UnknownVariable,
}

impl Settings {
    /// Reads a secret that has one key per variable, or a file of `NAME=VALUE` lines.
    pub(super) fn parse(entries: &DataEntries, dialer: &Dialer) -> Result<Self, SettingsError> {
        let mut variables = Variables::of(entries)?;
        let resolver = variables.nameserver("DNS_RESOLVER", dialer)?;
        let nameserver = variables.nameserver("RFC2136_NAMESERVER", dialer)?;
        let (provider, timeout) = match (nameserver, variables.take("HTTPREQ_ENDPOINT")) {
            (Some(nameserver), None) => (variables.rfc2136(nameserver)?, "RFC2136_PROPAGATION_TIMEOUT"),
            (None, Some(endpoint)) => (variables.webhook(&endpoint)?, "HTTPREQ_PROPAGATION_TIMEOUT"),
            _ => return Err(SettingsError::AmbiguousProvider),
        };
        let seconds = variables.seconds(timeout)?;
        let seconds = seconds.map_or(PROPAGATION_SECONDS_DEFAULT, u64::from);
        if seconds > PROPAGATION_SECONDS_MAX {
            return Err(SettingsError::TimeoutTooLong { timeout });
        }
        variables.finish()?;
        Ok(Self {
            provider,
            resolver,
            propagation_timeout: Duration::from_secs(seconds),
        })
    }
}

/// The variables that have not been read yet.
struct Variables(BTreeMap<String, String>);

impl Variables {
    fn of(entries: &DataEntries) -> Result<Self, SettingsError> {
        let mut variables = BTreeMap::new();
        for (key, content) in entries.iter() {
            let content = String::from_utf8_lossy(&content.0);
            if is_setting(key) {
                variables.insert(key.clone(), content.trim().to_string());
                continue;
            }
            let lines = content.lines().map(str::trim);
            for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
                let (name, value) = line.split_once('=').ok_or(SettingsError::InvalidLine)?;
                let value = value.trim().trim_matches(['"', '\'']);
                variables.insert(name.trim().to_string(), value.to_string());
            }
        }
        Ok(Self(variables))
    }

    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    fn require(&mut self, name: &'static str) -> Result<String, SettingsError> {
        self.take(name).ok_or(SettingsError::Missing { name })
    }

    fn seconds(&mut self, name: &'static str) -> Result<Option<u32>, SettingsError> {
        let parsed = self.take(name).map(|value| value.parse()).transpose();
        parsed.map_err(|_| SettingsError::InvalidSeconds { name })
    }

    fn nameserver(&mut self, name: &'static str, dialer: &Dialer) -> Result<Option<Nameserver>, SettingsError> {
        let parsed = self.take(name).map(|value| value.parse::<Authority>()).transpose();
        let authority = parsed.map_err(|_| SettingsError::InvalidServer { name })?;
        Ok(authority.map(|authority| Nameserver {
            dialer: dialer.clone(),
            host: authority.host().to_string(),
            port: authority.port_u16().unwrap_or(DNS_PORT),
        }))
    }

    fn rfc2136(&mut self, nameserver: Nameserver) -> Result<Provider, SettingsError> {
        let name = Name::from_ascii(self.require("RFC2136_TSIG_KEY")?);
        let mut name = name.map_err(|_| SettingsError::InvalidKeyName)?;
        name.set_fqdn(true);
        let secret = BASE64_STANDARD.decode(self.require("RFC2136_TSIG_SECRET")?);
        let secret = secret.map_err(|_| SettingsError::InvalidKeySecret)?;
        let algorithm = self.take("RFC2136_TSIG_ALGORITHM").unwrap_or_default().to_lowercase();
        let (algorithm, hash) = match algorithm.trim_end_matches('.') {
            "hmac-sha1" => (TsigAlgorithm::HmacSha1, hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY),
            "hmac-sha224" => (TsigAlgorithm::HmacSha224, hmac::HMAC_SHA224),
            "hmac-sha256" | "" => (TsigAlgorithm::HmacSha256, hmac::HMAC_SHA256),
            "hmac-sha384" => (TsigAlgorithm::HmacSha384, hmac::HMAC_SHA384),
            "hmac-sha512" => (TsigAlgorithm::HmacSha512, hmac::HMAC_SHA512),
            _ => {
                return Err(SettingsError::InvalidAlgorithm);
            }
        };
        Ok(Provider::Rfc2136 {
            nameserver,
            key: Box::new(TsigKey {
                name,
                algorithm,
                key: hmac::Key::new(hash, &secret),
            }),
            ttl_seconds: self.seconds("RFC2136_TTL")?.unwrap_or(TTL_SECONDS_DEFAULT),
        })
    }

    fn webhook(&mut self, endpoint: &str) -> Result<Provider, SettingsError> {
        let is_valid = url::Url::parse(endpoint).is_ok_and(|url| {
            matches!(url.scheme(), "http" | "https") && !endpoint.contains(['?', '#']) && url.password().is_none()
        });
        if !is_valid {
            return Err(SettingsError::InvalidEndpoint);
        }
        let credentials = match self.take("HTTPREQ_USERNAME") {
            Some(user) => Some(format!("{user}:{}", self.require("HTTPREQ_PASSWORD")?)),
            None => None,
        };
        Ok(Provider::Webhook {
            endpoint: endpoint.trim_end_matches('/').to_string(),
            authorization: credentials.map(|credentials| format!("Basic {}", BASE64_STANDARD.encode(credentials))),
        })
    }

    fn finish(self) -> Result<(), SettingsError> {
        match self.0.keys().next() {
            None => Ok(()),
            Some(name) if is_setting(name) => Err(SettingsError::Unused { name: name.clone() }),
            Some(_) => Err(SettingsError::UnknownVariable),
        }
    }
}

fn is_setting(name: &str) -> bool {
    let prefixes = ["RFC2136_", "HTTPREQ_", "DNS_"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gantry_model::Bytes64;

    use super::*;

    const UPDATES: &str = "# BIND\nRFC2136_NAMESERVER=ns.test\nRFC2136_TSIG_KEY=acme\nRFC2136_TSIG_SECRET='a2V5cw=='\n";

    fn parse(entries: &[(&str, &str)]) -> Result<Settings, SettingsError> {
        let entries = entries
            .iter()
            .map(|(key, value)| (key.to_string(), Bytes64(value.as_bytes().to_vec())));
        Settings::parse(&Arc::new(entries.collect()), &Dialer::restricted(|| None))
    }

    #[test]
    fn variables_are_read_from_a_file_or_from_keys() {
        let settings = parse(&[("content", UPDATES)]).expect("it is valid");
        assert_eq!(settings.propagation_timeout, Duration::from_secs(120));
        let Provider::Rfc2136 { nameserver, key, .. } = settings.provider else {
            panic!("expected RFC 2136");
        };
        assert_eq!(nameserver.to_string(), "DNS server ns.test:53");
        assert!(nameserver.dialer.is_restricted());
        assert_eq!(key.name.to_ascii(), "acme.");
        assert_eq!(key.algorithm, TsigAlgorithm::HmacSha256);

        let settings = parse(&[
            ("HTTPREQ_ENDPOINT", "https://hook.test/dns/\n"),
            ("HTTPREQ_USERNAME", "a"),
            ("HTTPREQ_PASSWORD", "b=c"),
            ("DNS_RESOLVER", "[2001:db8::1]:5353"),
        ]);
        let settings = settings.expect("it is valid");
        assert_eq!(settings.resolver.map(|resolver| resolver.port), Some(5353));
        let Provider::Webhook {
            endpoint,
            authorization,
        } = settings.provider
        else {
            panic!("expected a webhook");
        };
        assert_eq!(endpoint, "https://hook.test/dns");
        assert_eq!(authorization.as_deref(), Some("Basic YTpiPWM="));
    }

    #[test]
    fn errors_name_the_variable_but_no_value() {
        for (line, expected) in [
            ("RFC2136_TSIG_SECRET=hunter2!", "invalid RFC2136_TSIG_SECRET"),
            ("RFC2136_TSIG_KEY=", "RFC2136_TSIG_KEY is missing"),
            ("RFC2136_TSIG_ALGORITHM=hunter2", "invalid RFC2136_TSIG_ALGORITHM"),
            ("RFC2136_PROPAGATION_TIMEOUT=901", "exceeds 900 seconds"),
            ("HTTPREQ_ENDPOINT=http://hunter2", "set either"),
            ("HTTPREQ_MODE=hunter2", "HTTPREQ_MODE has no effect"),
            ("hunter2==", "does not start with"),
            ("hunter2", "NAME=VALUE"),
        ] {
            let error = parse(&[("content", &format!("{UPDATES}{line}"))])
                .err()
                .expect(line)
                .to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
