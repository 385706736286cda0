//! The options of a Traefik service: its sticky cookie and its transport.

use gantry_model::DurationMs;
use gantry_model::spec::{BACKEND_IDLE_TIMEOUT_MAX, BackendTrust, IngressRule, SameSite, StickyCookie};

use crate::error::{ConfigError, ReferenceError};
use crate::options::{Definition, Options};
use crate::provider::{Provider, Section};

/// Applies an option that starts with `sticky`. As in Traefik, a cookie has no attribute but `Path=/` by default.
///
/// # Errors
/// Fails if the option is unknown, or its value invalid.
pub fn set_sticky(
    sticky: &mut Option<StickyCookie>,
    default_name: &str,
    option: &str,
    value: &str,
) -> Result<(), ConfigError> {
    let lower = value.to_ascii_lowercase();
    let flag = lower
        .parse::<bool>()
        .map_err(|_| ConfigError::Invalid("the value", "true or false"));
    if matches!(option, "sticky" | "sticky.cookie") {
        if flag? && sticky.is_none() {
            *sticky = Some(default_cookie(default_name));
        }
        return Ok(());
    }
    let cookie = sticky.get_or_insert_with(|| default_cookie(default_name));
    match option.trim_start_matches("sticky.cookie.") {
        "name" => cookie.name = value.to_string(),
        "path" => cookie.path = Some(value.to_string()),
        "domain" => cookie.attributes.domain = Some(lower.trim_start_matches('.').to_string()),
        "secure" => cookie.attributes.is_secure = Some(flag?),
        "httponly" => cookie.attributes.allows_scripts = !flag?,
        "maxage" => {
            let seconds = value
                .parse::<u32>()
                .map_err(|_| ConfigError::Invalid("maxage", "a number of seconds"))?;
            cookie.max_age = (seconds > 0).then(|| DurationMs::secs(seconds.into()));
        }
        "samesite" => {
            cookie.attributes.same_site = match lower.as_str() {
                "" => SameSite::Omitted,
                "none" => SameSite::None,
                "lax" => SameSite::Lax,
                "strict" => SameSite::Strict,
                _ => return Err(ConfigError::Invalid("samesite", "none, lax or strict")),
            };
        }
        _ => return Err(ConfigError::Unsupported(option.to_string())),
    }
    Ok(())
}

fn default_cookie(name: &str) -> StickyCookie {
    let mut cookie = StickyCookie::named(name);
    cookie.path = Some("/".to_string());
    cookie.attributes.same_site = SameSite::Omitted;
    cookie.attributes.is_secure = Some(false);
    cookie.attributes.allows_scripts = true;
    cookie
}

/// Applies a `serversTransport` to a rule that has its backends.
///
/// # Errors
/// Fails if it cannot be carried out.
pub fn apply_transport(provider: &dyn Provider, name: &str, rule: &mut IngressRule) -> Result<(), ReferenceError> {
    let definition = provider.definition(Section::ServersTransports, name);
    let applied = definition.and_then(|definition| transport(definition, rule));
    applied.map_err(|cause| ReferenceError::new("transport", name, cause))
}

fn transport(mut unread: Definition, rule: &mut IngressRule) -> Result<(), ConfigError> {
    let is_verified = unread
        .remove("insecureskipverify")
        .is_none_or(|text| !text.eq_ignore_ascii_case("true"));
    let server_name = unread.remove("servername");
    for tls in rule
        .backends
        .iter_mut()
        .filter_map(|backend| backend.tls.as_deref_mut())
    {
        tls.server_name.clone_from(&server_name);
        if is_verified {
            tls.trust = BackendTrust::default();
        }
    }
    // The ingress uses HTTP/2 only on request, and sizes its own pools. A negative size disables keep-alive.
    unread.remove("disablehttp2");
    let pool_size = unread.remove("maxidleconnsperhost").unwrap_or_default();
    let kind = "forwardingtimeouts".to_string();
    let mut timeouts = Options { kind, unread };
    rule.timeout = timeouts.duration("responseheadertimeout")?.unwrap_or(rule.timeout);
    rule.transport.connect_timeout = timeouts.duration("dialtimeout")?.filter(|timeout| timeout.0 > 0);
    rule.transport.idle_timeout = match timeouts.duration("idleconntimeout")? {
        _ if pool_size.starts_with('-') => Some(DurationMs(0)),
        Some(DurationMs(0)) => Some(BACKEND_IDLE_TIMEOUT_MAX),
        timeout => timeout.map(|timeout| timeout.min(BACKEND_IDLE_TIMEOUT_MAX)),
    };
    timeouts
        .unread
        .into_keys()
        .next()
        .map_or(Ok(()), |key| Err(ConfigError::Unsupported(key)))
}
