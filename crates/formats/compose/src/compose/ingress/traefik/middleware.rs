//! Applies Traefik's middlewares to a rule. Any service of the project may define them, even one whose profile is inactive.

use std::collections::{BTreeMap, BTreeSet};
use std::num::ParseIntError;
use std::str::FromStr;

use gantry_model::net::{Cidr, CidrError};
use gantry_model::spec::{
    BackendTrust, BasicAuth, Cors, Filters, ForwardAuth, HeaderChanges, INGRESS_RETRIES_MAX, IngressRule, PathRewrite,
    RateLimit, SecretRef, UrlRedirect,
};
use gantry_model::{ByteSize, DurationMs, Name, UnitError};

use super::super::protections::service_of_url;
use super::label::Label;
use super::rule::escape;
use crate::compose::{Context, data};

/// Maximum number of middlewares of a router, including those of chains, which may form a cycle.
const MIDDLEWARES_MAX: usize = 64;

/// The kinds without an equivalent that do not restrict access.
const HARMLESS: [&str; 5] = ["circuitbreaker", "compress", "contenttype", "errors", "grpcweb"];

/// The options of `headers` that set a response header, with its value if the option is a boolean.
const RESPONSE_HEADERS: [(&str, &str, Option<&str>); 9] = [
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
    ("referrerpolicy", "referrer-policy", None),
    ("permissionspolicy", "permissions-policy", None),
];

/// The labels below `traefik.http.middlewares.NAME`.
type Definition = BTreeMap<String, String>;

/// Why a middleware cannot be applied to a route.
#[derive(Debug, thiserror::Error)]
enum MiddlewareError {
    #[error("no service of the project defines it")]
    Undefined,
    #[error("services define it differently")]
    Ambiguous,
    #[error("the ingress has no equivalent of {0}")]
    Unsupported(String),
    #[error("a route can have only one {0}")]
    Repeated(String),
    #[error("{kind}.{name} is missing")]
    MissingOption { kind: String, name: &'static str },
    #[error("{name}: {cause}")]
    Number { name: &'static str, cause: ParseIntError },
    #[error(transparent)]
    SourceRange(#[from] CidrError),
    #[error(transparent)]
    Period(#[from] UnitError),
    #[error("usersfile must be /run/secrets/NAME, with a top-level secret of that name")]
    UsersFile,
    #[error("the ingress authenticates before it changes the path, so list it first")]
    AuthenticationAfterRewrite,
    #[error("address must be a URL")]
    Address,
    #[error("'{0}' is no service of the project")]
    UnknownService(String),
    #[error("the scheme must be https")]
    Scheme,
    #[error("a route can change its path only once, or strip and then add a prefix")]
    RepeatedRewrite,
}

/// The different definitions of each middleware.
#[derive(Default)]
pub(super) struct Middlewares(BTreeMap<String, BTreeSet<Definition>>);

impl Middlewares {
    /// Adds those that the labels of one service define.
    pub(super) fn define(&mut self, labels: &[Label<'_>]) {
        let mut own = BTreeMap::<&str, Definition>::new();
        for label in labels {
            let rest = label.key.strip_prefix("traefik.http.middlewares.");
            if let Some((name, option)) = rest.and_then(|rest| rest.split_once('.')) {
                let definition = own.entry(name).or_default();
                definition.insert(option.to_string(), label.value.to_string());
            }
        }
        for (name, definition) in own {
            self.0.entry(name.to_string()).or_default().insert(definition);
        }
    }

    /// Applies the middlewares that a router's label lists, and reports at that label what cannot be carried out.
    pub(super) fn apply(&self, label: &Label<'_>, rule: &mut IngressRule, context: &Context<'_>) {
        let mut chain = Chain {
            rule,
            context,
            pending: label.value.rsplit(',').map(str::to_string).collect(),
            sign_in: None,
        };
        for _ in 0..MIDDLEWARES_MAX {
            let Some(name) = chain.pending.pop() else {
                if let Some(forward) = chain.rule.protections.as_set_mut().and_then(|set| set.forward.as_mut()) {
                    forward.sign_in = chain.sign_in;
                }
                return;
            };
            let name = local_name(&name);
            let definitions: Vec<&Definition> = self.0.get(&name).into_iter().flatten().collect();
            let applied = match definitions[..] {
                [] if name.is_empty() => continue,
                [] => Err(MiddlewareError::Undefined),
                [definition] => chain.apply(definition.clone()),
                _ => Err(MiddlewareError::Ambiguous),
            };
            match applied {
                Ok(ignored) if ignored.is_empty() => {}
                Ok(ignored) => label.at.warn_with(
                    format!("Traefik middleware '{name}': {} has no effect", ignored.join(", ")),
                    "the ingress has no equivalent",
                ),
                Err(reason) => label.reject(
                    &format!("the route would be served without its middleware '{name}': {reason}"),
                    "correct or remove it",
                ),
            }
        }
        label.reject(
            &format!("it has {MIDDLEWARES_MAX} or more middlewares"),
            "shorten its chains",
        );
    }
}

/// Returns the name of a middleware or service without the provider, if that is the labels.
pub(super) fn local_name(name: &str) -> String {
    let lower = name.trim().to_ascii_lowercase();
    lower.trim_end_matches("@docker").trim_end_matches("@swarm").to_string()
}

/// The options of a middleware that have not been read yet.
struct Options {
    kind: String,
    unread: Definition,
}

impl Options {
    fn text(&mut self, name: &str) -> Option<String> {
        self.unread.remove(&format!("{}.{name}", self.kind))
    }

    fn required(&mut self, name: &'static str) -> Result<String, MiddlewareError> {
        self.text(name).ok_or_else(|| MiddlewareError::MissingOption {
            kind: self.kind.clone(),
            name,
        })
    }

    fn is_true(&mut self, name: &str) -> bool {
        self.text(name).is_some_and(|text| text.eq_ignore_ascii_case("true"))
    }

    fn parsed<T: FromStr<Err = ParseIntError>>(&mut self, name: &'static str) -> Result<Option<T>, MiddlewareError> {
        let parsed = self.text(name).map(|text| text.parse::<T>()).transpose();
        parsed.map_err(|cause| MiddlewareError::Number { name, cause })
    }

    fn list(&mut self, name: &str) -> Vec<String> {
        let text = self.text(name).unwrap_or_default();
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        items.map(str::to_string).collect()
    }

    /// Reads the options below a name, with the rest of their keys.
    fn map(&mut self, name: &str) -> Vec<(String, String)> {
        let prefix = format!("{}.{name}.", self.kind);
        let below = self.unread.extract_if(.., |key, _| key.starts_with(&prefix));
        below
            .map(|(key, value)| (key[prefix.len()..].to_string(), value))
            .collect()
    }
}

/// The middlewares of a router while they are applied.
struct Chain<'a, 'c> {
    rule: &'a mut IngressRule,
    context: &'a Context<'c>,
    /// The names of the remaining middlewares, the next one last.
    pending: Vec<String>,
    /// The page that `errors` shows for a 401.
    sign_in: Option<String>,
}

impl Chain<'_, '_> {
    /// Applies a middleware, and returns the options that have no effect.
    fn apply(&mut self, unread: Definition) -> Result<Vec<String>, MiddlewareError> {
        let kind = unread.keys().find_map(|key| key.split('.').next());
        let kind = kind.unwrap_or_default().to_string();
        let mut options = Options {
            kind: kind.clone(),
            unread,
        };
        let is_protection = self.protect(&mut options)?;
        if !is_protection {
            self.filter(&mut options)?;
        }
        let restricts = |key: &&String| {
            is_protection || *key == "headers.allowedhosts" || key.split('.').next() != Some(kind.as_str())
        };
        match options.unread.keys().find(restricts) {
            Some(key) => Err(MiddlewareError::Unsupported(key.clone())),
            None => Ok(options.unread.into_keys().collect()),
        }
    }

    /// Applies a middleware if it is a protection, and returns whether it is.
    fn protect(&mut self, options: &mut Options) -> Result<bool, MiddlewareError> {
        let is_repeated = match options.kind.as_str() {
            "ipallowlist" | "ipwhitelist" => {
                let ranges = options.required("sourcerange")?;
                let ranges: Result<Vec<_>, _> = ranges.split(',').map(|range| range.trim().parse::<Cidr>()).collect();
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
            true => Err(MiddlewareError::Repeated(options.kind.clone())),
            false => Ok(true),
        }
    }

    fn basic(&self, options: &mut Options) -> Result<BasicAuth, MiddlewareError> {
        let secret = options.text("usersfile").map(|path| {
            let name = path.strip_prefix("/run/secrets/").and_then(|name| Name::new(name).ok());
            let declared = name.filter(|name| self.context.secrets.contains(name));
            declared.ok_or(MiddlewareError::UsersFile)
        });
        let secret = secret.transpose()?;
        let used = secret.iter().map(|name| (data::Kind::Secret, name.clone()));
        self.context.used.borrow_mut().extend(used);
        Ok(BasicAuth {
            secret: secret.map(SecretRef::new),
            users: options.list("users"),
            realm: options.text("realm").unwrap_or_else(|| "traefik".to_string()),
            user_header: options.text("headerfield"),
            strips_authorization: options.is_true("removeheader"),
        })
    }

    fn forward(&self, options: &mut Options) -> Result<ForwardAuth, MiddlewareError> {
        if self.rule.filters.rewrite_path.is_some() {
            return Err(MiddlewareError::AuthenticationAfterRewrite);
        }
        let url = options.required("address")?;
        let (_, rest) = url.split_once("://").ok_or(MiddlewareError::Address)?;
        let host = rest.split(['/', '?', ':']).next().unwrap_or_default();
        let mut backend = service_of_url(&url, self.context);
        if backend.is_none() && !host.contains(['.', '[']) {
            return Err(MiddlewareError::UnknownService(host.to_string()));
        }
        if let Some(backend) = &mut backend
            && options.is_true("tls.insecureskipverify")
            && let Some(tls) = &mut backend.tls
        {
            tls.trust = BackendTrust::Unverified;
        }
        // The ingress has its own trusted proxies and size limit, and passes on all cookies.
        for name in ["trustforwardheader", "maxresponsebodysize", "addauthcookiestoresponse"] {
            options.text(name);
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

    fn filter(&mut self, options: &mut Options) -> Result<(), MiddlewareError> {
        match options.kind.as_str() {
            "chain" => self.pending.extend(options.list("middlewares").into_iter().rev()),
            "headers" => headers(options, self.rule)?,
            "redirectscheme" => {
                if options.required("scheme")? != "https" {
                    return Err(MiddlewareError::Scheme);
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
            kind if HARMLESS.contains(&kind) => {}
            kind => return Err(MiddlewareError::Unsupported(kind.to_string())),
        }
        Ok(())
    }

    fn rewrite(&mut self, options: &mut Options) -> Result<(), MiddlewareError> {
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
            (_, Some(_)) => return Err(MiddlewareError::RepeatedRewrite),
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

fn rate_limit(options: &mut Options) -> Result<Option<RateLimit>, MiddlewareError> {
    let period = match options.text("period") {
        Some(text) => match text.parse::<u32>() {
            Ok(seconds) => DurationMs::secs(seconds.into()),
            Err(_) => text.parse::<DurationMs>()?,
        },
        None => DurationMs::secs(1),
    };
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

fn headers(options: &mut Options, rule: &mut IngressRule) -> Result<(), MiddlewareError> {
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
