//! Basic authentication (RFC 7617).
//!
//! **Invariant:** no password is hashed on a worker's thread, and an unknown user takes as long as a wrong password.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gantry_env::Env;
use gantry_model::Name;
use gantry_model::spec::BasicAuth;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use tokio::sync::Semaphore;

use super::htpasswd::{self, Hash, HtpasswdError};
use super::rate::client_key;
use crate::certificates::{MissingSecret, secret};
use crate::edits::HeaderEdits;
use crate::snapshot::IngressSnapshot;

/// Maximum number of passwords that a node hashes at once.
const HASHERS: usize = 2;
/// The number of queues, among which the clients of a namespace are spread. Each has one place in the namespace's queue.
const QUEUES: usize = 256;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of remembered credentials, of 32 bytes each.
const VERIFIED_MAX: usize = 16_384;
/// Maximum length of encoded credentials, in bytes. The time of MD5-crypt grows with it.
const CREDENTIALS_BYTES_MAX: usize = 1024;

/// The reason why a request is not authenticated.
pub(crate) enum BasicError {
    /// The credentials are missing or wrong.
    Unauthorized,
    /// Too many passwords wait to be hashed.
    Overloaded,
}

/// Why the basic authentication of a rule cannot be enforced.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BasicSettingsError {
    #[error("secret {0} for basic authentication: {1}")]
    MissingSecret(Name, MissingSecret),
    #[error("secret {0} for basic authentication: {1}")]
    InvalidSecret(Name, HtpasswdError),
    #[error("the list of users for basic authentication: {0}")]
    Users(HtpasswdError),
    #[error("invalid realm")]
    Realm,
    #[error("invalid header for the user's name")]
    UserHeader,
}

/// The users of a rule.
pub(crate) struct Basic {
    users: BTreeMap<String, Hash>,
    /// The value of `WWW-Authenticate`.
    pub(crate) challenge: HeaderValue,
    user_header: Option<HeaderName>,
    strips_authorization: bool,
}

impl Basic {
    pub(crate) fn new(spec: &BasicAuth, snapshot: &IngressSnapshot) -> Result<Self, BasicSettingsError> {
        let mut users = BTreeMap::new();
        if let Some(reference) = &spec.secret {
            let name = &reference.source;
            let record =
                secret(snapshot, reference).map_err(|cause| BasicSettingsError::MissingSecret(name.clone(), cause))?;
            let parsed = htpasswd::parse(&htpasswd::text_of(record));
            users = parsed.map_err(|cause| BasicSettingsError::InvalidSecret(name.clone(), cause))?;
        }
        if !spec.users.is_empty() || users.is_empty() {
            let parsed = htpasswd::parse(&spec.users.join("\n"));
            users.extend(parsed.map_err(BasicSettingsError::Users)?);
        }
        let realm = spec.realm.replace('\\', r"\\").replace('"', "\\\"");
        let challenge = HeaderValue::from_bytes(format!("Basic realm=\"{realm}\"").as_bytes());
        let user_header = spec.user_header.as_deref().map(HeaderName::try_from).transpose();
        Ok(Self {
            users,
            challenge: challenge.map_err(|_| BasicSettingsError::Realm)?,
            user_header: user_header.map_err(|_| BasicSettingsError::UserHeader)?,
            strips_authorization: spec.strips_authorization,
        })
    }

    /// Checks the credentials of a request, and returns the changes of its headers.
    pub(crate) async fn check(
        &self,
        verifier: &Verifier,
        namespace: &Name,
        headers: &HeaderMap,
        client: IpAddr,
    ) -> Result<HeaderEdits, BasicError> {
        let (user, password) = credentials(headers).ok_or(BasicError::Unauthorized)?;
        let own = self.users.get(&user);
        let hash = own
            .or_else(|| self.users.values().next())
            .ok_or(BasicError::Unauthorized)?;
        if !verifier.verify(hash, password, namespace, client).await? || own.is_none() {
            return Err(BasicError::Unauthorized);
        }
        let mut edits = HeaderEdits::default();
        edits.remove.extend(self.strips_authorization.then_some(AUTHORIZATION));
        if let Some(name) = &self.user_header {
            edits.remove.push(name.clone());
            edits.append.extend(
                HeaderValue::from_bytes(user.as_ref())
                    .ok()
                    .map(|user| (name.clone(), user)),
            );
        }
        Ok(edits)
    }
}

/// Returns the user and the password. With two headers, the replica could believe the other one.
fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (scheme, encoded) = values.next()?.to_str().ok()?.split_once(' ')?;
    if values.next().is_some() || !scheme.eq_ignore_ascii_case("basic") || encoded.len() > CREDENTIALS_BYTES_MAX {
        return None;
    }
    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    Some((String::from_utf8(parts.next()?.to_vec()).ok()?, parts.next()?.to_vec()))
}

/// The requests of one namespace that wait for a hasher.
struct Queues {
    clients: Vec<tokio::sync::Mutex<()>>,
    /// Its one place in the queue for the hashers. Its editors choose the cost of a hash.
    place: tokio::sync::Mutex<()>,
}

/// Verifies the passwords of all rules of a node.
pub(crate) struct Verifier {
    key: hmac::Key,
    /// The HMACs of the pairs of hash and password that match. A changed password has another hash, so no entry goes stale.
    verified: Mutex<HashSet<Vec<u8>>>,
    hasher: RandomState,
    queues: Mutex<BTreeMap<Name, Weak<Queues>>>,
    hashers: Arc<Semaphore>,
}

impl Verifier {
    pub(super) fn new(env: &dyn Env) -> Self {
        let mut key = [0; 32];
        env.fill_random(&mut key);
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            verified: Mutex::default(),
            hasher: RandomState::new(),
            queues: Mutex::default(),
            hashers: Arc::new(Semaphore::new(HASHERS)),
        }
    }

    fn queues_of(&self, namespace: &Name) -> Arc<Queues> {
        let mut all = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queues) = all.get(namespace).and_then(Weak::upgrade) {
            return queues;
        }
        let queues = Arc::new(Queues {
            clients: std::iter::repeat_with(tokio::sync::Mutex::default)
                .take(QUEUES)
                .collect(),
            place: tokio::sync::Mutex::default(),
        });
        all.retain(|_, other| other.strong_count() > 0);
        all.insert(namespace.clone(), Arc::downgrade(&queues));
        queues
    }

    async fn verify(
        &self,
        hash: &Hash,
        password: Vec<u8>,
        namespace: &Name,
        client: IpAddr,
    ) -> Result<bool, BasicError> {
        let pair = [hash.text.as_bytes(), password.as_slice()].join(&b':');
        let tag = hmac::sign(&self.key, &pair).as_ref().to_vec();
        let verified = || self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        if verified().contains(&tag) {
            return Ok(true);
        }
        let queues = self.queues_of(namespace);
        // A client that guesses passwords delays mostly itself.
        let queue = &queues.clients[self.hasher.hash_one(client_key(client)) as usize % QUEUES];
        let waiting = async {
            let turn = queue.lock().await;
            let _place = queues.place.lock().await;
            (turn, Arc::clone(&self.hashers).acquire_owned().await)
        };
        let Ok((_turn, Ok(permit))) = tokio::time::timeout(QUEUE_TIMEOUT, waiting).await else {
            return Err(BasicError::Overloaded);
        };
        // A browser sends many requests with the same password at once.
        if verified().contains(&tag) {
            return Ok(true);
        }
        let hash = hash.clone();
        let hashing = tokio::task::spawn_blocking(move || {
            // Held until the work ends, even if the client disconnects.
            let _permit = permit;
            hash.verify(&password)
        });
        let is_valid = hashing.await.map_err(|_| BasicError::Overloaded)?;
        if is_valid {
            let mut verified = verified();
            if verified.len() >= VERIFIED_MAX {
                verified.clear();
            }
            verified.insert(tag);
        }
        Ok(is_valid)
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn the_backlog_of_one_namespace_takes_one_place() {
        let verifier = Verifier::new(&gantry_env::System);
        let users = htpasswd::parse("ada:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=").unwrap();
        let [busy, other] = ["busy", "other"].map(|name| Name::new(name).unwrap());
        let running = verifier.hashers.acquire_many(HASHERS as u32).await.unwrap();
        let mut backlog = Vec::new();
        for host in 0..8_u8 {
            let client = IpAddr::from([192, 0, 2, host]);
            let mut request = Box::pin(verifier.verify(&users["ada"], Vec::new(), &busy, client));
            assert!(
                request
                    .as_mut()
                    .poll(&mut Context::from_waker(Waker::noop()))
                    .is_pending()
            );
            backlog.push(request);
        }
        drop(running);
        let client = IpAddr::from([192, 0, 2, 1]);
        let verified = verifier.verify(&users["ada"], b"secret".to_vec(), &other, client).await;
        assert_eq!(verified.ok(), Some(true));
    }
}
