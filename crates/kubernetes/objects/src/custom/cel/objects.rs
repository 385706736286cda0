//! The types that Kubernetes adds: quantities, IP addresses, CIDRs, URLs, semantic versions and named formats.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use cel::Value;
use cel::objects::{Opaque, OptionalValue};
use percent_encoding::percent_decode_str;
use semver::{BuildMetadata, Version};

use super::Outcome;
use super::error::CelError;
use crate::custom::formats;
use crate::quantity::Quantity;
use crate::syntax;

/// The functions of this file, apart from the formats.
pub(super) const FUNCTIONS: &str = "add asApproximateFloat asInteger cidr compareTo containsCIDR containsIP family getEscapedPath getHost \
    getHostname getPort getQuery getScheme ip ip.isCanonical isCIDR isGlobalUnicast isGreaterThan isIP isInteger isLessThan \
    isLinkLocalMulticast isLinkLocalUnicast isLoopback isQuantity isSemver isURL isUnspecified major masked minor patch prefixLength \
    quantity semver sign sub url validate";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Object {
    Type(String),
    Quantity(Quantity),
    Address(IpAddr),
    Network(IpAddr, u8),
    Url(Arc<String>),
    Version(Version),
    /// The name of the function that returned it.
    Format(String),
    /// The error of a policy's variable, which is raised where the variable is used.
    Failure(CelError),
}

impl Object {
    pub(super) fn of(value: &Value) -> Option<&Self> {
        match value {
            Value::Opaque(opaque) => opaque.downcast_ref(),
            _ => None,
        }
    }

    /// Returns the size of the text that it holds.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Url(text) => text.len(),
            Self::Version(version) => version.pre.as_str().len(),
            _ => 0,
        }
    }
}

impl Opaque for Object {
    fn runtime_type_name(&self) -> &str {
        match self {
            Self::Type(_) => "type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Address(_) => "net.IP",
            Self::Network(..) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Version(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Failure(_) => "error",
        }
    }
}

impl From<Object> for Value {
    fn from(object: Object) -> Self {
        Self::Opaque(Arc::new(object))
    }
}

/// Calls a function; `None` if there is none for these arguments.
pub(super) fn call(name: &str, arguments: &[Value]) -> Option<Outcome> {
    let result = match arguments {
        [] if is_format(name) => Object::Format(name.into()).into(),
        [Value::String(text)] => return parse(name, text),
        [Value::String(text), Value::Bool(is_lenient)] if matches!(name, "semver" | "isSemver") => {
            let text = if *is_lenient {
                Arc::new(normalize_version(text))
            } else {
                Arc::clone(text)
            };
            return parse(name, &text);
        }
        [target, rest @ ..] => match (Object::of(target)?, rest) {
            (Object::Quantity(quantity), _) => quantity_function(name, *quantity, rest)?,
            (Object::Address(address), []) => address_function(name, *address)?,
            (Object::Network(address, length), _) => network_function(name, *address, *length, rest)?,
            (Object::Version(version), _) => version_function(name, version, rest)?,
            (Object::Url(text), []) if name == "getQuery" => query(text),
            (Object::Url(text), []) => url_part(name, text)?.into(),
            (Object::Format(format), [Value::String(text)]) if name == "validate" => {
                let problems = vec![Value::from(format!("does not match {format}"))];
                optional((!has_format(format, text)?).then(|| problems.into()))
            }
            _ => return None,
        },
        [] => return None,
    };
    Some(Ok(result))
}

pub(super) fn is_format(name: &str) -> bool {
    has_format(name, "").is_some()
}

fn has_format(function: &str, text: &str) -> Option<bool> {
    let completed = text
        .strip_suffix('-')
        .map_or_else(|| text.to_string(), |rest| format!("{rest}a"));
    Some(match function.strip_prefix("format.")? {
        "dns1123Label" => syntax::is_label(text),
        "dns1123LabelPrefix" => syntax::is_label(&completed),
        "dns1123Subdomain" => syntax::is_subdomain(text),
        "dns1123SubdomainPrefix" => syntax::is_subdomain(&completed),
        "dns1035Label" => syntax::is_identifier(text),
        "dns1035LabelPrefix" => syntax::is_identifier(&completed),
        "qualifiedName" => syntax::is_qualified(text),
        "labelValue" => syntax::is_label_value(text),
        other => formats::matches(other, text)?,
    })
}

fn parse(name: &str, text: &Arc<String>) -> Option<Outcome> {
    let address = || {
        text.parse::<IpAddr>()
            .ok()
            .filter(|address| address.to_canonical() == *address)
    };
    let parsed = match name {
        "quantity" | "isQuantity" => Quantity::parse(text).map(Object::Quantity),
        "ip" | "isIP" | "ip.isCanonical" => address().map(Object::Address),
        "cidr" | "isCIDR" => syntax::parse_cidr(text).map(|(address, length)| Object::Network(address, length)),
        // The build metadata does not count in comparisons.
        "semver" | "isSemver" => Version::parse(text).ok().map(|version| {
            Object::Version(Version {
                build: BuildMetadata::EMPTY,
                ..version
            })
        }),
        "url" | "isURL" => formats::is_url(text).then(|| Object::Url(Arc::clone(text))),
        _ => return None,
    };
    Some(match parsed {
        _ if name.starts_with("is") => Ok(Value::Bool(parsed.is_some())),
        Some(Object::Address(address)) if name == "ip.isCanonical" => Ok(Value::Bool(address.to_string() == **text)),
        Some(object) => Ok(object.into()),
        None => Err(CelError::InvalidArgument {
            function: name.into(),
            argument: format!("{text:.64}").into(),
        }),
    })
}

fn quantity_function(name: &str, quantity: Quantity, rest: &[Value]) -> Option<Value> {
    let other = match rest {
        [Value::Int(units)] => Some(Quantity::from_milli(i128::from(*units) * 1000)),
        [other] if let Some(Object::Quantity(other)) = Object::of(other) => Some(*other),
        _ => None,
    };
    let integer = i64::try_from(quantity.units())
        .ok()
        .filter(|_| Quantity::from_bytes(quantity.units()) == quantity);
    Some(match name {
        "add" => Object::Quantity(quantity + other?).into(),
        "sub" => Object::Quantity(quantity + -other?).into(),
        "compareTo" => Value::Int(quantity.cmp(&other?) as i64),
        "isGreaterThan" => Value::Bool(quantity > other?),
        "isLessThan" => Value::Bool(quantity < other?),
        "sign" => Value::Int(quantity.cmp(&Quantity::default()) as i64),
        "isInteger" => Value::Bool(integer.is_some()),
        "asInteger" => Value::Int(integer?),
        "asApproximateFloat" => Value::Float(quantity.milli() as f64 / 1000.0),
        _ => return None,
    })
}

/// Removes a leading `v` and leading zeros, and adds a missing minor and patch number.
fn normalize_version(text: &str) -> String {
    let text = text.strip_prefix('v').unwrap_or(text);
    let (core, suffix) = text.split_at(text.find(['-', '+']).unwrap_or(text.len()));
    let canonical = |part: &str| {
        part.parse::<u64>()
            .map_or_else(|_| part.to_string(), |number| number.to_string())
    };
    let mut numbers: Vec<String> = core.splitn(3, '.').map(canonical).collect();
    if suffix.is_empty() {
        numbers.resize(3, "0".to_string());
    }
    format!("{}{suffix}", numbers.join("."))
}

fn version_function(name: &str, version: &Version, rest: &[Value]) -> Option<Value> {
    let order = match rest.first().and_then(Object::of) {
        Some(Object::Version(other)) => Some(version.cmp(other)),
        _ => None,
    };
    Some(match name {
        "major" => Value::Int(version.major.try_into().ok()?),
        "minor" => Value::Int(version.minor.try_into().ok()?),
        "patch" => Value::Int(version.patch.try_into().ok()?),
        "compareTo" => Value::Int(order? as i64),
        "isGreaterThan" => Value::Bool(order?.is_gt()),
        "isLessThan" => Value::Bool(order?.is_lt()),
        _ => return None,
    })
}

fn address_function(name: &str, address: IpAddr) -> Option<Value> {
    let (is_link_local, is_link_local_multicast) = match address {
        IpAddr::V4(address) => (address.is_link_local(), address.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(address) => (
            address.is_unicast_link_local(),
            address.segments()[0] & 0xff0f == 0xff02,
        ),
    };
    let is_special = address.is_unspecified()
        || address.is_loopback()
        || address.is_multicast()
        || address == IpAddr::V4(Ipv4Addr::BROADCAST);
    Some(match name {
        "family" => Value::Int(if address.is_ipv4() { 4 } else { 6 }),
        "isGlobalUnicast" => Value::Bool(!is_special && !is_link_local),
        "isLinkLocalMulticast" => Value::Bool(is_link_local_multicast),
        "isLinkLocalUnicast" => Value::Bool(is_link_local),
        "isLoopback" => Value::Bool(address.is_loopback()),
        "isUnspecified" => Value::Bool(address.is_unspecified()),
        "string" => address.to_string().into(),
        _ => return None,
    })
}

fn network_function(name: &str, address: IpAddr, length: u8, rest: &[Value]) -> Option<Value> {
    let prefix = |address| match address {
        IpAddr::V4(address) => (
            4,
            (u128::from(address.to_bits()) << 96).unbounded_shr(128 - u32::from(length)),
        ),
        IpAddr::V6(address) => (6, address.to_bits().unbounded_shr(128 - u32::from(length))),
    };
    let (other, other_length) = match (name, rest) {
        ("ip", []) => return Some(Object::Address(address).into()),
        ("masked", []) => {
            let bits = prefix(address).1.unbounded_shl(128 - u32::from(length));
            let masked = match address {
                IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from_bits((bits >> 96) as u32)),
                IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(bits)),
            };
            return Some(Object::Network(masked, length).into());
        }
        ("prefixLength", []) => return Some(Value::Int(length.into())),
        ("string", []) => return Some(format!("{address}/{length}").into()),
        ("containsIP", [Value::String(text)]) => (text.parse().ok()?, 128),
        ("containsCIDR", [Value::String(text)]) => syntax::parse_cidr(text)?,
        (_, [other]) => match (name, Object::of(other)?) {
            ("containsIP", Object::Address(other)) => (*other, 128),
            ("containsCIDR", Object::Network(other, length)) => (*other, *length),
            _ => return None,
        },
        _ => return None,
    };
    Some(Value::Bool(other_length >= length && prefix(other) == prefix(address)))
}

/// Returns the values of each parameter of a URL.
fn query(url: &str) -> Value {
    let decode = |text: &str| {
        percent_decode_str(&text.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    let without_fragment = url.split_once('#').map_or(url, |(start, _)| start);
    let (_, pairs) = without_fragment.split_once('?').unwrap_or_default();
    let mut parameters: HashMap<String, Vec<String>> = HashMap::new();
    for pair in pairs.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        parameters.entry(decode(key)).or_default().push(decode(value));
    }
    parameters.into()
}

fn url_part<'a>(name: &str, url: &'a str) -> Option<&'a str> {
    let url = url.split(['?', '#']).next()?;
    let (scheme, rest) = url
        .split_once(':')
        .filter(|_| !url.starts_with('/'))
        .unwrap_or(("", url));
    let (authority, path) = match rest.strip_prefix("//").filter(|_| !scheme.is_empty()) {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None => ("", rest),
    };
    let host = authority.rsplit('@').next()?;
    let (hostname, port) = host
        .rsplit_once(':')
        .filter(|_| !host.ends_with(']'))
        .unwrap_or((host, ""));
    Some(match name {
        "getScheme" => scheme,
        "getHost" => host,
        "getHostname" => hostname.trim_matches(['[', ']']),
        "getPort" => port,
        "getEscapedPath" => path,
        _ => return None,
    })
}

pub(super) fn optional(value: Option<Value>) -> Value {
    Value::Opaque(Arc::new(value.map_or_else(OptionalValue::none, OptionalValue::of)))
}
