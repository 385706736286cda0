//! Changes a project so that it can run beside the one in production.
//!
//! For example, in the preview `pr-7` under `preview.test`, the hosts `shop.test`, `api.shop.test` and `images.test` become
//! `pr-7.preview.test`, `api.pr-7.preview.test` and `images-test.pr-7.preview.test`.

use std::collections::BTreeSet;

use gantry_model::ApiError;
use gantry_model::spec::{Acme, Application, HostPattern, IngressRule, IngressTls};

/// Removes the published ports and the backups, which belong to production. Returns a note for each.
///
/// # Errors
/// Fails for a volume or network that the preview would share with production.
pub(super) fn separate(application: &mut Application) -> Result<Vec<String>, ApiError> {
    for (name, volume) in &application.volumes {
        if volume.external || volume.shared_name.is_some() || volume.device.is_some() {
            return Err(shared(format!("volume {name}")));
        }
    }
    for (name, network) in &application.networks {
        if network.shared_name.is_some() {
            return Err(shared(format!("network {name}")));
        }
    }
    let mut notes = Vec::new();
    for (name, service) in &mut application.services {
        if !std::mem::take(&mut service.ports).is_empty() {
            notes.push(format!("service {name}: a preview publishes no ports"));
        }
        for policy in service.volume_policies.as_set_mut().into_iter().flatten() {
            if policy.backup.take().is_some() {
                notes.push(format!("volume {}: a preview has no backups", policy.volume));
            }
        }
    }
    Ok(notes)
}

fn shared(object: String) -> ApiError {
    ApiError::invalid(
        object,
        "is external, or has its own name or device, so the preview would share it",
    )
    .hint("replace it with `!override {}` in a second Compose file")
}

/// Moves all ingress rules to the preview's hosts. Returns their URLs, starting with that of the main host, which is the shortest.
pub(super) fn move_hosts(application: &mut Application, domain: &str) -> Result<Vec<String>, ApiError> {
    let own = format!("{}.{domain}", application.namespace);
    let mut rules: Vec<&mut IngressRule> = application
        .services
        .values_mut()
        .flat_map(|service| &mut service.ingress)
        .collect();
    let hosts: BTreeSet<String> = rules.iter().map(|rule| rule.host.to_string()).collect();
    let Some(main) = hosts.iter().min_by_key(|host| (host.contains('*'), host.len())) else {
        return Ok(Vec::new());
    };
    let Ok(HostPattern::Exact(own)) = own.parse::<HostPattern>() else {
        return Err(ApiError::invalid(
            "--domain",
            "expected a domain, such as preview.example.com",
        ));
    };
    // The first rule of a host decides its URL.
    rules.sort_by_key(|rule| (rule.host.to_string() != *main, !rule.asks_for_certificate()));
    let mut listed = BTreeSet::new();
    let mut urls = Vec::new();
    for rule in rules {
        let host = preview_host(&rule.host.to_string(), main, &own);
        let target = rule
            .filters
            .redirect
            .as_mut()
            .and_then(|redirect| redirect.host.as_mut());
        if let Some(target) = target.filter(|target| hosts.contains(target.as_str())) {
            *target = preview_host(target, main, &own);
        }
        replace_certificate(rule, &host)?;
        if listed.insert(host.clone()) {
            let scheme = if rule.asks_for_certificate() || rule.is_stream {
                "https"
            } else {
                "http"
            };
            urls.push(format!("{scheme}://{host}"));
        }
        rule.host = HostPattern::Exact(host);
    }
    Ok(urls)
}

fn preview_host(host: &str, main: &str, own: &str) -> String {
    let labels = match host.strip_suffix(main) {
        Some("") => String::new(),
        Some(labels) if labels.ends_with('.') => labels.to_string(),
        Some(_) | None => format!("{}.", host.replace('.', "-")),
    };
    format!("{}{own}", labels.replace('*', "any"))
}

/// A preview has neither production's certificate nor the credentials of its DNS provider.
fn replace_certificate(rule: &mut IngressRule, host: &str) -> Result<(), ApiError> {
    match rule.tls.take().map(|tls| tls.acme) {
        Some(Some(acme)) => {
            let issued = IngressTls::issued(host, Acme { dns: None, ..acme });
            rule.tls = Some(issued.map_err(|error| ApiError::invalid(format!("host {host}"), error.to_string()))?);
        }
        Some(None) => rule.filters.wants_default_certificate = true,
        None => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use gantry_model::Name;
    use gantry_model::spec::{PathPattern, SecretRef, ServiceSpec};
    use serde_json::json;

    use super::*;

    #[test]
    fn no_rule_keeps_a_host_or_certificate_of_production() {
        let name = Name::new("web").unwrap();
        let mut service = ServiceSpec::default();
        for host in ["api.shop.test", "shop.test", "myshop.test", "*"] {
            service
                .ingress
                .push(IngressRule::new(host.parse().unwrap(), PathPattern::all(), Some(80)));
        }
        service.ingress[1].tls = Some(IngressTls::from_secret(SecretRef::new(name.clone())));
        let mut application: Application = serde_json::from_value(json!({"namespace": "pr-7"})).unwrap();
        application.services.insert(name.clone(), service);
        assert!(move_hosts(&mut application, "").is_err());
        let urls = move_hosts(&mut application, "p.test").unwrap();
        assert_eq!(
            urls,
            [
                "https://pr-7.p.test",
                "http://api.pr-7.p.test",
                "http://myshop-test.pr-7.p.test",
                "http://any.pr-7.p.test"
            ]
        );
        for rule in &application.services[&name].ingress {
            assert!(rule.tls.is_none() && rule.host.to_string().ends_with("pr-7.p.test"));
        }
    }

    #[test]
    fn a_preview_shares_no_volume() {
        for volume in [json!({"external": true}), json!({"shared_name": "shop_data"})] {
            let application = json!({"namespace": "pr-7", "volumes": {"data": volume}});
            assert!(separate(&mut serde_json::from_value(application).unwrap()).is_err());
        }
    }
}
