//! `tls.acme` of an ingress rule: a certificate that the cluster obtains.

use gantry_model::spec::{ACME_DIRECTORY, Acme, AcmeDns, HostPattern, IngressTls};

use super::secret_ref;
use crate::compose::scalar::{parsed, scalar};
use crate::compose::{Context, ParsedService, data, keys};
use crate::yaml::cursor::Cursor;

/// Reads a contact email address, or a mapping with all settings.
pub(super) fn tls(at: &Cursor<'_>, host: &HostPattern, context: &Context<'_>) -> Option<IngressTls> {
    let mut acme = Acme {
        directory: ACME_DIRECTORY.to_string(),
        email: None,
        dns: None,
    };
    let mut domain = host.clone();
    if at.is_map() {
        at.check_keys(keys::INGRESS_ACME);
        acme.email = at.read("email", email);
        acme.directory = at.read("directory", directory).unwrap_or(acme.directory);
        if let Some(given) = at.get("domain") {
            domain = covering_domain(&given, host)?;
        }
        if let Some(given) = at.get("dns") {
            acme.dns = Some(AcmeDns {
                secret: secret_ref(&given, context)?.source,
                domain: domain.to_string(),
            });
        }
    } else {
        acme.email = Some(email(at)?);
    }
    let is_own_host = matches!(host, HostPattern::Exact(_)) && domain == *host;
    if acme.dns.is_none() && !is_own_host {
        at.error_with(
            format!("a certificate for '{domain}' cannot be obtained with the HTTP-01 challenge"),
            "set `dns` to the secret of your DNS provider, or list each host explicitly",
        );
        return None;
    }
    if matches!(domain, HostPattern::Suffix(_) | HostPattern::Any) {
        at.error_with(
            format!("no certificate is valid for all hosts that '{domain}' matches"),
            "set `domain` to a host, or to a wildcard such as *.example.com",
        );
        return None;
    }
    let issued = IngressTls::issued(&domain.to_string(), acme).ok();
    if issued.is_none() {
        at.error_with(
            format!("'{domain}' is too long to form the name of its certificate secret"),
            "provide its certificate with `secret`",
        );
    }
    issued
}

/// Replaces the manifest's key of each DNS provider's secret with its name in the namespace.
pub(in crate::compose) fn resolve_secrets(root: &Cursor<'_>, services: &mut [ParsedService], context: &Context<'_>) {
    let rules = services.iter_mut().flat_map(|service| &mut service.spec.ingress);
    for dns in rules.filter_map(|rule| rule.tls.as_mut()?.acme.as_mut()?.dns.as_mut()) {
        dns.secret = data::stored_secret_name(root, dns.secret.clone(), context);
    }
}

/// Reads the name of a certificate that is valid for at least one of the rule's hosts.
fn covering_domain(at: &Cursor<'_>, host: &HostPattern) -> Option<HostPattern> {
    let domain: HostPattern = parsed(at)?;
    let is_covered = match host {
        HostPattern::Exact(name) => domain.matches(name),
        _ => host.matches(&domain.to_string()),
    };
    if !is_covered {
        at.error_with(
            format!("a certificate for '{domain}' is not valid for the host '{host}'"),
            "a wildcard stands for exactly one label",
        );
        return None;
    }
    Some(domain)
}

fn email(at: &Cursor<'_>) -> Option<String> {
    let text = scalar(at)?.text.trim();
    let is_address = text
        .split_once('@')
        .is_some_and(|(user, host)| !user.is_empty() && host.contains('.') && !text.contains(char::is_whitespace));
    if !is_address {
        at.error_with(
            format!("invalid email address '{text}'"),
            "specify a contact address for the CA's certificate notices",
        );
        return None;
    }
    Some(text.to_string())
}

fn directory(at: &Cursor<'_>) -> Option<String> {
    let text = scalar(at)?.text.trim();
    if !text.starts_with("https://") {
        at.error_with(
            format!("invalid ACME directory URL '{text}': must start with https://"),
            format!("use a URL such as {ACME_DIRECTORY}"),
        );
        return None;
    }
    Some(text.to_string())
}
