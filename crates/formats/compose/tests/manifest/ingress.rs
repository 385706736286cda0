//! Ingress rules from `x-gantry: {ingress: …}` and from Traefik labels.

use gantry_compose::{MemoryFiles, Source, load};
use gantry_model::DurationMs;
use gantry_model::spec::{HashSource, IngressRule, SameSite, Scheme, StepBudget, UpstreamProtocol};

use super::common::{line, load_texts, options};

/// Returns the rules of a single-service manifest, and its diagnostics.
fn rules(fields: &str) -> (Vec<IngressRule>, Vec<String>) {
    let text = format!(
        "services:\n  a:\n    image: i\n    {}\nsecrets:\n  site: {{external: true}}\n",
        fields.replace('\n', "\n    ")
    );
    let loaded = load_texts(&[&text]);
    let diagnostics = loaded.diagnostics.iter().map(line).collect();
    let services = loaded
        .application
        .into_iter()
        .flat_map(|application| application.services.into_values());
    (services.flat_map(|service| service.ingress).collect(), diagnostics)
}

fn shown(rules: &[IngressRule]) -> Vec<String> {
    rules.iter().map(ToString::to_string).collect()
}

#[test]
fn affinity_buffering_and_transport_are_read() {
    let (rules, diagnostics) = rules(
        "x-gantry:\n  ingress: {host: a, port: 80, hash_by: ['header:X-Room', client], body_buffer: 1m, \
         sticky: {same_site: none, http_only: false}, transport: {idle_timeout: 0s, retry_statuses: [503]}}",
    );
    assert_eq!(diagnostics, Vec::<String>::new());
    let rule = &rules[0];
    assert_eq!(rule.hash_by, [HashSource::Header("x-room".into()), HashSource::Client]);
    assert_eq!(rule.body_buffer.map(|size| size.0), Some(1 << 20));
    assert_eq!(rule.transport.idle_timeout, Some(DurationMs::ZERO));
    assert_eq!(rule.transport.retry_statuses, [503]);
    let attributes = &rule.sticky.as_ref().expect("a cookie").attributes;
    assert_eq!(
        (attributes.same_site, attributes.allows_scripts),
        (SameSite::None, true)
    );
}

#[test]
fn all_rule_fields_are_read() {
    let (rules, diagnostics) = rules(
        "x-gantry:\n  ingress:\n    - {host: Shop.example.com, path: /api, port: 8080, tls: {secret: site}, sticky: true, \
         timeout: 5s, retries: 1, redirect: https, protocol: grpc, body_max: 1m}\n    - {host: '*', path: =/x, port: 80}",
    );
    assert_eq!(diagnostics, Vec::<String>::new());
    assert_eq!(shown(&rules), ["shop.example.com/api", "*=/x"]);
    let rule = &rules[0];
    assert_eq!(
        (rule.own_port(), rule.backends[0].protocol, rule.retries),
        (Some(8080), UpstreamProtocol::H2c, 1)
    );
    assert_eq!(
        rule.sticky.as_ref().map(|cookie| cookie.name.as_str()),
        Some("gantry-a")
    );
    assert_eq!((rule.timeout, rule.filters.requires_https), (DurationMs::secs(5), true));
    assert_eq!(
        rule.secrets().map(|secret| secret.source.as_str()).collect::<Vec<_>>(),
        ["site"]
    );
}

#[test]
fn compression_is_a_boolean_or_a_mapping() {
    let load = |value: &str| {
        rules(&format!(
            "x-gantry: {{ingress: {{host: a.test, port: 80, compress: {value}}}}}"
        ))
    };
    let read = |value: &str| load(value).0[0].filters.compression.clone();
    assert_eq!(read("false"), None);
    assert_eq!(read("true").unwrap().encodings.len(), 3);
    let settings = read("{encodings: br, size_min: 2k, types: 'text/*', excluded_types: [text/csv]}").unwrap();
    assert_eq!((settings.encodings[0].as_str(), settings.size_min.0), ("br", 2048));
    assert!(settings.covers("text/event-stream") && !settings.covers("text/csv"));
    for (value, reason) in [
        ("{encodings: deflate}", "expected zstd, br or gzip"),
        ("{encodings: [br, br]}", "each once"),
        ("{types: html}", "invalid media type 'html'"),
    ] {
        let (_, diagnostics) = load(value);
        assert!(diagnostics.concat().contains(reason), "{diagnostics:?}");
    }
}

#[test]
fn raw_paths_and_request_ids_are_opt_in() {
    let (rules, diagnostics) =
        rules("x-gantry: {ingress: [{host: a, port: 80, raw_path: true}, {host: b, port: 80, request_id: true}]}");
    assert_eq!(diagnostics, Vec::<String>::new());
    let flags = rules
        .iter()
        .map(|rule| (rule.conventions.keeps_raw_path, rule.conventions.sets_request_id));
    assert_eq!(Vec::from_iter(flags), [(true, false), (false, true)]);
}

#[test]
fn the_default_certificate_and_hsts_are_read() {
    let read = |hsts: &str| {
        rules(&format!(
            "x-gantry: {{ingress: {{host: a, port: 1, tls: default, redirect: https, hsts: {hsts}}}}}"
        ))
    };
    for (written, expected) in [
        ("true", Some("max-age=31536000")),
        ("false", None),
        ("'max-age=1; preload'", Some("max-age=1; preload")),
    ] {
        let (rules, diagnostics) = read(written);
        assert_eq!(diagnostics, Vec::<String>::new());
        assert!(rules[0].tls.is_none() && rules[0].filters.wants_default_certificate);
        assert_eq!(rules[0].filters.hsts.as_deref(), expected);
    }
    assert!(read("1y").1.concat().contains("invalid HSTS policy"));
}

#[test]
fn conditions_filters_and_protections_are_read() {
    let (rules, diagnostics) = rules(
        "x-gantry:
  ingress:
    host: '**.example.com'
    path: ~*/app
    method: post
    headers: {X-Beta: '~[0-9]'}
    query: {q: '=~'}
    port: 80
    weight: 9
    backends: {service: a, port: 81}
    mirror: [{service: a, port: 82, percent: 5}]
    backend_tls: {ca: site}
    redirect: {regex: /old, location: /new, status: 301}
    rewrite: {host: inner, regex: '^/app(.*)', replacement: '$${1}'}
    request_headers: {set: {x-tier: gold}, remove: Cookie}
    cors: {origins: '*', methods: get}
    allow: [10.0.0.0/8, '::1']
    rate_limit: {requests: 5}
    basic_auth: {secret: site}
    forward_auth: {url: 'http://a:4180/auth', response_headers: X-User}",
    );
    assert_eq!(diagnostics, Vec::<String>::new());
    assert_eq!(
        shown(&rules),
        ["**.example.com~*/app [POST, header x-beta~[0-9], query q=~]"]
    );
    let rule = &rules[0];
    let targets: Vec<String> = rule.backend_refs().map(ToString::to_string).collect();
    assert_eq!(targets, [":80", "a:81", "a:82", "a:4180"]);
    assert_eq!((rule.backends[0].weight, rule.backends[1].weight), (9, 1));
    assert_eq!(
        rule.secrets().count(),
        4,
        "the passwords, and the CA of each backend and mirror"
    );
    let filters = &rule.filters;
    let rewrite = filters.rewrite_path.as_ref().expect("a rewrite");
    let regex = rewrite.regex().expect("a valid expression");
    assert_eq!(
        rewrite
            .apply(regex.as_ref(), &rule.path, "/app/x", &StepBudget::default())
            .expect("within the budget"),
        "/x"
    );
    assert_eq!(
        filters.request_headers.set,
        [("x-tier".to_string(), "gold".to_string())]
    );
    assert_eq!(
        (filters.url_redirects[0].status, filters.mirrors[0].numerator),
        (301, 5)
    );
    assert_eq!(filters.cors.as_ref().expect("CORS settings").methods, ["GET"]);
    let protections = &rule.protections;
    assert_eq!((protections.allow.len(), protections.rate_limits[0].burst), (2, 5));
    assert!(
        protections
            .forward
            .as_ref()
            .is_some_and(|forward| forward.relays_denial)
    );
}

#[test]
fn port_is_required_only_if_ambiguous() {
    let (single, diagnostics) = rules("expose: ['3000']\nx-gantry: {ingress: {host: a}}");
    assert_eq!((single[0].own_port(), diagnostics.len()), (Some(3000), 0));
    let (_, diagnostics) = rules("ports: ['80', '81']\nx-gantry: {ingress: {host: a}}");
    assert!(
        diagnostics[0].contains("'port' is missing, and the service exposes several"),
        "{diagnostics:?}"
    );
    let (redirected, diagnostics) = rules("x-gantry: {ingress: {host: a, redirect: 'https://www.a.b/'}}");
    assert_eq!((redirected[0].own_port(), diagnostics.len()), (None, 0));
    let redirect = redirected[0].filters.redirect.as_ref().expect("a redirect");
    assert_eq!(redirect.origin(Scheme::Http, "a", 8080), "https://www.a.b");
}

#[test]
fn invalid_rules_are_rejected() {
    for (ingress, message) in [
        ("[{path: /}]", "'host' is missing"),
        ("[{host: 'a b', port: 1}]", "invalid host"),
        ("[{host: a, path: b, port: 1}]", "invalid path"),
        ("[{host: a, port: 0}]", "expected an integer"),
        (
            "[{host: a, port: 1, tls: {secret: other}}]",
            "secret 'other' is not declared",
        ),
        ("[{host: a, port: 1, tls: yes}]", "expected a mapping"),
        ("[{host: a, port: 1, redirect: 'ftp://x'}]", "invalid redirect target"),
        ("[{host: a, port: 1, redirect: https}]", "has no certificate"),
        ("[{host: a, port: 1, path: /api/*}]", "is no wildcard"),
        (
            "[{host: a, port: 1, cors: {origins: '*', credentials: true}}]",
            "credentials for all origins",
        ),
        ("[{host: a, port: 1, allow: []}]", "'allow' is empty"),
        ("[{host: a, port: 1, allow: ''}]", "invalid network"),
        ("[{host: a, port: 1, basic_auth: null}]", "'basic_auth' is empty"),
        ("[{host: a, port: 1, basic_auth: site}]", "expected a mapping"),
        (
            "[{host: a, port: 1, rewrite: {path: /a, prefix: /b}}]",
            "replaced twice",
        ),
        (
            "[{host: a, port: 1, rewrite: {regex: '(', replacement: b}}]",
            "invalid regular expression",
        ),
        (
            "[{host: a, port: 1, request_headers: {set: {Connection: close}}}]",
            "belongs to the connection",
        ),
        (
            "[{host: a, port: 1, mirror: {service: b, port: 1}}]",
            "service 'b' is not declared",
        ),
        (
            "[{host: a, port: 1, passthrough: true, path: /a}]",
            "can only have a host",
        ),
        ("[{host: a, port: 1, retires: 1}]", "unknown key 'retires'"),
        ("[{host: a, port: 1, sticky: {cookie: 'a b'}}]", "invalid cookie name"),
        ("[{host: a, port: 1, hash_by: room}]", "cannot hash by 'room'"),
        (
            "[{host: a, port: 1}, {host: A, port: 2}]",
            "duplicate ingress rule for a/",
        ),
    ] {
        let (_, diagnostics) = rules(&format!("x-gantry: {{ingress: {ingress}}}"));
        assert!(
            diagnostics
                .first()
                .is_some_and(|diagnostic| diagnostic.contains(message)),
            "{ingress}: {diagnostics:?}"
        );
    }
}

/// Loads a service that opts in, with a router `w` for the host `a` and additional `traefik.` labels.
fn translated(labels: &[&str]) -> (Vec<IngressRule>, Vec<String>) {
    let labels: String = labels.iter().map(|label| format!("\n  - traefik.{label}")).collect();
    rules(&format!(
        "x-gantry: {{traefik_labels: true}}\nexpose: ['80']\nlabels:\n  - traefik.http.routers.w.rule=Host(`a`){labels}"
    ))
}

#[test]
fn traefik_labels_are_plain_labels_without_the_opt_in() {
    let labels =
        "expose: ['80']\nlabels: {traefik.http.routers.w.rule: 'Host(`a`)', traefik.http.routers.w.tls: 'true'}";
    assert_eq!(rules(labels), (Vec::new(), Vec::new()));
}

#[test]
fn a_service_overrides_the_opt_in_of_the_top_level() {
    let loaded = load_texts(&["x-gantry: {traefik_labels: true}
services:
  a: {image: i, expose: ['80'], deploy: {labels: {traefik.http.routers.a.rule: 'Host(`a`)'}}}
  b: {image: i, expose: ['80'], labels: {traefik.http.routers.b.rule: 'Host(`b`)'}, x-gantry: {traefik_labels: false}}
  c: {image: i, labels: {traefik.http.routers.c.rule: 'Host(`c`)'}, x-gantry: {ingress: {host: own, port: 1}}}
"]);
    let services = loaded.application.expect("valid").services.into_values();
    let rules: Vec<IngressRule> = services.flat_map(|service| service.ingress).collect();
    assert_eq!(shown(&rules), ["a/", "own/"]);
}

#[test]
fn each_traefik_router_gets_the_port_of_its_own_service() {
    let (rules, diagnostics) = translated(&[
        "enable=true",
        "http.routers.w.entrypoints=web",
        "http.routers.w.service=site",
        "http.routers.x.rule=Host(`b`) && PathPrefix(`/x`)",
        "http.routers.x.service=admin",
        "http.services.site.loadbalancer.server.port=3000",
        "http.services.admin.loadbalancer.server.port=9000",
    ]);
    assert_eq!(diagnostics, Vec::<String>::new());
    assert_eq!(shown(&rules), ["b~/x", "a/"]);
    assert_eq!((rules[0].own_port(), rules[1].own_port()), (Some(9000), Some(3000)));
    assert_eq!(translated(&["enable=False"]), (Vec::new(), Vec::new()));
}

#[test]
fn a_traefik_label_that_cannot_be_honoured_is_a_located_error() {
    for label in [
        "http.routers.w.middlewares=login@file",
        "http.routers.w.tls.unknown=true",
        "http.routers.w.TLS.certResolver=acme",
        "http.services.w.loadbalancer.sticky.cookie.unknown=a",
        "http.routers.w.entrypoints=web,internal",
        "http.routers.w.tls.options=mutual@file",
        "http.routers.w.service=api@internal",
        "http.routers.x.rule=Host(`b`) && ClientIP(`10.0.0.0/8`)",
        "http.routers.x.entrypoints=web",
        "http.services.w.loadbalancer.serverstransport=mutual",
        "tcp.routers.x.rule=HostSNI(`*`)",
        "frontend.auth.basic=user",
    ] {
        let (rules, diagnostics) = translated(&[label]);
        let is_located =
            |diagnostic: &String| diagnostic.starts_with("error 8:9 services.a.labels[1]: unsupported Traefik label");
        assert!(
            rules.is_empty() && diagnostics.iter().any(is_located),
            "{label}: {diagnostics:?}"
        );
    }
}

/// Returns the rule of a router with these middlewares, which `labels` below `http.middlewares.` define.
fn with_middlewares(names: &str, labels: &[&str]) -> (Option<IngressRule>, Vec<String>) {
    let mut all = vec![format!("http.routers.w.middlewares={names}")];
    all.extend(labels.iter().map(|label| format!("http.middlewares.{label}")));
    let (mut rules, diagnostics) = translated(&all.iter().map(String::as_str).collect::<Vec<_>>());
    (rules.pop(), diagnostics)
}

#[test]
fn traefik_middlewares_become_protections_and_filters() {
    let (rule, diagnostics) = with_middlewares(
        "guard@docker,strip,add,secure,small",
        &[
            "guard.chain.middlewares=lan,slow,login,sso",
            "lan.ipAllowList.sourceRange=10.0.0.0/8, 192.0.2.1",
            "slow.rateLimit.average=6",
            "slow.rateLimit.period=1m",
            "login.basicAuth.users=ann:$$apr1$$salt$$hash",
            "sso.forwardAuth.address=http://a:9091/verify",
            "sso.forwardAuth.authResponseHeaders=Remote-User",
            "strip.stripPrefix.prefixes=/api",
            "add.addPrefix.prefix=/v1",
            "secure.headers.stsSeconds=60",
            "small.buffering.maxRequestBodyBytes=1000",
        ],
    );
    assert_eq!(diagnostics, Vec::<String>::new());
    let rule = rule.expect("a rule");
    let protections = &rule.protections;
    assert_eq!(protections.allow.len(), 2);
    assert_eq!(protections.rate_limits[0].period, DurationMs::secs(60));
    assert_eq!(
        protections.basic.as_ref().expect("users").users,
        ["ann:$apr1$salt$hash"]
    );
    assert_eq!(
        rule.backend_refs().map(ToString::to_string).collect::<Vec<_>>(),
        [":80", "a:9091"]
    );
    let rewrite = rule.filters.rewrite_path.as_ref().expect("a rewrite");
    let regex = rewrite.regex().expect("a valid expression");
    assert_eq!(
        rewrite
            .apply(regex.as_ref(), &rule.path, "/api/users", &StepBudget::default())
            .expect("within the budget"),
        "/v1/users"
    );
    assert_eq!(rule.filters.hsts.as_deref(), Some("max-age=60"));
    assert!(rule.filters.forwards_prefix);
    assert_eq!(rule.body_max.map(|size| size.0), Some(1000));
}

#[test]
fn traefik_redirects_have_its_statuses() {
    for (permanent, expected) in [("false", [302, 307]), ("true", [301, 308])] {
        let label = format!("m.redirectScheme.permanent={permanent}");
        let (rule, _) = with_middlewares("m", &["m.redirectScheme.scheme=https", &label]);
        let rule = rule.expect("a rule");
        assert_eq!(
            ["GET", "POST"].map(|method| rule.filters.https_status_for(method)),
            expected
        );
    }
}

#[test]
fn a_traefik_middleware_without_an_equivalent_is_an_error_if_it_may_protect() {
    for labels in [
        &["m.digestAuth.users=a:b:c"][..],
        &["m.plugin.bouncer.enabled=true"],
        &["m.inFlightReq.amount=1"],
        &["m.headers.allowedHosts=a"],
        &["m.headers.unknown=a"],
        &[
            "m.ipAllowList.sourceRange=10.0.0.0/8",
            "m.ipAllowList.ipStrategy.depth=2",
        ],
        &["m.chain.middlewares=m"],
    ] {
        let (rule, diagnostics) = with_middlewares("m", labels);
        assert!(
            rule.is_none() && diagnostics[0].starts_with("error 8:9"),
            "{labels:?}: {diagnostics:?}"
        );
    }
    let (rule, diagnostics) = with_middlewares("m", &["m.contentType=true"]);
    assert!(
        rule.is_some() && diagnostics[0].contains("has no effect"),
        "{diagnostics:?}"
    );
}

#[test]
fn a_traefik_router_with_tls_gets_the_projects_certificate_and_only_https() {
    let loaded = load_texts(
        &["x-gantry: {traefik_labels: true, traefik_tls: {acme: ops@example.com}}
services:
  a:
    image: i
    expose: ['80']
    x-gantry: {autoscale: {max: 3, requests_per_second: 10}}
    labels: {traefik.http.routers.a.rule: 'Host(`a.test`)', traefik.http.routers.a.tls.certresolver: acme}
"],
    );
    assert_eq!(
        loaded.diagnostics.iter().map(line).collect::<Vec<_>>(),
        Vec::<String>::new()
    );
    let rule = &loaded.application.expect("valid").services["a"].ingress[0];
    assert!(rule.filters.requires_https);
    assert_eq!(
        rule.tls.as_ref().map(|tls| tls.secret.source.as_str()),
        Some("tls-a.test")
    );
}

#[test]
fn a_confidential_config_is_no_error_page() {
    let service = "{image: i, x-gantry: {ingress: {host: a.test, port: 80, error_pages: {config: page}}}}";
    let loaded = load_texts(&[&format!(
        "services: {{a: {service}}}\nconfigs: {{page: {{environment: API_TOKEN}}}}\n"
    )]);
    let diagnostics: String = loaded.diagnostics.iter().map(line).collect();
    assert!(diagnostics.contains("config 'page' is confidential"), "{diagnostics}");
}

#[test]
fn an_error_page_cannot_use_a_variable_that_is_not_set_yet() {
    let service = "{image: i, x-gantry: {ingress: {host: a.test, port: 80, error_pages: {config: page}}}}";
    for (content, is_refused) in [("${UNSET:-1}", true), ("$${UNSET:-1} costs $5", false)] {
        let text = format!("services: {{a: {service}}}\nconfigs: {{page: {{content: '{content}'}}}}\n");
        let diagnostics: String = load_texts(&[&text]).diagnostics.iter().map(line).collect();
        assert_eq!(diagnostics.contains("uses variables"), is_refused, "{diagnostics}");
    }
}

#[test]
fn error_pages_come_from_a_config_or_a_service() {
    let load = |keys: &str| {
        let service = format!("{{image: i, x-gantry: {{ingress: {{host: a.test, port: 80, {keys}}}}}}}");
        let configs = "{sorry: {content: Sorry}, shared: {external: true}}";
        load_texts(&[&format!("services: {{a: {service}}}\nconfigs: {configs}\n")])
    };
    let loaded = load(
        "fallback: {service: a, port: 81}, error_pages: [{config: sorry}, {status: [404, 500-501], service: a, port: 82}]",
    );
    let services = loaded.application.expect("it is valid").services;
    let rule = &services.values().next().expect("a service").ingress[0];
    let pages = &rule.filters.error_pages;
    assert_eq!(pages[0].html.as_deref(), Some("Sorry"));
    assert_eq!(pages[0].statuses, [502, 503, 504]);
    assert_eq!(pages[1].statuses, [404, 500, 501]);
    assert_eq!(
        Vec::from_iter(rule.backend_refs().map(|target| target.port)),
        [80, 81, 82]
    );
    for (page, expected) in [
        ("config: shared", "is external"),
        ("status: 302", "invalid status"),
        ("config: sorry, service: a, port: 80", "cannot have both"),
        ("service: a, port: 80, path: '/{url}{url}'", "at most one {url}"),
    ] {
        let loaded = load(&format!("error_pages: {{{page}}}"));
        let diagnostics: String = loaded.diagnostics.iter().map(line).collect();
        assert!(diagnostics.contains(expected), "{page}: {diagnostics}");
    }
}

#[test]
fn a_traefik_priority_that_would_expose_a_protected_path_is_an_error() {
    let (rules, diagnostics) = translated(&[
        "http.routers.w.priority=100",
        "http.routers.w.middlewares=lan",
        "http.middlewares.lan.ipallowlist.sourcerange=10.0.0.0/8",
        "http.routers.x.rule=Host(`a`) && PathPrefix(`/x`)",
    ]);
    assert!(
        rules.is_empty() && diagnostics[0].contains("Traefik prefers router 'w'"),
        "{diagnostics:?}"
    );
}

#[test]
fn traefik_labels_are_read_if_the_name_of_a_service_is_not_its_key() {
    let text = "x-gantry: {traefik_labels: true}\nservices:\n  _web:\n    image: i\n    labels:\n      \
                - traefik.http.routers.web.rule=Host(`a.test`)\n      - traefik.http.services.web.loadbalancer.server.port=80\n";
    let application = load_texts(&[text]).application.expect("it is valid");
    let rules = application
        .services
        .values()
        .flat_map(|service| shown(&service.ingress));
    assert_eq!(Vec::from_iter(rules), ["a.test/"]);
}

#[test]
fn a_traefik_router_without_a_resolver_gets_the_default_certificate() {
    let (rules, _) = translated(&["http.routers.w.entrypoints=websecure"]);
    assert!(rules[0].filters.wants_default_certificate && rules[0].filters.requires_https);
    let (rules, _) = translated(&["http.routers.w.tls=true", "http.routers.plain.rule=Host(`a`)"]);
    assert!(rules[0].filters.wants_default_certificate && !rules[0].filters.requires_https);
}

#[test]
fn traefik_labels_set_compression_error_pages_buffering_and_cookies() {
    let (rules, diagnostics) = translated(&[
        "http.routers.w.middlewares=zip,pages,whole",
        "http.middlewares.zip.compress=true",
        "http.middlewares.pages.errors.status=404,502-503",
        "http.middlewares.pages.errors.statusRewrites.502=500",
        "http.middlewares.pages.errors.service=site",
        "http.middlewares.whole.buffering.memRequestBodyBytes=2000000",
        "http.services.site.loadbalancer.server.port=80",
        "http.services.site.loadbalancer.sticky.cookie.secure=true",
    ]);
    assert_eq!(diagnostics, Vec::<String>::new());
    let rule = &rules[0];
    assert!(rule.filters.compression.is_some() && rule.body_buffer.is_some());
    let pages = rule
        .filters
        .error_pages
        .iter()
        .map(|page| (page.statuses.clone(), page.status));
    assert_eq!(Vec::from_iter(pages), [(vec![404, 503], None), (vec![502], Some(500))]);
    let cookie = &rule.sticky.as_ref().unwrap().attributes;
    assert_eq!((cookie.is_secure, cookie.allows_scripts), (Some(true), true));
}

#[test]
fn traefik_middlewares_come_from_a_file_that_is_not_interpolated() {
    let manifest = "x-gantry: {traefik_labels: true, traefik_file: dynamic.yml}
services:
  a:
    image: i
    expose: ['80']
    labels: {traefik.http.routers.a.rule: 'Host(`a`)', traefik.http.routers.a.middlewares: all@file}
";
    let dynamic = "http:
  middlewares:
    all: {chain: {middlewares: [redirect-to-https, login, zip]}}
    redirect-to-https: {redirectScheme: {scheme: https}}
    login: {basicAuth: {users: ['ann:$apr1$salt$hash']}}
    zip: {compress: {}}
";
    let sources = [Source {
        name: "compose.yaml".to_string(),
        text: manifest.to_string(),
    }];
    let load_with = |text: &str| {
        load(
            &sources,
            &options(),
            &MemoryFiles([("/srv/shop/dynamic.yml".into(), text.as_bytes().to_vec())].into()),
        )
    };
    let application = load_with(dynamic).application.expect("valid");
    let rule = &application.services["a"].ingress[0];
    assert!(rule.filters.requires_https && rule.filters.compression.is_some());
    assert_eq!(rule.protections.basic.as_ref().unwrap().users, ["ann:$apr1$salt$hash"]);
    let refused = load_with(&[dynamic, "tls: {options: {default: {}}}"].concat());
    assert!(line(&refused.diagnostics[0]).contains("unsupported section 'tls.options'"));
}

#[test]
fn a_rule_that_responds_needs_no_port_and_variables_are_checked() {
    let with_variable = |name: &str| {
        rules(&format!(
            "x-gantry:\n  ingress: {{host: a, priority: 2, respond: {{body: ok}}, computed_headers: {{name: b, value: '$${{{name}}}'}}}}"
        ))
    };
    let (read, diagnostics) = with_variable("host");
    assert_eq!(diagnostics, Vec::<String>::new());
    assert_eq!(shown(&read), ["a/ [priority 2]"]);
    assert_eq!(read[0].filters.computed_headers[0].value, "${host}");
    assert!(with_variable("hots").1.concat().contains("unknown variable 'hots'"));
}
