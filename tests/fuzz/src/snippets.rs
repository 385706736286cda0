//! The snippets of ingress-nginx, from an editor's Ingress to the rules that the ingress carries out.
//!
//! NUL separates the `server-snippet`, the `configuration-snippet`, the `auth-snippet` and the path of a request.

use gantry_auth::Principal;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, defaults};
use gantry_kube_translate::{Write, uid, verbs};
use gantry_model::resource::{Kind, Spec};
use gantry_model::spec::{IngressRule, PlainRequest, RegexScope, RequestVariables, StepBudget, compile_regex};
use gantry_state::Transaction;
use serde_json::{Value, json};

use crate::cluster::Cluster;

const HOST: &str = "a.test";

/// An Ingress is refused as the client's fault, or stored. Its rules then stay on its host, expose its backend only under its own path,
/// and can be carried out. Returns whether it was stored.
pub(crate) fn nginx(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let mut parts = text.split('\0');
    let mut annotations = json!({});
    for (kind, snippet) in ["server", "configuration", "auth"].into_iter().zip(&mut parts) {
        annotations[format!("nginx.ingress.kubernetes.io/{kind}-snippet")] = snippet.into();
        if kind == "auth" {
            annotations["nginx.ingress.kubernetes.io/auth-url"] = "http://auth.default.svc.cluster.local/check".into();
        }
    }
    let Some(rules) = stored_rules(annotations) else {
        return false;
    };
    let plain = stored_rules(json!({})).expect("an Ingress without snippets is valid");
    let path = parts.next().unwrap_or("/app");
    for rule in &rules {
        assert_eq!(rule.host.to_string(), HOST);
        let is_own = plain.iter().any(|own| own.path == rule.path);
        assert!(
            is_own || rule.backends.is_empty(),
            "a snippet exposes the backend: {rule:?}"
        );
        for header in &rule.filters.computed_headers {
            let has_line_break = header.name.contains(['\r', '\n']) || header.value.contains(['\r', '\n']);
            assert!(!has_line_break, "{header:?}");
        }
        carry_out(rule, path);
    }
    true
}

fn stored_rules(annotations: Value) -> Option<Vec<IngressRule>> {
    let mut cluster = Cluster::new();
    match create_ingress(&cluster, annotations) {
        Ok(transaction) => cluster.commit(&transaction),
        Err(status) => {
            assert!(status.code < 500, "{status:?}");
            return None;
        }
    };
    let mut rules = Vec::new();
    for stored in cluster.state().resources(Kind::Route) {
        if let Spec::Route(route) = &stored.spec {
            rules.extend(route.rules.iter().cloned());
        }
    }
    assert!(!rules.is_empty(), "a stored Ingress has no rules");
    Some(rules)
}

fn create_ingress(cluster: &Cluster, annotations: Value) -> Result<Transaction, Status> {
    let resource = ResourceType::named(KubeKind::Ingress);
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": "/app", "pathType": "Prefix", "backend": backend}]);
    let mut ingress = json!({
        "kind": resource.kind, "apiVersion": resource.api_version(),
        "metadata": {"name": "web", "namespace": "default", "uid": uid::generate(cluster.env())},
        "spec": {"ingressClassName": "nginx", "rules": [{"host": HOST, "http": {"paths": paths}}]},
    });
    ingress.set("metadata.annotations", annotations);
    defaults::apply(resource, &mut ingress);
    let principal = Principal::admin("fuzz");
    let mut write = Write::new(cluster.state(), cluster.env(), &principal, &[]);
    verbs::put(&mut write, resource, "", None, &ingress)?;
    Ok(write.finish().0)
}

/// Matches a request and rewrites it. Either may exceed its budget.
fn carry_out(rule: &IngressRule, path: &str) {
    let request = PlainRequest {
        host: HOST.to_string(),
        path: path.to_string(),
        ..PlainRequest::default()
    };
    let budget = StepBudget::default();
    let matcher = rule.matcher().expect("the expressions of a stored rule compile");
    std::hint::black_box(matcher.matches(&request, &budget).is_ok());
    let variables = RequestVariables {
        request: &request,
        scheme: "http",
        authority: HOST,
        request_uri: path,
        request_id: None,
        client: None,
    };
    for rewrite in &rule.filters.rewrites {
        let regex = compile_regex(&rewrite.pattern, RegexScope::Anywhere).expect("a stored rewrite compiles");
        std::hint::black_box(rewrite.apply(&regex, &variables, &budget).is_ok());
    }
}
