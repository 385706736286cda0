//! The annotations and the class of ingress-nginx.

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_kube_objects::Status;
use gantry_model::resource::{Kind, ResourceKey, Spec};
use gantry_model::spec::{BackendTrust, HashSource, IngressRule, PlainRequest, SameSite, StepBudget, UpstreamProtocol};
use gantry_model::{ByteSize, DurationMs};
use serde_json::{Map, Value, json};

use crate::cluster::{Cluster, assert_refused};

const TLS: &str = "spec: {tls: [{hosts: [shop.test], secretName: shop}]}";

/// Applies an Ingress for `shop.test` with one path, such as `Prefix /api`, to the Service of its own name.
fn try_apply(cluster: &mut Cluster, name: &str, path: &str, annotations: &[(&str, &str)]) -> Result<(), Status> {
    let (kind, path) = path.split_once(' ').expect("a type and a path");
    let qualified = |(key, value): &(&str, &str)| (format!("nginx.ingress.kubernetes.io/{key}"), Value::from(*value));
    let annotations: Map<String, Value> = annotations.iter().map(qualified).collect();
    let paths =
        json!([{"path": path, "pathType": kind, "backend": {"service": {"name": name, "port": {"number": 80}}}}]);
    let ingress = json!({
        "metadata": {"annotations": annotations},
        "spec": {"rules": [{"host": "shop.test", "http": {"paths": paths}}]},
    });
    cluster.try_apply(&format!("Ingress/{name}"), &ingress.to_string())
}

#[track_caller]
fn with(path: &str, annotations: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new();
    assert_eq!(try_apply(&mut cluster, "web", path, annotations), Ok(()));
    cluster
}

fn rules(cluster: &Cluster) -> Vec<IngressRule> {
    let stored = cluster
        .state()
        .resource(&ResourceKey::new(Kind::Route, "default", "web"));
    match stored.map(|stored| &stored.spec) {
        Some(Spec::Route(route)) => route.rules.clone(),
        _ => Vec::new(),
    }
}

/// Returns where the first matching rule redirects a request, or else its backends and the path that they receive.
fn outcome(cluster: &Cluster, url: &str, headers: &[(&str, &str)]) -> String {
    let (host, path) = url.split_at(url.find('/').expect("a path"));
    let request = PlainRequest {
        host: host.to_string(),
        path: path.to_string(),
        headers: headers
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect(),
        ..PlainRequest::default()
    };
    let mut rules = rules(cluster).into_iter();
    let Some(rule) = rules.find(|rule| {
        rule.matcher()
            .expect("valid rule")
            .matches(&request, &StepBudget::default())
            .expect("within the budget")
    }) else {
        return "404".to_string();
    };
    if let Some(redirect) = rule.filters.url_redirects.first() {
        let location = redirect
            .apply(
                &redirect.regex().expect("valid pattern"),
                &format!("http://{url}"),
                &StepBudget::default(),
            )
            .expect("within the budget");
        return format!("{} {}", redirect.status, location.expect("it matches"));
    }
    let rewritten = rule.filters.rewrite_path.as_ref().map(|rewrite| {
        let regex = rewrite.regex().expect("valid pattern");
        rewrite
            .apply(regex.as_ref(), &rule.path, path, &StepBudget::default())
            .expect("within the budget")
            .into_owned()
    });
    let backends = rule.backends.iter().map(|backend| match &backend.target {
        Some(target) => format!("{target}*{}", backend.weight),
        None => "500".to_string(),
    });
    format!(
        "{} {}",
        backends.collect::<Vec<_>>().join("+"),
        rewritten.as_deref().unwrap_or(path)
    )
}

#[test]
fn affinity_has_its_cookie_attributes_and_its_hash_key() {
    let annotations = [
        ("affinity", "cookie"),
        ("session-cookie-samesite", "None"),
        ("session-cookie-secure", "true"),
        ("session-cookie-domain", ".shop.test"),
        ("upstream-hash-by", "${arg_room}-$http_x_team"),
    ];
    let mut cluster = with("Prefix /", &annotations);
    let rule = rules(&cluster).remove(0);
    assert_eq!(
        rule.hash_by,
        [HashSource::Query("room".into()), HashSource::Header("x-team".into())]
    );
    let attributes = rule.sticky.expect("a cookie").attributes;
    assert_eq!(
        (attributes.same_site, attributes.is_secure, attributes.domain.as_deref()),
        (SameSite::None, Some(true), Some(".shop.test"))
    );
    for key in ["$geoip_city", "room"] {
        assert!(
            try_apply(&mut cluster, "web", "Prefix /", &[("upstream-hash-by", key)]).is_err(),
            "{key}"
        );
    }
}

#[test]
fn the_class_nginx_buffers_request_bodies_unless_that_is_disabled() {
    for (value, expected) in [("", Some(ByteSize(64 << 10))), ("off", None)] {
        let mut cluster = Cluster::new();
        let ingress = json!({
            "metadata": {"annotations": {"nginx.ingress.kubernetes.io/proxy-request-buffering": value}},
            "spec": {"ingressClassName": "nginx", "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}},
        });
        assert_eq!(cluster.try_apply("Ingress/web", &ingress.to_string()), Ok(()));
        assert_eq!(rules(&cluster)[0].body_buffer, expected);
    }
}

#[test]
fn connections_and_retries_follow_their_annotations() {
    let annotations = [
        ("proxy-http-version", "1.0"),
        ("client-body-buffer-size", "1m"),
        ("proxy-connect-timeout", "7"),
        ("proxy-next-upstream", "error http_503 non_idempotent"),
    ];
    let cluster = with("Prefix /", &annotations);
    cluster.assert_warned("non_idempotent has no effect");
    let rule = rules(&cluster).remove(0);
    assert_eq!(rule.body_buffer, Some(ByteSize(1 << 20)));
    assert_eq!(rule.transport.idle_timeout, Some(DurationMs::ZERO));
    assert_eq!(rule.transport.connect_timeout, Some(DurationMs::secs(7)));
    assert_eq!(rule.transport.retry_statuses, [503]);
}

#[test]
fn tls_without_a_secret_asks_for_the_default_certificate_and_serves_no_plain_text() {
    let mut cluster = with("Prefix /", &[]);
    cluster.apply(
        "Ingress/web",
        "spec: {ingressClassName: nginx, tls: [{hosts: [shop.test]}]}",
    );
    cluster.assert_warned("no default certificate for shop.test");
    let rule = rules(&cluster).remove(0);
    assert!(rule.filters.wants_default_certificate && rule.filters.requires_https);
    assert_eq!(
        rule.filters.hsts.as_deref(),
        Some("max-age=31536000; includeSubDomains")
    );
}

#[test]
fn a_snippet_replaces_the_default_hsts() {
    let snippet = "add_header Strict-Transport-Security max-age=1;";
    let mut cluster = with("Prefix /", &[("configuration-snippet", snippet)]);
    cluster.apply("Ingress/web", TLS);
    let rule = rules(&cluster).remove(0);
    assert!(rule.tls.is_some() && rule.filters.hsts.is_none());
}

#[test]
fn an_ingress_without_tls_follows_its_host_unless_it_opts_out() {
    for (annotation, expected) in [("use-regex", true), ("ssl-redirect", false)] {
        let rule = rules(&with("Prefix /api", &[(annotation, "false")])).remove(0);
        assert_eq!(
            (rule.filters.prefers_https, rule.filters.requires_https),
            (expected, false)
        );
    }
}

#[test]
fn an_ingress_without_paths_keeps_its_certificate() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "Ingress/web",
        "spec: {rules: [{host: shop.test}], tls: [{hosts: [shop.test], secretName: shop}]}",
    );
    assert!(rules(&cluster)[0].tls.is_some());
    assert_eq!(outcome(&cluster, "shop.test/", &[]), "404");
}

#[test]
fn a_challenge_that_cert_manager_adds_reaches_its_solver() {
    let path = "/.well-known/acme-challenge/token";
    let request = PlainRequest {
        path: path.to_string(),
        method: "GET".to_string(),
        ..PlainRequest::default()
    };
    for kind in ["Exact", "Prefix", "ImplementationSpecific"] {
        for annotation in [
            ("rewrite-target", "/"),
            ("permanent-redirect", "https://b.test/"),
            ("default-backend", "web"),
        ] {
            let cluster = with(&format!("{kind} {path}"), &[annotation]);
            assert!(rules(&cluster)[0].solves_challenge(&request), "{kind} {annotation:?}");
            assert_eq!(
                outcome(&cluster, &format!("shop.test{path}"), &[]),
                format!("web:80*1 {path}")
            );
        }
    }
}

#[test]
fn the_default_backend_has_the_error_pages_and_follows_its_service() {
    let mut cluster = with(
        "Prefix /",
        &[("custom-http-errors", "404,503"), ("default-backend", "echo")],
    );
    cluster.apply("Service/echo", "spec: {ports: [{port: 8080}]}");
    let rule = rules(&cluster).remove(0);
    assert_eq!(
        Vec::from_iter(rule.backend_refs().map(ToString::to_string)),
        ["web:80", "echo:8080", "echo:8080"]
    );
    let page = &rule.filters.error_pages[0];
    assert_eq!(page.statuses, [404, 503]);
    assert!(page.relays_status);
    let headers = &page.backend.as_ref().expect("a backend").request_headers.set;
    assert_eq!(
        Vec::from_iter(headers.iter().map(|(name, value)| format!("{name}={value}"))),
        [
            "x-namespace=default",
            "x-ingress-name=web",
            "x-service-name=web",
            "x-service-port=80"
        ]
    );
    assert!(try_apply(&mut cluster, "web", "Prefix /", &[("custom-http-errors", "200")]).is_err());
}

#[test]
fn paths_are_matched_rewritten_and_redirected_as_in_nginx() {
    let captures = "ImplementationSpecific /app(/|$)(.*)";
    for (path, annotation, url, expected) in [
        (
            captures,
            ("rewrite-target", "/$2"),
            "shop.test/APP/a/b.html",
            "web:80*1 /a/b.html",
        ),
        (captures, ("rewrite-target", "/$2x"), "shop.test/app", "web:80*1 /x"),
        (captures, ("rewrite-target", "/$2"), "shop.test/apple", "404"),
        (
            captures,
            ("rewrite-target", "https://b.test/$2"),
            "shop.test/app/a",
            "302 https://b.test/a",
        ),
        ("Prefix /v1", ("rewrite-target", "/"), "shop.test/v1/a", "web:80*1 /"),
        ("Prefix /v1", ("use-regex", "false"), "shop.test/v12", "404"),
        (
            "Prefix /v[0-9]+",
            ("use-regex", "true"),
            "shop.test/v12",
            "web:80*1 /v12",
        ),
        (
            "ImplementationSpecific /*",
            ("use-regex", "false"),
            "shop.test/a/b",
            "web:80*1 /a/b",
        ),
        (
            "ImplementationSpecific /a",
            ("use-regex", "false"),
            "shop.test/a.php",
            "web:80*1 /a.php",
        ),
        ("Prefix /", ("app-root", "/ui"), "shop.test/", "302 http://shop.test/ui"),
        ("Prefix /", ("app-root", "/ui"), "shop.test/ui", "web:80*1 /ui"),
        (
            "Prefix /",
            ("permanent-redirect", "https://b.test$request_uri"),
            "shop.test/a?b",
            "301 https://b.test/a?b",
        ),
        (
            "Prefix /",
            ("temporal-redirect", "https://b.test/"),
            "shop.test/a?b",
            "302 https://b.test/",
        ),
        (
            "Prefix /",
            ("from-to-www-redirect", "true"),
            "www.shop.test/a?b",
            "308 http://shop.test/a?b",
        ),
        ("Prefix /", ("server-alias", "b.test, c.test"), "c.test/", "web:80*1 /"),
    ] {
        assert_eq!(
            outcome(&with(path, &[annotation]), url, &[]),
            expected,
            "{path} {annotation:?}"
        );
    }
}

#[test]
fn the_class_selects_the_conventions_of_its_proxy() {
    use gantry_model::spec::ProxyConventions;
    let mut cluster = with("Prefix /", &[]);
    assert_eq!(rules(&cluster)[0].conventions, ProxyConventions::default());
    cluster.apply("Ingress/web", "spec: {ingressClassName: nginx}");
    assert_eq!(rules(&cluster)[0].conventions, ProxyConventions::NGINX);
    cluster.apply("Ingress/web", "spec: {ingressClassName: traefik}");
    assert_eq!(rules(&cluster)[0].conventions, ProxyConventions::TRAEFIK);
}

#[test]
fn the_defaults_of_nginx_apply_to_its_class_until_another_controller_has_it() {
    let mut cluster = with("Prefix /", &[]);
    let defaults = |cluster: &Cluster| {
        rules(cluster)
            .pop()
            .map(|rule| (rule.filters.requires_https, rule.body_max))
    };
    cluster.apply("Ingress/web", TLS);
    assert_eq!(defaults(&cluster), Some((false, None)));
    cluster.apply("Ingress/web", "spec: {ingressClassName: nginx}");
    assert_eq!(defaults(&cluster), Some((true, Some(ByteSize(1 << 20)))));
    let disabled = [("ssl-redirect", "false"), ("proxy-body-size", "0")];
    assert_eq!(try_apply(&mut cluster, "web", "Prefix /", &disabled), Ok(()));
    assert_eq!(defaults(&cluster), Some((false, None)));

    cluster.apply("IngressClass/nginx", "spec: {controller: k8s.io/ingress-nginx}");
    assert_eq!(defaults(&cluster), None);
    cluster.delete("IngressClass/nginx");
    cluster.apply("Service/web", "spec: {ports: [{port: 80}]}");
    assert_eq!(
        defaults(&cluster),
        None,
        "only a write of the Ingress or its class exposes it"
    );
    cluster.apply("IngressClass/nginx", "spec: {controller: gantry.io/ingress}");
    assert_eq!(defaults(&cluster), Some((false, None)));
}

#[test]
fn backend_settings_and_protections_are_read() {
    let mut cluster = with(
        "Prefix /",
        &[
            ("backend-protocol", "GRPCS"),
            ("proxy-body-size", "8M"),
            ("proxy-read-timeout", "3600"),
            ("affinity", "cookie"),
            ("enable-cors", "true"),
            ("whitelist-source-range", "192.0.2.0/24, ::1"),
            ("limit-rpm", "10"),
            ("auth-type", "basic"),
            ("auth-secret", "default/users"),
            ("auth-url", "http://login.sso.svc.cluster.local:4180/auth"),
            ("auth-signin", "https://$best_http_host/start"),
            ("proxy-buffer-size", "8k"),
        ],
    );
    cluster.assert_warned("proxy-buffer-size]: has no effect");
    let rule = rules(&cluster).remove(0);
    let backend = &rule.backends[0];
    assert_eq!(backend.protocol, UpstreamProtocol::H2c);
    assert_eq!(
        backend.tls.as_ref().map(|tls| &tls.trust),
        Some(&BackendTrust::Unverified)
    );
    assert_eq!(
        (rule.body_max, rule.timeout),
        (Some(ByteSize(8 << 20)), DurationMs::secs(3600))
    );
    assert_eq!(
        rule.sticky.as_ref().map(|cookie| cookie.name.as_str()),
        Some("INGRESSCOOKIE")
    );
    let cors = rule.filters.cors.as_ref().expect("CORS");
    assert!(cors.origins == ["*"] && !cors.allows_credentials, "{cors:?}");
    let limit = &rule.protections.rate_limits[0];
    assert_eq!(
        (limit.requests, limit.period, limit.burst),
        (10, DurationMs::secs(60), 51)
    );
    assert_eq!(rule.protections.rate_limit_status, Some(503));
    assert_eq!(rule.protections.allow.len(), 2);
    assert_eq!(
        Vec::from_iter(rule.secrets().map(|secret| secret.source.as_str())),
        ["users"]
    );
    assert_eq!(
        Vec::from_iter(rule.backend_refs().map(ToString::to_string)),
        ["web:80", "sso/login:4180"]
    );
    let sign_in = rule
        .protections
        .forward
        .as_ref()
        .and_then(|forward| forward.sign_in.as_deref());
    assert_eq!(
        sign_in,
        Some("https://$http_host/start?rd=$scheme://$http_host$escaped_request_uri")
    );

    cluster.apply("Service/web", "spec: {ports: [{port: 81}]}");
    assert_eq!(
        outcome(&cluster, "shop.test/", &[]),
        "500 /",
        "a rule without its port keeps its requests"
    );
}

#[test]
fn passthrough_routes_connections_and_redirects_requests() {
    let rules = rules(&with(
        "Prefix /",
        &[("ssl-passthrough", "true"), ("denylist-source-range", "192.0.2.1")],
    ));
    let shown = rules
        .iter()
        .map(|rule| (rule.is_stream, rule.filters.requires_https, rule.protections.deny.len()));
    assert_eq!(Vec::from_iter(shown), [(false, true, 1), (true, false, 1)]);
}

#[test]
fn what_cannot_be_enforced_is_refused() {
    let mut cluster = Cluster::new();
    let cases: [&[(&str, &str)]; 9] = [
        &[("server-snippet", "deny all;")],
        &[("auth-tls-secret", "default/clients")],
        &[("enable-modsecurity", "true")],
        &[("auth-type", "digest"), ("auth-secret", "users")],
        &[("auth-type", "basic")],
        &[("auth-secret", "other/users")],
        &[("auth-url", "http://login/$http_x_tenant")],
        &[("whitelist-source-range", "192.0.2.0/24, office")],
        &[("ssl-passthrough", "true"), ("auth-secret", "users")],
    ];
    for annotations in cases {
        assert_refused(
            try_apply(&mut cluster, "web", "Prefix /", annotations),
            422,
            annotations[0].0,
        );
    }
    let lookahead = try_apply(&mut cluster, "web", "ImplementationSpecific /(?!admin)", &[]);
    assert_refused(lookahead, 422, "invalid regular expression");

    assert_eq!(try_apply(&mut cluster, "web", "Prefix /", &[]), Ok(()));
    cluster.principal = Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    let unreadable = try_apply(&mut cluster, "web", "Prefix /", &[("auth-secret", "users")]);
    assert_refused(unreadable, 403, "cannot get");
}

#[test]
fn an_annotation_enables_compression() {
    let mut cluster = Cluster::new();
    let ingress = |value: &str| {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let rule =
            json!({"host": "shop.test", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
        json!({"metadata": {"annotations": {"gantry.io/compress": value}}, "spec": {"rules": [rule]}}).to_string()
    };
    for (value, count) in [("true", Some(3)), ("br, gzip", Some(2)), ("false", None)] {
        assert_eq!(cluster.try_apply("Ingress/web", &ingress(value)), Ok(()));
        let compression = rules(&cluster)[0].filters.compression.clone();
        assert_eq!(compression.map(|settings| settings.encodings.len()), count);
    }
    assert_refused(
        cluster.try_apply("Ingress/web", &ingress("deflate")),
        422,
        "expected zstd, br or gzip",
    );
}

#[test]
fn a_canary_joins_the_main_ingress_and_keeps_its_protections() {
    let mut cluster = with("Prefix /", &[("auth-secret", "users")]);
    let canary = [
        ("canary", "true"),
        ("canary-weight", "10"),
        ("canary-by-header", "X-Beta"),
        ("canary-by-cookie", "be+ta"),
    ];
    assert_eq!(try_apply(&mut cluster, "next", "Prefix /", &canary), Ok(()));
    for (header, expected) in [
        (("x-beta", "always"), "next:80*1 /"),
        (("x-beta", "never"), "web:80*1 /"),
        (("cookie", "a=1; be+ta=always"), "next:80*1 /"),
        (("cookie", "beeta=always"), "web:80*90+next:80*10 /"),
    ] {
        assert_eq!(outcome(&cluster, "shop.test/", &[header]), expected, "{header:?}");
    }
    assert!(rules(&cluster).iter().all(|rule| rule.protections.basic.is_some()));
    let own = try_apply(
        &mut cluster,
        "next",
        "Prefix /",
        &[("whitelist-source-range", "192.0.2.1")],
    );
    assert_refused(own, 422, "protections of the main Ingress");
    cluster.delete("Ingress/next");
    assert_eq!(outcome(&cluster, "shop.test/", &[("x-beta", "always")]), "web:80*1 /");
}

#[test]
fn only_harmless_annotations_of_controllers_are_ignored() {
    let mut cluster = with("Prefix /", &[("ssl-redirect", "true")]);
    for (key, value, is_accepted) in [
        ("nginx.ingress.kubernetes.io/invented-tomorrow", "1", false),
        ("nginx.ingress.kubernetes.io/enable-modsecurity", "false", true),
        ("nginx.ingress.kubernetes.io/cors-max-age", "1", true),
        ("ingress.kubernetes.io/force-ssl-redirect", "true", false),
        ("ingress.kubernetes.io/ssl-redirect", "true", true),
        ("alb.ingress.kubernetes.io/scheme", "internal", false),
        ("alb.ingress.kubernetes.io/scheme", "internet-facing", true),
        ("kubernetes.io/ingress.allow-http", "false", false),
        ("konghq.com/plugins", "keys", false),
        ("ingress.pomerium.io/policy", "[]", false),
        ("cert-manager.io/issuer", "ca", true),
    ] {
        let patch = json!({"metadata": {"annotations": {key: value}}});
        let result = cluster.try_apply("Ingress/web", &patch.to_string());
        match is_accepted {
            true => assert_eq!(result, Ok(()), "{key}"),
            false => assert_refused(result, 422, key),
        }
    }
}
