//! Reads the annotations of ingress-nginx, and reports those of any controller that are left.
//!
//! **Invariant:** a controller's annotation is carried out or known to be harmless, or the Ingress is refused.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use gantry_kube_objects::{FieldError, Json};
use gantry_model::spec::SecretRef;
use gantry_model::{Name, NameError};
use serde_json::Value;

use super::unread;

pub(crate) const PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The prefix of the annotations that `Router` reads or refuses.
pub(super) const TRAEFIK_PREFIX: &str = "traefik.ingress.kubernetes.io/";

/// The annotations of an Ingress that have not been read yet.
pub(super) struct Annotations<'a> {
    ingress: &'a Value,
    unread: BTreeMap<&'a str, &'a str>,
    pub(super) warnings: Vec<String>,
}

impl<'a> Annotations<'a> {
    pub(super) fn of(ingress: &'a Value) -> Self {
        let all = ingress.at("metadata.annotations").as_object().into_iter().flatten();
        let texts = all.map(|(key, value)| (key.as_str(), value.text("").trim()));
        Self {
            ingress,
            unread: texts.filter(|(_, value)| !value.is_empty()).collect(),
            warnings: Vec::new(),
        }
    }

    pub(super) fn namespace(&self) -> &'a str {
        self.ingress.text("metadata.namespace")
    }

    /// Returns whether any annotation of ingress-nginx is unread.
    pub(super) fn has_any(&self) -> bool {
        self.unread.keys().any(|key| key.starts_with(PREFIX))
    }

    /// Reads an annotation, which is named without [`PREFIX`]. An empty one counts as absent.
    pub(super) fn text(&mut self, name: &str) -> Option<&'a str> {
        self.unread.remove(format!("{PREFIX}{name}").as_str())
    }

    pub(super) fn read<T, E: Display>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, E>,
    ) -> Result<Option<T>, FieldError> {
        let parsed = self.text(name).map(parse).transpose();
        parsed.map_err(|error| self.invalid(name, error))
    }

    /// Like [`Self::read`] for a text of many lines, which an error does not repeat.
    pub(super) fn read_block<T, E: Display>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, E>,
    ) -> Result<Option<T>, FieldError> {
        let parsed = self.text(name).map(parse).transpose();
        parsed.map_err(|error| FieldError::forbidden(path(&format!("{PREFIX}{name}")), error))
    }

    pub(super) fn flag(&mut self, name: &str) -> Result<Option<bool>, FieldError> {
        self.read(name, |text| boolean(text).ok_or(ValueError::NotABoolean))
    }

    /// Reads a number, which may have the unit of seconds.
    pub(super) fn number<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, FieldError> {
        self.read(name, |text| {
            let digits = text.strip_suffix('s').unwrap_or(text);
            digits.parse().map_err(|_| ValueError::NotANumber)
        })
    }

    /// Reads a list with commas.
    pub(super) fn list<T: FromStr<Err: Display>>(&mut self, name: &str) -> Result<Option<Vec<T>>, FieldError> {
        let list = self.read(name, |text| {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            items.map(str::parse).collect::<Result<Vec<T>, _>>()
        })?;
        if list.as_ref().is_some_and(Vec::is_empty) {
            return Err(self.invalid(name, ValueError::EmptyList));
        }
        Ok(list)
    }

    /// Reads `NAME` or `NAMESPACE/NAME`.
    pub(super) fn secret(&mut self, name: &str) -> Result<Option<SecretRef>, FieldError> {
        let own = self.namespace();
        self.read(name, |text| match text.split_once('/').unwrap_or((own, text)) {
            (namespace, name) if namespace == own => {
                Name::new(name).map(SecretRef::new).map_err(ValueError::SecretName)
            }
            _ => Err(ValueError::ForeignSecret {
                own_namespace: own.to_string(),
            }),
        })
    }

    pub(super) fn invalid(&self, name: &str, reason: impl Display) -> FieldError {
        let key = format!("{PREFIX}{name}");
        FieldError::invalid(path(&key), &self.ingress["metadata"]["annotations"][&key], reason)
    }

    pub(super) fn warn(&mut self, name: &str, text: &str) {
        self.warnings
            .push(format!("{}: {text}", path(&format!("{PREFIX}{name}"))));
    }

    /// Returns the warnings, with one for each unread annotation of a controller. Fails unless those are harmless.
    pub(super) fn finish(mut self) -> Result<Vec<String>, FieldError> {
        for (key, value) in self.unread {
            // Charts repeat an annotation under the former prefix of ingress-nginx.
            let current = format!("nginx.{key}");
            let is_repeated = current.starts_with(PREFIX) && self.ingress["metadata"]["annotations"][&current] == value;
            if !is_repeated && !key.starts_with(TRAEFIK_PREFIX) {
                self.warnings.extend(unread::check(key, value)?);
            }
        }
        Ok(self.warnings)
    }
}

fn path(key: &str) -> String {
    format!("metadata.annotations[{key}]")
}

/// Parses a boolean like Go's `strconv.ParseBool`, or like nginx.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "on" => Some(true),
        "false" | "f" | "0" | "off" => Some(false),
        _ => None,
    }
}

/// The error for an invalid value of an annotation.
#[derive(Debug, thiserror::Error)]
pub(super) enum ValueError {
    #[error("the variable ${0} is not supported here")]
    UnsupportedVariable(String),
    #[error("must be an HTTP or HTTPS URL")]
    NotAUrl,
    #[error("must start with /")]
    RelativePath,
    #[error("must be a size such as 8m, or 0 for no limit")]
    NotASize,
    #[error("must be true or false")]
    NotABoolean,
    #[error("must be a number that is not negative")]
    NotANumber,
    #[error("must list at least one value")]
    EmptyList,
    #[error(transparent)]
    SecretName(NameError),
    #[error("must be a Secret of namespace {own_namespace}: copy it there")]
    ForeignSecret { own_namespace: String },
    #[error("only basic is supported")]
    AuthenticationType,
    #[error("must have a variable, such as $arg_room")]
    ConstantKey,
    #[error("must be HTTP, HTTPS, GRPC or GRPCS")]
    BackendProtocol,
}

/// Replaces each variable of nginx, `$name`, `${name}` or `$1`, by what `replace` returns for its name.
pub(super) fn expand(text: &str, replace: impl Fn(&str) -> Option<String>) -> Result<String, ValueError> {
    let mut pieces = text.split('$');
    let mut expanded = pieces.next().unwrap_or_default().to_string();
    for piece in pieces {
        let length = match piece.starts_with(|first: char| first.is_ascii_digit()) {
            true => Some(1),
            false => piece.find(|next: char| !next.is_ascii_alphanumeric() && next != '_'),
        };
        let braced = piece.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (name, rest) = braced.unwrap_or_else(|| piece.split_at(length.unwrap_or(piece.len())));
        expanded += &replace(name).ok_or_else(|| ValueError::UnsupportedVariable(name.to_string()))?;
        expanded += rest;
    }
    Ok(expanded)
}

/// Returns the plain name of a variable that ingress-nginx also sets under another.
pub(super) fn canonical(variable: &str) -> &str {
    match variable {
        "best_http_host" => "http_host",
        "pass_access_scheme" => "scheme",
        other => other,
    }
}
