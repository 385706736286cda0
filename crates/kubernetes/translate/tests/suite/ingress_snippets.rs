//! The snippets of ingress-nginx.

use gantry_kube_objects::Status;
use gantry_model::resource::{Kind, ResourceKey, Spec};
use gantry_model::spec::{
    IngressRule, PathPattern, PlainRequest, RegexScope, RequestVariables, RuleSource, StepBudget, compile_regex,
};
use gantry_model::{Name, Timestamp};
use serde_json::{Map, Value, json};

use crate::cluster::{Cluster, assert_refused};

/// Has every kind of directive that the chart of Nextcloud recommends.
const FILE_SERVER: &str = r"
server_tokens off;
proxy_hide_header X-Powered-By;
rewrite ^/.well-known/webfinger /index.php/.well-known/webfinger last;
rewrite ^/old/(.*) /$1 break;
rewrite ^/twice(.*) /twice/x$1 last;
rewrite ^/moved /new? permanent;
rewrite ^/.well-known/host-meta /public.php?service=meta;
location = /.well-known/caldav { return 301 $scheme://$host/dav; }
location = /robots.txt { allow all; log_not_found off; access_log off; }
location ~ ^/(?:config|data)/ { deny all; }
location ~* \.(BAK|OLD)$ { return 302 /gone/$1; }
location = /data/ping { deny all; return 200 pong; }
location /status { deny 192.0.2.1; allow 192.0.2.0/24; deny all; }
";

fn try_apply(cluster: &mut Cluster, name: &str, path: &str, annotations: &[(&str, &str)]) -> Result<(), Status> {
    let qualified = |(key, value): &(&str, &str)| (format!("nginx.ingress.kubernetes.io/{key}"), Value::from(*value));
    let annotations: Map<String, Value> = annotations.iter().map(qualified).collect();
    let backend = json!({"service": {"name": name, "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
    let ingress = json!({
        "metadata": {"annotations": annotations},
        "spec": {"ingressClassName": "nginx", "rules": [{"host": "a.test", "http": {"paths": paths}}]},
    });
    cluster.try_apply(&format!("Ingress/{name}"), &ingress.to_string())
}

/// Returns the rules of the Ingresses `other` and `web`, in order of precedence.
fn rules(cluster: &Cluster) -> Vec<IngressRule> {
    let mut rules = Vec::new();
    for name in ["other", "web"] {
        let stored = cluster
            .state()
            .resource(&ResourceKey::new(Kind::Route, "default", name));
        if let Some(Spec::Route(route)) = stored.map(|stored| &stored.spec) {
            rules.extend(route.rules.iter().cloned());
        }
    }
    let name = Name::new("default").expect("valid name");
    let source = RuleSource {
        created_at: Timestamp(0),
        namespace: name.clone(),
        name,
    };
    rules.sort_by_key(|rule| rule.precedence(source.clone(), 0));
    rules
}

/// Returns the status for the client 192.0.2.1, or the target that a backend receives.
fn outcome(mut rules: Vec<IngressRule>, target: &str) -> String {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let request = PlainRequest {
        host: "a.test".to_string(),
        path: path.to_string(),
        query: query.to_string(),
        ..PlainRequest::default()
    };
    let budget = StepBudget::default();
    let matches = |rule: &&IngressRule| rule.matcher().expect("valid rule").matches(&request, &budget) == Ok(true);
    let rule = rules.iter().find(matches).expect("a rule").clone();
    if rule
        .protections
        .deny
        .iter()
        .any(|network| network.contains([192_u8, 0, 2, 1].into()))
    {
        return "403".to_string();
    }
    let variables = RequestVariables {
        request: &request,
        scheme: "http",
        authority: "a.test",
        request_uri: target,
        request_id: None,
        client: None,
    };
    rules.retain(|rule| !rule.conditions.skips_rerouted);
    for rewrite in &rule.filters.rewrites {
        let regex = compile_regex(&rewrite.pattern, RegexScope::Anywhere).expect("valid pattern");
        if let Some(next) = rewrite.apply(&regex, &variables, &budget).expect("within the budget") {
            return match rewrite.status {
                Some(status) => format!("{status} {next}"),
                None if rewrite.reroutes => outcome(rules, &next),
                None => next,
            };
        }
    }
    let response = rule.filters.respond.as_ref();
    response.map_or_else(|| target.to_string(), |response| response.status.to_string())
}

#[test]
fn locations_and_rewrites_apply_to_the_host_in_the_order_of_nginx() {
    let mut cluster = Cluster::new();
    assert_eq!(
        try_apply(
            &mut cluster,
            "other",
            "/data/a-path-that-is-longer-than-any-expression",
            &[]
        ),
        Ok(())
    );
    let annotations = [
        ("proxy-body-size", "4G"),
        ("enable-cors", "true"),
        ("server-snippet", FILE_SERVER),
        (
            "configuration-snippet",
            "rewrite ^/b/(.*) /$1 break; rewrite ^/l/(.*) /$1;",
        ),
    ];
    assert_eq!(try_apply(&mut cluster, "web", "/", &annotations), Ok(()));
    cluster.assert_warned("line 9: a location has no backend");
    for (target, expected) in [
        ("/files?a", "/files?a"),
        ("/.well-known/webfinger?a", "/index.php/.well-known/webfinger?a"),
        ("/.well-known/host-meta?a", "/public.php?service=meta&a"),
        ("/.well-known/caldav?a", "301 http://a.test/dav"),
        ("/moved?a", "301 http://a.test/new"),
        ("/twice", "/twice/x"),
        ("/robots.txt", "404"),
        ("/a/b.bak", "302 http://a.test/gone/bak"),
        ("/data/b.bak", "403"),
        ("/data/a-path-that-is-longer-than-any-expression", "403"),
        ("/data/ping", "200"),
        ("/statuses", "403"),
        ("/old/data/a", "403"),
        ("/l/data/a", "403"),
        ("/b/data/a", "/data/a"),
    ] {
        assert_eq!(outcome(rules(&cluster), target), expected, "{target}");
    }
    let root = rules(&cluster).pop().expect("a rule");
    assert_eq!(root.backends[0].response_headers.remove, ["X-Powered-By"]);
}

#[test]
fn headers_are_set_and_inherited() {
    let mut cluster = Cluster::new();
    let own =
        "add_header X-Id $req_id; more_set_headers 'X-Frame-Options: DENY'; proxy_set_header Upgrade $http_upgrade;";
    let annotations = [
        (
            "auth-url",
            "http://outpost.sso.svc.cluster.local:9000/outpost.goauthentik.io/auth/nginx",
        ),
        (
            "auth-signin",
            "https://a.test/outpost.goauthentik.io/start?rd=$scheme://$http_host$escaped_request_uri",
        ),
        ("auth-response-headers", "Set-Cookie,X-authentik-username"),
        ("auth-snippet", "proxy_set_header X-Forwarded-Host $http_host;"),
        ("server-snippet", "add_header X-Lost 1; more_clear_headers Via;"),
        ("configuration-snippet", own),
    ];
    assert_eq!(try_apply(&mut cluster, "web", "/", &annotations), Ok(()));
    let rule = rules(&cluster).remove(0);
    let headers = rule.filters.computed_headers.iter();
    assert_eq!(
        Vec::from_iter(headers.map(|header| format!("{:?} {}={}", header.target, header.name, header.value))),
        [
            "Authentication X-Forwarded-Host=${http_host}",
            "Response Via=",
            "Response X-Frame-Options=DENY",
            "Success X-Id=${request_id}"
        ]
    );
}

#[test]
fn the_first_entry_of_an_address_list_decides() {
    for (snippet, allowed, denied) in [
        ("deny 10.0.0.1; allow 10.0.0.0/8; deny all;", 1, 1),
        ("allow 10.0.0.0/8; deny 10.0.0.1; deny all;", 1, 0),
        ("allow 10.0.0.0/8; deny ::1;", 0, 1),
        ("deny all; allow 10.0.0.1;", 0, 2),
        ("allow all; deny all;", 0, 0),
    ] {
        let mut cluster = Cluster::new();
        assert_eq!(
            try_apply(&mut cluster, "web", "/", &[("configuration-snippet", snippet)]),
            Ok(())
        );
        let lists = rules(&cluster).remove(0).protections;
        assert_eq!((lists.allow.len(), lists.deny.len()), (allowed, denied), "{snippet}");
    }
}

#[test]
fn other_directives_are_refused_by_name() {
    let mut cluster = Cluster::new();
    for (snippet, expected) in [
        (
            "server_tokens off;\nif ($a) { return 403; }",
            "line 2: if: is not supported",
        ),
        ("client_max_body_size 1m;", "use the annotation proxy-body-size"),
        ("location /a {\n\nproxy_pass http://b; }", "line 3: proxy_pass"),
        ("location /a { allow 10.0.0.1; deny 10.0.0.0/8; }", "exception"),
        ("location '/a b' { deny all; }", "percent-encoded"),
        ("location /a { deny all;", "lacks"),
        ("rewrite ^/a /b; rewrite ^/b /c;", "without a flag"),
        ("add_header A $upstream_addr;", "$upstream_addr"),
    ] {
        assert_refused(
            try_apply(&mut cluster, "web", "/", &[("server-snippet", snippet)]),
            422,
            expected,
        );
    }
}

#[test]
fn a_new_class_closes_the_ingresses_that_it_cannot_serve() {
    let mut cluster = Cluster::new();
    cluster.apply("IngressClass/nginx", "spec: {controller: k8s.io/ingress-nginx}");
    assert_eq!(try_apply(&mut cluster, "other", "/", &[]), Ok(()));
    assert_eq!(
        try_apply(&mut cluster, "web", "/admin", &[("enable-modsecurity", "true")]),
        Ok(())
    );
    cluster.delete("IngressClass/nginx");
    cluster.apply("IngressClass/nginx", "spec: {controller: gantry.io/ingress}");
    cluster.assert_warned("enable-modsecurity");
    cluster.apply("Service/web", "spec: {ports: [{port: 80}]}");
    let closed =
        |cluster: &Cluster| Vec::from_iter(rules(cluster).iter().map(|rule| rule.filters.fixed_response.is_some()));
    assert_eq!(closed(&cluster), [true, false]);
    assert_eq!(
        try_apply(&mut cluster, "web", "/admin", &[("enable-modsecurity", "false")]),
        Ok(())
    );
    assert_eq!(closed(&cluster), [false, false]);
}

/// Stores `other` for `/`, and `web` for `/app` with these annotations, and then gives their class to the built-in ingress.
fn adopt(annotations: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply("IngressClass/nginx", "spec: {controller: k8s.io/ingress-nginx}");
    assert_eq!(try_apply(&mut cluster, "other", "/", &[]), Ok(()));
    assert_eq!(try_apply(&mut cluster, "web", "/app", annotations), Ok(()));
    cluster.delete("IngressClass/nginx");
    cluster.apply("IngressClass/nginx", "spec: {controller: gantry.io/ingress}");
    cluster
}

#[test]
fn a_closed_ingress_keeps_the_paths_of_its_server_snippet_from_the_others() {
    for (snippet, path) in [
        (
            "location ~ ^/data/ { deny all; }",
            PathPattern::Regex("^/data/".to_string(), RegexScope::Start),
        ),
        ("if ($a) { return 403; }", PathPattern::all()),
    ] {
        let cluster = adopt(&[("enable-modsecurity", "true"), ("server-snippet", snippet)]);
        let first = rules(&cluster).remove(0);
        assert_eq!(first.path, path, "{snippet}");
        assert!(first.filters.fixed_response.is_some(), "{snippet}");
    }
}

#[test]
fn a_setting_that_would_change_who_gets_what_is_refused() {
    let mut cluster = Cluster::new();
    let login = ("auth-url", "http://login/");
    let list = ("configuration-snippet", "allow 10.0.0.0/8; deny all;");
    for refused in [
        ("satisfy", "any"),
        ("mirror-target", "https://copy.example.com/"),
        ("mirror-request-body", "off"),
        ("auth-request-redirect", "/start"),
    ] {
        assert_refused(
            try_apply(&mut cluster, "web", "/", &[login, list, refused]),
            422,
            refused.0,
        );
    }
    assert_eq!(
        try_apply(&mut cluster, "web", "/", &[login, ("satisfy", "any")]),
        Ok(())
    );
}

#[test]
fn aliases_cannot_multiply_the_settings_without_bound() {
    let aliases = Vec::from_iter((0..10_000).map(|index| format!("h{index}.test"))).join(",");
    let refusal = try_apply(&mut Cluster::new(), "web", "/", &[("server-alias", aliases.as_str())]);
    assert_refused(refusal, 422, "too many hosts and paths");
}

const DENIED: (&str, &str) = ("denylist-source-range", "192.0.2.0/24");

/// Applies `web` for `/` and `other` for `/admin`, in both orders, and before their class is served.
fn in_each_order(web: (&str, &str), other: (&str, &str)) -> Vec<Cluster> {
    let mut ingresses = [("web", "/", web), ("other", "/admin", other)];
    let mut clusters = Vec::new();
    for is_adopted in [false, false, true] {
        let mut cluster = Cluster::new();
        if is_adopted {
            cluster.apply("IngressClass/nginx", "spec: {controller: k8s.io/ingress-nginx}");
        }
        ingresses.reverse();
        for (name, path, annotation) in ingresses {
            assert_eq!(try_apply(&mut cluster, name, path, &[annotation]), Ok(()));
        }
        if is_adopted {
            cluster.delete("IngressClass/nginx");
            cluster.apply("IngressClass/nginx", "spec: {controller: gantry.io/ingress}");
        }
        clusters.push(cluster);
    }
    clusters
}

#[test]
fn an_alias_covers_all_ingresses_of_its_host() {
    let protected_hosts = |cluster: &Cluster| {
        let protected = rules(cluster)
            .into_iter()
            .filter(|rule| !rule.protections.deny.is_empty());
        Vec::from_iter(protected.map(|rule| rule.host.to_string()))
    };
    for protection in [DENIED, ("server-snippet", "location /secret { deny all; }")] {
        for mut cluster in in_each_order(("server-alias", "b.test"), protection) {
            assert_eq!(protected_hosts(&cluster), ["a.test", "b.test"]);
            assert_eq!(
                try_apply(&mut cluster, "web", "/", &[("server-alias", "c.test")]),
                Ok(())
            );
            assert_eq!(protected_hosts(&cluster), ["a.test", "c.test"]);
            cluster.delete("Ingress/web");
            assert_eq!(protected_hosts(&cluster), ["a.test"]);
        }
    }
}

#[test]
fn expressions_apply_to_all_ingresses_of_their_host() {
    let exact = "spec: {rules: [{host: a.test, http: {paths: [{path: /admin, pathType: Exact, \
                 backend: {service: {name: other, port: {number: 80}}}}]}}]}";
    for annotation in [("use-regex", "true"), ("rewrite-target", "/app")] {
        for mut cluster in in_each_order(annotation, DENIED) {
            assert_eq!(outcome(rules(&cluster), "/ADMIN.php"), "403");
            cluster.apply("Ingress/other", exact);
            assert_eq!(outcome(rules(&cluster), "/ADMIN.php"), "403");
            assert_eq!(try_apply(&mut cluster, "web", "/", &[(annotation.0, "")]), Ok(()));
            assert_eq!(outcome(rules(&cluster), "/ADMIN.php"), "/ADMIN.php");
        }
    }
}

#[test]
fn the_headers_of_a_server_snippet_apply_once_to_each_ingress_of_its_host() {
    let snippet = ("server-snippet", "add_header X-A 1; proxy_hide_header X-B;");
    for other in [DENIED, snippet] {
        for cluster in in_each_order(snippet, other) {
            let counts = rules(&cluster).into_iter().map(|rule| {
                (
                    rule.filters.computed_headers.len(),
                    rule.backends[0].response_headers.remove.len(),
                )
            });
            assert_eq!(Vec::from_iter(counts), [(1, 1), (1, 1)]);
        }
    }
}

#[test]
fn an_https_backend_needs_the_secret_that_its_host_has() {
    let mut cluster = Cluster::new();
    let both = [("backend-protocol", "HTTPS"), ("proxy-ssl-secret", "client")];
    assert_eq!(try_apply(&mut cluster, "web", "/", &both), Ok(()));
    assert_refused(
        try_apply(&mut cluster, "other", "/a", &both[..1]),
        422,
        "proxy-ssl-secret",
    );
    assert_eq!(try_apply(&mut cluster, "other", "/a", &both), Ok(()));
}

#[test]
fn an_alias_without_paths_is_reported() {
    let mut cluster = Cluster::new();
    let ingress = "{metadata: {annotations: {nginx.ingress.kubernetes.io/server-alias: b.test}}, spec: {rules: [{host: a.test}]}}";
    cluster.apply("Ingress/web", ingress);
    cluster.assert_warned("no effect without a path");
}

#[test]
fn an_alias_claims_no_further_host_through_a_www_redirect() {
    for cluster in in_each_order(("server-alias", "www.bank.test"), ("from-to-www-redirect", "true")) {
        let has_host = |host: &str| rules(&cluster).iter().any(|rule| rule.host.to_string() == host);
        assert!(has_host("www.a.test") && !has_host("bank.test"));
    }
}

#[test]
fn a_protected_path_still_matches_itself_on_a_host_with_expressions() {
    for path in ["/a+b", "/odata/$metadata"] {
        let mut cluster = Cluster::new();
        assert_eq!(try_apply(&mut cluster, "other", path, &[DENIED]), Ok(()));
        assert_eq!(try_apply(&mut cluster, "web", "/", &[("use-regex", "true")]), Ok(()));
        assert_eq!(outcome(rules(&cluster), path), "403");
    }
}
