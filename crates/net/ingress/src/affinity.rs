//! Keeps related requests on one replica, by a cookie or by a hash.
//!
//! A hash selects the replica with the highest [score] (rendezvous hashing; Thaler and Ravishankar, 1998). A replica that leaves
//! therefore moves only its own keys, and a new one takes an equal share from all others.
//!
//! **Invariant:** hashes and scores are the same on every node, architecture and version.

use std::borrow::Cow;
use std::hash::Hasher;
use std::net::IpAddr;

use gantry_model::ReplicaId;
use gantry_model::spec::{HashSource, HttpRequest, IngressRule, SameSite};
use hyper::HeaderMap;
use hyper::header::HeaderValue;
use siphasher::sip::SipHasher13;

use crate::headers::{self, ClientInfo};
use crate::target::Target;

/// Returns the hash of these parts of a request, or `None` if all are missing or empty.
pub(crate) fn hash(sources: &[HashSource], target: &Target<'_>, client: IpAddr) -> Option<u64> {
    let mut hasher: Option<SipHasher13> = None;
    let values = sources.iter().filter_map(|source| value_of(source, target, client));
    for value in values.filter(|value| !value.is_empty()) {
        hasher.get_or_insert_with(SipHasher13::new).write(&value);
    }
    hasher.map(|hasher| hasher.finish())
}

fn value_of<'a>(source: &HashSource, target: &'a Target<'_>, client: IpAddr) -> Option<Cow<'a, [u8]>> {
    let text = match source {
        HashSource::Header(name) => return target.header(name),
        HashSource::Client => return Some(Cow::Owned(client.to_string().into_bytes())),
        HashSource::Cookie(name) => headers::cookie(&target.parts.headers, name)?,
        HashSource::Query(name) => {
            let mut parameters = target.query().split('&').filter_map(|pair| pair.split_once('='));
            // Nginx ignores the case too.
            parameters.find(|(key, _)| key.eq_ignore_ascii_case(name))?.1
        }
        HashSource::Host => target.host,
        HashSource::Path => target.path,
        HashSource::QueryString => target.query(),
    };
    Some(Cow::Borrowed(text.as_bytes()))
}

/// Returns the rank of a replica for the requests with this hash.
pub(crate) fn score(hash: u64, replica: ReplicaId) -> u64 {
    SipHasher13::new_with_keys(hash, replica.0).finish()
}

/// Returns the replica that a request's cookie names, if the rule is sticky.
pub(crate) fn replica_of_cookie(rule: &IngressRule, request: &HeaderMap) -> Option<ReplicaId> {
    headers::cookie(request, &rule.sticky.as_ref()?.name)?.parse().ok()
}

/// Returns the `Set-Cookie` header that keeps a client on a replica, if the rule is sticky.
pub(crate) fn cookie(rule: &IngressRule, replica: ReplicaId, client: ClientInfo) -> Option<HeaderValue> {
    let sticky = rule.sticky.as_ref()?;
    let attributes = &sticky.attributes;
    let path = sticky.path.as_deref().unwrap_or(rule.path.directory());
    let mut cookie = format!("{}={replica}; Path={path}", sticky.name);
    cookie.extend(attributes.domain.as_ref().map(|domain| format!("; Domain={domain}")));
    cookie.extend((!attributes.allows_scripts).then_some("; HttpOnly"));
    cookie.push_str(match attributes.same_site {
        SameSite::Lax => "; SameSite=Lax",
        SameSite::Strict => "; SameSite=Strict",
        SameSite::None => "; SameSite=None",
        SameSite::Omitted => "",
    });
    cookie.extend(attributes.is_secure.unwrap_or(client.is_https).then_some("; Secure"));
    cookie.extend(attributes.is_partitioned.then_some("; Partitioned"));
    cookie.extend(
        sticky
            .max_age
            .map(|age| format!("; Max-Age={}", age.to_std().as_secs())),
    );
    HeaderValue::from_bytes(cookie.as_bytes()).ok()
}
