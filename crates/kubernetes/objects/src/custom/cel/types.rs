//! The types of expressions, and the signatures of functions. `dyn` matches every type.

use std::fmt;

use serde_json::Value as JsonValue;

use super::Outcome;
use super::error::TypeError;
use crate::Json;
use crate::schema::{Kind, Schema};

/// Each line has functions, then their overloads as `ARGUMENTS>RESULT`. A target is the first argument. `same` is its type, and `item` that
/// of its items. Functions that are generic in other ways are in `check`, and the result of any other takes any type.
const SIGNATURES: &str = "\
!_ @not_strictly_false: bool>bool
-_: int>int double>double
_+_: int,int>int uint,uint>uint double,double>double string,string>string bytes,bytes>bytes duration,duration>duration \
    timestamp,duration>timestamp duration,timestamp>timestamp list,list>same
_-_: int,int>int uint,uint>uint double,double>double duration,duration>duration timestamp,timestamp>duration timestamp,duration>timestamp
_*_ _/_: int,int>int uint,uint>uint double,double>double
_%_: int,int>int uint,uint>uint
_<_ _<=_ _>_ _>=_: int|uint|double,int|uint|double>bool string,string>bool bytes,bytes>bool bool,bool>bool duration,duration>bool \
    timestamp,timestamp>bool
size: string|bytes|list|map>int
bool: bool|string>bool
bytes: bytes|string>bytes
double: int|uint|double|string>double
int: int|uint|double|string|duration|timestamp>int
uint: int|uint|double|string>uint
string: bool|int|uint|double|string|bytes|duration|timestamp|ip|cidr>string
duration: int|string|duration>duration
timestamp: int|string|timestamp>timestamp
getDate getDayOfMonth getDayOfWeek getDayOfYear getFullYear getMonth: timestamp>int timestamp,string>int
getHours getMinutes getSeconds getMilliseconds: timestamp|duration>int timestamp,string>int
contains startsWith endsWith matches: string,string>bool
lowerAscii upperAscii trim strings.quote: string>string
charAt: string,int>string
substring: string,int>string string,int,int>string
indexOf lastIndexOf: string,string>int string,string,int>int list,dyn>int
replace: string,string,string>string string,string,string,int>string
split findAll: string,string>strings string,string,int>strings
find: string,string>string
join: list>string list,string>string
format: string,list>string
isSorted: list>bool
sum min max: list>item
dyn: dyn>dyn
sets.contains sets.equivalent sets.intersects: list,list>bool
isQuantity isURL isIP isCIDR ip.isCanonical: string>bool
quantity: string>quantity
add sub: quantity,quantity|int>quantity
sign asInteger: quantity>int
isInteger: quantity>bool
asApproximateFloat: quantity>double
compareTo: quantity,quantity>int semver,semver>int
isGreaterThan isLessThan: quantity,quantity>bool semver,semver>bool
semver: string>semver string,bool>semver
isSemver: string>bool string,bool>bool
major minor patch: semver>int
url: string>url
getScheme getHost getHostname getPort getEscapedPath: url>string
ip: string|cidr>ip
family: ip>int
isGlobalUnicast isLinkLocalMulticast isLinkLocalUnicast isLoopback isUnspecified: ip>bool
cidr: string>cidr
masked: cidr>cidr
prefixLength: cidr>int
containsIP: cidr,ip|string>bool
containsCIDR: cidr,cidr|string>bool
hasValue: optional>bool";

/// The type of an expression.
#[derive(Clone)]
pub(crate) enum Type<'a> {
    /// A type without parameters or fields. One that is not known, such as that of the items of an empty literal, has no name.
    Named(&'static str),
    List(Box<Type<'a>>),
    /// With the name of the type of its keys.
    Map(&'static str, Box<Type<'a>>),
    Optional(Box<Type<'a>>),
    /// A struct of a built-in kind.
    BuiltIn(Schema<'a>),
    /// An object with an OpenAPI schema.
    Custom(&'a JsonValue),
    /// The metadata of a resource as rules see it: only its names.
    Metadata,
}

impl<'a> Type<'a> {
    pub(crate) const DYN: Self = Self::Named("dyn");
    pub(super) const BOOL: Self = Self::Named("bool");
    pub(crate) const UNBOUND: Self = Self::Named("");

    pub(crate) fn of_built_in(schema: Schema<'a>) -> Self {
        match &schema.0.kind {
            Kind::Leaf("string") => Self::Named("string"),
            Kind::Leaf("int32" | "int64") => Self::Named("int"),
            Kind::Leaf("bool") => Self::BOOL,
            Kind::List(items) => Self::List(Self::of_built_in(Schema(items)).into()),
            Kind::Map(values) => Self::Map("string", Self::of_built_in(Schema(values)).into()),
            Kind::BuiltIn(_) => Self::BuiltIn(schema),
            _ => Self::DYN,
        }
    }

    /// Returns `None` if the schema has no type, so that expressions cannot refer to its values.
    pub(crate) fn of_custom(schema: &'a JsonValue) -> Option<Self> {
        let values = &schema["additionalProperties"];
        Some(match (schema.text("type"), schema.text("format")) {
            _ if schema.is_true("x-kubernetes-int-or-string") => Self::DYN,
            ("string", "byte") => Self::Named("bytes"),
            ("string", "duration") => Self::Named("duration"),
            ("string", "date" | "date-time") => Self::Named("timestamp"),
            ("string", _) => Self::Named("string"),
            ("integer", _) => Self::Named("int"),
            ("number", _) => Self::Named("double"),
            ("boolean", _) => Self::BOOL,
            ("array", _) => Self::List(Self::of_custom(&schema["items"])?.into()),
            ("object", _) if values.is_object() => Self::Map("string", Self::of_custom(values)?.into()),
            ("object", _) => Self::Custom(schema),
            _ => return None,
        })
    }

    /// Returns the name without parameters.
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Named(name) if name.is_empty() => "dyn",
            Self::Named(name) => name,
            Self::List(_) => "list",
            Self::Map(..) => "map",
            Self::Optional(_) => "optional",
            Self::BuiltIn(_) | Self::Custom(_) | Self::Metadata => "object",
        }
    }

    /// Returns whether a value of it may be of the type with this name.
    pub(super) fn may_be(&self, name: &str) -> bool {
        name == "dyn" || self.name() == "dyn" || self.name() == name
    }

    /// Checks the result of an expression, which Kubernetes does not allow to be `dyn`.
    pub(super) fn check_result(&self, name: &str) -> Outcome<()> {
        if matches!(self, Self::Named("")) || self.name() == name {
            return Ok(());
        }
        let error = TypeError::WrongResult {
            expected: name.to_string(),
            found: self.to_string(),
        };
        Err(error.into())
    }

    /// Returns the type of its items, its values or its content.
    pub(super) fn item(&self) -> Self {
        match self {
            Self::List(item) | Self::Map(_, item) | Self::Optional(item) => Self::clone(item),
            Self::Named("") => Self::UNBOUND,
            _ => Self::DYN,
        }
    }

    /// Returns the type that includes both, if they are compatible.
    pub(super) fn unify(&self, other: &Self) -> Option<Self> {
        Some(match (self, other) {
            (Self::Named(""), known) | (known, Self::Named("")) => known.clone(),
            (Self::Named("dyn"), _) | (_, Self::Named("dyn")) => Self::DYN,
            (Self::Named("null"), known) | (known, Self::Named("null")) => match known.name() {
                "bool" | "bytes" | "double" | "int" | "list" | "map" | "string" | "uint" => return None,
                _ => known.clone(),
            },
            (Self::List(left), Self::List(right)) => Self::List(left.unify(right)?.into()),
            (Self::Optional(left), Self::Optional(right)) => Self::Optional(left.unify(right)?.into()),
            (Self::Map(left_key, left), Self::Map(right_key, right)) => {
                let key = Self::Named(left_key).unify(&Self::Named(right_key))?;
                Self::Map(key.name(), left.unify(right)?.into())
            }
            (Self::Custom(left), Self::Custom(right)) if !std::ptr::eq(*left, *right) => return None,
            _ if self.name() == other.name() => self.clone(),
            _ => return None,
        })
    }

    /// Returns the type of a field. `resource` is the schema of the whole object, and `metadata` the type of its metadata.
    pub(super) fn field(&self, name: &str, resource: &JsonValue, metadata: &Self) -> Outcome<Self> {
        let found = match self {
            Self::Optional(inner) => Some(Self::Optional(inner.field(name, resource, metadata)?.into())),
            Self::Map(..) | Self::Named("" | "dyn") => Some(self.item()),
            Self::BuiltIn(schema) => schema.field(name).map(Self::of_built_in),
            Self::Custom(schema) => {
                let is_resource = std::ptr::eq(*schema, resource) || schema.is_true("x-kubernetes-embedded-resource");
                match name {
                    "apiVersion" | "kind" if is_resource => Some(Self::Named("string")),
                    "metadata" if is_resource => Some(metadata.clone()),
                    _ => Self::of_custom(&schema["properties"][name]),
                }
            }
            Self::Metadata => matches!(name, "name" | "generateName").then_some(Self::Named("string")),
            Self::Named(_) | Self::List(_) => return Err(TypeError::NoFields(self.to_string()).into()),
        };
        found.ok_or_else(|| TypeError::UndefinedField(name.to_string()).into())
    }

    /// Returns the result of a function that is not generic; `None` if no overload matches.
    pub(super) fn of_call(name: &str, arguments: &[&Self]) -> Option<Self> {
        let mut lines = SIGNATURES.lines().filter_map(|line| line.split_once(": "));
        let Some((_, overloads)) = lines.find(|(names, _)| names.split(' ').any(|known| known == name)) else {
            return Some(Self::UNBOUND);
        };
        let accepts = |parameters: &str| {
            let mut pairs = parameters.split(',').zip(arguments);
            parameters.split(',').count() == arguments.len()
                && pairs.all(|(choices, argument)| choices.split('|').any(|choice| argument.may_be(choice)))
        };
        let overloads = overloads.split(' ').filter_map(|overload| overload.split_once('>'));
        let mut results = overloads
            .filter(|(parameters, _)| accepts(parameters))
            .map(|(_, result)| match result {
                "same" => arguments[0].clone(),
                "item" => arguments[0].item(),
                "strings" => Self::List(Self::Named("string").into()),
                other => Self::Named(other),
            });
        let is_unknown = arguments.iter().any(|argument| matches!(argument, Self::Named("")));
        let ambiguous = if is_unknown { Self::UNBOUND } else { Self::DYN };
        let first = results.next()?;
        Some(
            results
                .try_fold(first, |all, next| all.unify(&next))
                .unwrap_or(ambiguous),
        )
    }
}

impl fmt::Display for Type<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::List(item) => write!(formatter, "list({item})"),
            Self::Map(key, value) => write!(formatter, "map({key}, {value})"),
            Self::Optional(inner) => write!(formatter, "optional_type({inner})"),
            _ => formatter.write_str(self.name()),
        }
    }
}
