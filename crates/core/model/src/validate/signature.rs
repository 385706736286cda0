//! Validation of signature rules. A pattern that could match no image is refused, since its rule would protect nothing.

use super::field::Field;
use crate::ImageReference;
use crate::object::{RepositoryPattern, SignatureRule, canonical_repository};

/// Maximum number of rules, and of the patterns, keys and builders in each.
const ITEMS_MAX: usize = 32;

/// Maximum size of all rules, which every node receives.
const POLICY_BYTES_MAX: usize = 64 << 10;

/// How the base64 of every uncompressed P-256 key begins (RFC 5480), and how many digits follow before the padding.
const KEY_PREFIX: &str = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE";
const KEY_DIGITS: usize = 86;

pub(super) fn check_signature_rules(at: &Field<'_>, rules: &[SignatureRule]) {
    at.encoded(&rules, POLICY_BYTES_MAX);
    at.list(rules, ITEMS_MAX, |at, rule| {
        if rule.images.is_empty() {
            at.key("images").reject_with("is empty", "use * for all images");
        }
        at.key("images")
            .list(&rule.images, ITEMS_MAX, |at, pattern| check_pattern(&at, pattern));
        at.key("exempt").list(&rule.exempt, ITEMS_MAX, |at, pattern| {
            check_pattern(&at, pattern);
            if pattern.0.split('/').next().is_some_and(|first| first.contains('*')) {
                at.reject_with("could match anyone's registry", "use * only after a slash");
            }
        });
        at.key("keys").count(rule.keys.len(), ITEMS_MAX);
        at.key("builders").count(rule.builders.len(), ITEMS_MAX);
        if rule.keys.is_empty() && rule.builders.is_empty() {
            at.reject_with(
                "has neither a key nor a builder, and keyless signatures are not supported",
                "sign with `cosign sign --key`, and pass the public key with --key",
            );
        }
        if !rule.keys.iter().all(|key| is_key(key)) {
            at.key("keys").reject_with(
                "expected ECDSA P-256 public keys",
                "create one with `cosign generate-key-pair`",
            );
        }
    });
}

fn is_key(key: &str) -> bool {
    let digits = key.strip_prefix(KEY_PREFIX).and_then(|rest| rest.strip_suffix("=="));
    let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || b"+/".contains(&byte);
    digits.is_some_and(|digits| digits.len() == KEY_DIGITS && digits.bytes().all(is_digit))
}

fn check_pattern(at: &Field<'_>, pattern: &RepositoryPattern) {
    let examples = ["1", "1/1"].map(|wildcard| pattern.0.replace('*', wildcard));
    if !examples.iter().any(|example| is_canonical(example)) {
        at.reject_with(
            "is not a repository",
            "write it like nginx, docker.io/library/nginx or ghcr.io/acme/*: in lower case, without a tag or port 443",
        );
    }
}

fn is_canonical(name: &str) -> bool {
    // Without a slash, this is a registry that would be read as an image of Docker Hub.
    let is_host = name.contains('.') && !name.contains('/');
    !is_host
        && name.parse::<ImageReference>().is_ok_and(|reference| {
            let full = reference.name();
            canonical_repository(&reference) == full && (name == full || name == reference.familiar_repository())
        })
}
