//! Applies Traefik's middlewares to a rule.

use gantry_model::net::Cidr;
use gantry_model::spec::{
    BODY_BUFFER_MEMORY, BackendTrust, BasicAuth, Cors, Filters, ForwardAuth, HeaderChanges, INGRESS_RETRIES_MAX,
    IngressRule, PathRewrite, RateLimit, UrlRedirect,
};
use gantry_model::{ByteSize, DurationMs};

use crate::error::{ConfigError, ReferenceError};
use crate::options::Options;
use crate::provider::{Provider, Section};
use crate::responses::{compression, error_pages};
use crate::router::escape;

/// Maximum number of middlewares of a router, including those of chains, which may form a cycle.
const MIDDLEWARES_MAX: usize = 64;

/// The starts of the options that may stay without effect: ignoring them admits no other client, and changes no request.
const HARMLESS: &[&str] = &[
    "buffering.maxresponsebodybytes",
    "buffering.memresponsebodybytes",
    "buffering.retryexpression",
    "circuitbreaker",
    "contenttype",
    "headers.accesscontrol",
    "headers.hostsproxyheaders",
    "headers.sslforcehost",
    "headers.sslhost",
    "headers.sslproxyheaders",
    "redirectscheme.port",
    "retry.initialinterval",
    "stripprefix.forceslash",
];

/// The options of `headers` that set a response header, with its value if the option is a boolean.
const RESPONSE_HEADERS: [(&str, &str, Option<&str>); 10] = [
    ("framedeny", "x-frame-options", Some("DENY")),
    ("customframeoptionsvalue", "x-frame-options", None),
    ("contenttypenosniff", "x-content-type-options", Some("nosniff")),
    ("browserxssfilter", "x-xss-protection", Some("1; mode=block")),
    ("custombrowserxssvalue", "x-xss-protection", None),
    ("contentsecuritypolicy", "content-security-policy", None),
    (
        "contentsecuritypolicyreportonly",
        "content-security-policy-report-only",
        None,
    ),
    ("featurepolicy", "feature-policy", None),
    ("referrerpolicy", "referrer-policy", None),
    ("permissionspolicy", "permissions-policy", None),
];

/// Applies the middlewares of a router, given as a list with commas. Returns a warning for each that has options without effect.
///
/// # Errors
/// Fails if one cannot be carried out. The rule is then incomplete, and must not be served.
pub fn apply_middlewares(
    provider: &dyn Provider,
    names: &str,
    rule: &mut IngressRule,
) -> Result<Vec<String>, ReferenceError> {
    let mut chain = Chain {
        rule,
        provider,
        pending: names
            .rsplit(',')
            .map(|name| name.trim().to_string())
            .filter(|name| !name.is_empty())
            .collect(),
        sign_in: None,
    };
    let mut warnings = Vec::new();
    let mut count = 0;
    while let Some(name) = chain.pending.pop() {
        count += 1;
        let applied = match count {
            ..=MIDDLEWARES_MAX => chain.apply(&name),
            _ => Err(ConfigError::LongChain(MIDDLEWARES_MAX)),
        };
        let ignored = applied.map_err(|cause| ReferenceError::new("middleware", &name, cause))?;
        if !ignored.is_empty() {
            warnings.push(format!(
                "Traefik middleware '{name}': {} has no effect",
                ignored.join(", ")
            ));
        }
    }
    let forward = chain.rule.protections.as_set_mut().and_then(|set| set.forward.as_mut());
    if let (Some(forward), Some(page)) = (forward, chain.sign_in) {
        forward.sign_in = Some(page);
    }
    Ok(warnings)
}

/// The middlewares of a router while they are applied.
struct Chain<'a> {
    rule: &'a mut IngressRule,
    provider: &'a dyn Provider,
    /// The names of the remaining middlewares, the next one last.
    pending: Vec<String>,
    /// The page that `errors` shows for a 401.
    sign_in: Option<String>,
}

impl Chain<'_> {
    /// Applies a middleware, and returns the options that have no effect.
    fn apply(&mut self, name: &str) -> Result<Vec<String>, ConfigError> {
        let unread = self.provider.definition(Section::Middlewares, name)?;
        let kind = unread.keys().find_map(|key| key.split('.').next()).map(str::to_string);
        let kind =
            kind.ok_or_else(|| ConfigError::MissingOption("a kind of middleware with its options".to_string()))?;
        let mut options = Options { kind, unread };
        if options.kind == "chain" {
            // A member without a provider has that of its chain.
            let suffix = name.find('@').map_or("", |start| &name[start..]);
            for member in options.required_list("middlewares")?.into_iter().rev() {
                self.pending
                    .push(if member.contains('@') { member } else { member + suffix });
            }
        } else if !self.protect(&mut options)? {
            self.filter(&mut options)?;
        }
        for (key, value) in &options.unread {
            // Files often spell out the options that are off.
            if value != "false" && !HARMLESS.iter().any(|start| key.starts_with(start)) {
                return Err(ConfigError::Unsupported(key.clone()));
            }
        }
        Ok(options.unread.into_keys().collect())
    }

    /// Applies a middleware if it is a protection, and returns whether it is.
    fn protect(&mut self, options: &mut Options) -> Result<bool, ConfigError> {
        let is_repeated = match options.kind.as_str() {
            "ipallowlist" | "ipwhitelist" => {
                let ranges = options.required_list("sourcerange")?;
                let ranges: Result<Vec<_>, _> = ranges.iter().map(|range| range.parse::<Cidr>()).collect();
                !std::mem::replace(&mut self.rule.protections.allow, ranges?).is_empty()
            }
            "ratelimit" => {
                self.rule.protections.rate_limits.extend(rate_limit(options)?);
                false
            }
            "basicauth" => {
                let basic = self.basic(options)?;
                self.rule.protections.basic.replace(basic).is_some()
            }
            "forwardauth" => {
                let forward = self.forward(options)?;
                self.rule.protections.forward.replace(forward).is_some()
            }
            _ => return Ok(false),
        };
        match is_repeated {
            true => Err(ConfigError::Repeated(options.kind.clone())),
            false => Ok(true),
        }
    }

    fn basic(&self, options: &mut Options) -> Result<BasicAuth, ConfigError> {
        Ok(BasicAuth {
            secret: self.provider.users_secret(options)?,
            users: options.list("users"),
            realm: options.text("realm").unwrap_or_else(|| "traefik".to_string()),
            user_header: options.text("headerfield"),
            strips_authorization: options.is_true("removeheader"),
        })
    }

    fn forward(&self, options: &mut Options) -> Result<ForwardAuth, ConfigError> {
        if self.rule.filters.rewrite_path.is_some() {
            return Err(ConfigError::AuthenticationAfterRewrite);
        }
        let url = options.required("address")?;
        let (_, rest) = url.split_once("://").ok_or(ConfigError::Invalid("address", "a URL"))?;
        let host = rest.split(['/', '?', ':']).next().unwrap_or_default();
        let mut backend = self.provider.service_of_url(&url);
        if backend.is_none() && !host.contains(['.', '[']) {
            return Err(ConfigError::UnknownService(host.to_string()));
        }
        if let Some(backend) = &mut backend {
            let is_unverified = options.is_true("tls.insecureskipverify");
            if let Some(tls) = &mut backend.tls {
                tls.trust = if is_unverified {
                    BackendTrust::Unverified
                } else {
                    BackendTrust::default()
                };
            }
        }
        // The ingress has its own trusted proxies and size limit, and passes on all cookies.
        for name in ["trustforwardheader", "maxresponsebodysize", "addauthcookiestoresponse"] {
            options.list(name);
        }
        Ok(ForwardAuth {
            url,
            backend,
            request_headers: options.list("authrequestheaders"),
            response_headers: options.list("authresponseheaders"),
            relays_denial: true,
            ..ForwardAuth::default()
        })
    }

    fn filter(&mut self, options: &mut Options) -> Result<(), ConfigError> {
        match options.kind.as_str() {
            "compress" => {
                let switch = options.unread.remove("compress");
                if switch.is_none_or(|value| !value.eq_ignore_ascii_case("false")) {
                    self.rule.filters.compression = Some(compression(options)?);
                }
            }
            "headers" => headers(options, self.rule)?,
            "redirectscheme" => {
                if options.required("scheme")? != "https" {
                    return Err(ConfigError::Invalid("the scheme", "https"));
                }
                let is_permanent = options.is_true("permanent");
                options.unread.retain(|_, port| port != "443");
                require_https(&mut self.rule.filters, is_permanent);
            }
            "redirectregex" => {
                self.rule.filters.has_legacy_get_statuses = true;
                self.rule.filters.url_redirects.push(UrlRedirect {
                    pattern: options.required("regex")?,
                    location: options.required("replacement")?,
                    status: if options.is_true("permanent") { 308 } else { 307 },
                });
            }
            "stripprefix" | "stripprefixregex" | "addprefix" | "replacepath" | "replacepathregex" => {
                self.rewrite(options)?;
            }
            "buffering" => {
                let bytes = options.parsed::<u64>("maxrequestbodybytes")?;
                self.rule.body_max = bytes.filter(|bytes| *bytes > 0).map(ByteSize).or(self.rule.body_max);
                // This only decides when a body goes to disk, and the node's memory is shared.
                options.parsed::<u64>("memrequestbodybytes")?;
                options.unread.remove("buffering");
                self.rule.body_buffer = Some(BODY_BUFFER_MEMORY);
            }
            "retry" => {
                let attempts = options.parsed::<u32>("attempts")?.unwrap_or(1);
                self.rule.retries = attempts.saturating_sub(1).min(INGRESS_RETRIES_MAX);
            }
            // The documented setup of oauth2-proxy, which serves this path on every host.
            "errors"
                if options
                    .unread
                    .get("errors.query")
                    .is_some_and(|query| query.starts_with("/oauth2/")) =>
            {
                let page = options.required("query")?;
                let page = page.replace("{url}", "$scheme://$http_host$escaped_request_uri");
                self.sign_in = Some(format!("$scheme://$http_host{page}"));
                options.unread.retain(|key, _| !key.starts_with("errors."));
            }
            "errors" => {
                // As in Traefik, the client gets the page of the first middleware with the status.
                self.rule
                    .filters
                    .error_pages
                    .extend(error_pages(options, self.provider)?);
            }
            kind if HARMLESS.contains(&kind) => {}
            kind => return Err(ConfigError::Unsupported(kind.to_string())),
        }
        Ok(())
    }

    fn rewrite(&mut self, options: &mut Options) -> Result<(), ConfigError> {
        const STRIP_END: &str = ")?/?";
        let regex = |pattern: String, replacement: String| PathRewrite::Regex { pattern, replacement };
        let strip = |prefixes: &[String]| regex(format!("^({}{STRIP_END}", prefixes.join("|")), "/".to_string());
        let filters = &mut *self.rule.filters;
        let kind = options.kind.clone();
        filters.rewrite_path = Some(match (kind.as_str(), filters.rewrite_path.take()) {
            ("addprefix", None) => regex("^".to_string(), options.required("prefix")?.replace('$', "$$")),
            ("addprefix", Some(PathRewrite::Regex { pattern, replacement })) if pattern.ends_with(STRIP_END) => {
                regex(pattern, options.required("prefix")?.replace('$', "$$") + &replacement)
            }
            ("replacepath", _) => {
                filters.forwards_prefix = false;
                PathRewrite::Full(options.required("path")?)
            }
            (_, Some(_)) => return Err(ConfigError::RepeatedRewrite),
            ("stripprefix", None) => {
                let prefixes = options.list("prefixes");
                filters.forwards_prefix = true;
                strip(&prefixes.iter().map(|prefix| escape(prefix)).collect::<Vec<_>>())
            }
            ("stripprefixregex", None) => {
                filters.forwards_prefix = true;
                strip(&options.list("regex"))
            }
            (_, None) => regex(options.required("regex")?, options.required("replacement")?),
        });
        Ok(())
    }
}

fn require_https(filters: &mut Filters, is_permanent: bool) {
    filters.requires_https = true;
    filters.https_status = (!is_permanent).then_some(307);
    filters.has_legacy_get_statuses = true;
}

fn rate_limit(options: &mut Options) -> Result<Option<RateLimit>, ConfigError> {
    let period = options.duration("period")?.unwrap_or(DurationMs::secs(1));
    let burst = options.parsed::<u32>("burst")?.unwrap_or(1).max(1);
    let requests = options.parsed::<u32>("average")?.filter(|average| *average > 0);
    Ok(requests.map(|requests| RateLimit {
        requests,
        period,
        burst,
        exempt: Vec::new(),
    }))
}

/// Replaces any earlier change of a header. An empty value removes the header.
fn set(changes: &mut HeaderChanges, name: &str, value: &str) {
    changes.remove.retain(|earlier| earlier != name);
    changes.set.retain(|(earlier, _)| earlier != name);
    match value {
        "" => changes.remove.push(name.to_string()),
        _ => changes.set.push((name.to_string(), value.to_string())),
    }
}

fn headers(options: &mut Options, rule: &mut IngressRule) -> Result<(), ConfigError> {
    let filters = &mut *rule.filters;
    for (name, value) in options.map("customrequestheaders") {
        match name.as_str() {
            "host" => filters.rewrite_host = Some(value),
            _ => set(&mut filters.request_headers, &name, &value),
        }
    }
    for (name, value) in options.map("customresponseheaders") {
        set(&mut filters.response_headers, &name, &value);
    }
    for (option, header, constant) in RESPONSE_HEADERS {
        let value = match constant {
            Some(constant) => options.is_true(option).then(|| constant.to_string()),
            None => options.text(option).filter(|value| !value.is_empty()),
        };
        if let Some(value) = value {
            set(&mut filters.response_headers, header, &value);
        }
    }
    let directives = [
        ("stsincludesubdomains", "; includeSubDomains"),
        ("stspreload", "; preload"),
    ];
    let directives = directives.map(|(option, text)| if options.is_true(option) { text } else { "" });
    let is_hsts_forced = options.is_true("forcestsheader");
    if let Some(seconds) = options.parsed::<u64>("stsseconds")?.filter(|seconds| *seconds > 0) {
        let value = format!("max-age={seconds}{}", directives.concat());
        match is_hsts_forced {
            true => set(&mut filters.response_headers, "strict-transport-security", &value),
            false => filters.hsts = Some(value),
        }
    }
    let is_temporary = options.is_true("ssltemporaryredirect");
    if options.is_true("sslredirect") {
        require_https(filters, !is_temporary);
    }
    let origins = options.list("accesscontrolalloworiginlist");
    if !origins.is_empty() {
        let max_age = options.parsed::<u32>("accesscontrolmaxage")?;
        filters.cors = Some(Cors {
            // Traefik sends `*` as it is, and browsers then send no credentials. The ingress would name each origin instead.
            allows_credentials: options.is_true("accesscontrolallowcredentials")
                && !origins.iter().any(|origin| origin == "*"),
            origins,
            methods: options.list("accesscontrolallowmethods"),
            headers: options.list("accesscontrolallowheaders"),
            exposed_headers: options.list("accesscontrolexposeheaders"),
            max_age: max_age.map(|seconds| DurationMs::secs(seconds.into())),
        });
    }
    // The ingress always sends this header.
    options.text("addvaryheader");
    Ok(())
}
