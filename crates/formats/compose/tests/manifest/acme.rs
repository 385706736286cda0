//! `tls.acme` of ingress rules.

use super::common::{line, load_texts};

/// Returns the secret of the certificate, the provider's secret and the domain, or the first diagnostic.
fn issued(host: &str, acme: &str) -> String {
    let text = format!(
        "services:\n  a:\n    image: i\n    x-gantry: {{ingress: {{host: '{host}', port: 80, tls: {{acme: {acme}}}}}}}\n\
         secrets:\n  dns: {{external: true, name: bind}}\n"
    );
    let loaded = load_texts(&[&text]);
    if let Some(diagnostic) = loaded.diagnostics.first() {
        return line(diagnostic);
    }
    let application = loaded.application.expect("it is valid");
    let service = application.services.values().next().expect("a service");
    let tls = service.ingress[0].tls.clone().expect("a certificate");
    let dns = tls.acme.and_then(|acme| acme.dns);
    let dns = dns.map(|dns| format!(" by {} for {}", dns.secret, dns.domain));
    format!("{}{}.", tls.secret.source, dns.unwrap_or_default())
}

#[test]
fn a_wildcard_needs_a_dns_provider_and_must_cover_the_host() {
    let wildcard = "wildcard-tls-b.c by bind for *.b.c.";
    for (host, acme, expected) in [
        ("a.b.c", "ops@b.c", "tls-a.b.c."),
        ("a.b.c", "{dns: dns}", "tls-a.b.c by bind for a.b.c."),
        ("*.b.c", "{dns: dns}", wildcard),
        ("a.b.c", "{dns: dns, domain: '*.b.c'}", wildcard),
        ("**.b.c", "{dns: dns, domain: '*.b.c'}", wildcard),
        ("*.b.c", "ops@b.c", "cannot be obtained with the HTTP-01 challenge"),
        (
            "a.b.c",
            "{domain: '*.b.c'}",
            "cannot be obtained with the HTTP-01 challenge",
        ),
        ("b.c", "{dns: dns, domain: '*.b.c'}", "is not valid for the host 'b.c'"),
        ("**.b.c", "{dns: dns}", "no certificate is valid for all hosts"),
        ("*.b.c", "{dns: other}", "secret 'other' is not declared"),
    ] {
        let found = issued(host, acme);
        assert!(found.contains(expected), "{host} {acme}: {found}");
    }
}
