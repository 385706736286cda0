//! The types that Kubernetes adds: quantities, IP addresses, CIDRs, URLs and named formats.

use std::net::IpAddr;
use std::sync::Arc;

use cel::Value;
use cel::objects::{Opaque, OptionalValue};

use super::Outcome;
use crate::custom::formats;
use crate::quantity::Quantity;
use crate::syntax;

/// The functions of this file, apart from the formats.
pub(super) const FUNCTIONS: &str = "add asApproximateFloat asInteger cidr compareTo containsCIDR containsIP family getEscapedPath getHost \
    getHostname getPort getScheme ip ip.isCanonical isCIDR isGreaterThan isIP isInteger isLessThan isLoopback isQuantity isURL \
    isUnspecified prefixLength quantity sign sub url validate";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Object {
    Type(String),
    Quantity(Quantity),
    Address(IpAddr),
    Network(IpAddr, u8),
    Url(Arc<String>),
    /// The name of the function that returned it.
    Format(String),
    /// The error of a policy's variable, which is raised where the variable is used.
    Failure(String),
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
        if let Self::Url(text) = self { text.len() } else { 0 }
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
        [target, rest @ ..] => match (Object::of(target)?, rest) {
            (Object::Quantity(quantity), _) => quantity_function(name, *quantity, rest)?,
            (Object::Address(address), []) => address_function(name, *address)?,
            (Object::Network(address, length), _) => network_function(name, *address, *length, rest)?,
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
        "url" | "isURL" => formats::is_url(text).then(|| Object::Url(Arc::clone(text))),
        _ => return None,
    };
    Some(match parsed {
        _ if name.starts_with("is") => Ok(Value::Bool(parsed.is_some())),
        Some(Object::Address(address)) if name == "ip.isCanonical" => Ok(Value::Bool(address.to_string() == **text)),
        Some(object) => Ok(object.into()),
        None => Err(format!("\"{text:.64}\" is not a valid argument of {name}")),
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

fn address_function(name: &str, address: IpAddr) -> Option<Value> {
    Some(match name {
        "family" => Value::Int(if address.is_ipv4() { 4 } else { 6 }),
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
