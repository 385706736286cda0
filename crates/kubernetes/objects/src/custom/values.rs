//! Checks a value against the keywords of an OpenAPI schema. The messages are those of kube-apiserver.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::budget::{Budget, Exhausted};
use super::rules::{self, Site};
use super::{entries, formats, join, property};
use crate::normalize::{size, type_of};
use crate::{FieldError, Json};

/// No further values are checked after this many errors.
const ERRORS_MAX: usize = 100;
/// The cost of checking one value against one schema, apart from long keywords.
const VISIT_COST: usize = 10;
/// The reasons after which rules are not evaluated, because they rely on types and sizes.
const BLOCKING: [&str; 5] = [
    "FieldValueTypeInvalid",
    "FieldValueRequired",
    "FieldValueNotSupported",
    "FieldValueTooLong",
    "FieldValueTooMany",
];

/// Checks the keywords and then the rules.
pub(super) fn validate(
    schema: &Value,
    path: &str,
    old: Option<&Value>,
    value: &Value,
    budget: &mut Budget,
) -> Vec<FieldError> {
    let errors = Vec::new();
    let sites = Vec::new();
    let mut walk = Walk { budget, errors, sites };
    walk.visit(Site {
        schema,
        path: path.into(),
        old,
        value,
        is_unchanged: false,
    });
    let Walk { mut errors, sites, .. } = walk;
    let lacks_name = path.is_empty() && value.text("metadata.name").is_empty();
    if !sites.is_empty() && (lacks_name || errors.iter().any(|error| BLOCKING.contains(&error.reason))) {
        let detail = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
        errors.push(FieldError::invalid("<nil>", &Value::Null, detail));
    } else {
        errors.extend(rules::evaluate(&sites, budget).take(ERRORS_MAX));
    }
    if budget.is_exhausted() {
        errors.insert(0, FieldError::invalid("<nil>", &Value::Null, Exhausted));
    }
    errors
}

struct Walk<'a, 'b> {
    budget: &'b mut Budget,
    errors: Vec<FieldError>,
    /// The values that have rules.
    sites: Vec<Site<'a>>,
}

impl<'a> Walk<'a, '_> {
    fn visit(&mut self, mut site: Site<'a>) {
        let schema = site.schema;
        let value = site.value;
        if !schema.is_object()
            || self.errors.len() >= ERRORS_MAX
            || self.budget.charge(VISIT_COST + site.path.len() / 16).is_err()
        {
            return;
        }
        if value.is_null() && (schema.is_true("nullable") || !schema.has("type")) {
            return;
        }
        site.is_unchanged = site.is_unchanged || site.old == Some(value);
        if !site.is_unchanged {
            self.keywords(&site);
        }
        if schema.has("x-kubernetes-validations") {
            self.sites.push(site.clone());
        }
        if self
            .budget
            .charge(entries(value).count() + value.items("").len())
            .is_err()
        {
            return;
        }
        for (name, field) in entries(value).filter(|(name, _)| !property(schema, name).is_null()) {
            let old = site.old.and_then(|old| old.get(name));
            self.visit(site.child(property(schema, name), join(&site.path, name), old, field));
        }
        self.items(&site);
    }

    /// Visits the items of a list. Only those of a list of the type `map` have an old value.
    fn items(&mut self, site: &Site<'a>) {
        let list_type = site.schema.text("x-kubernetes-list-type");
        let names = site.schema.items("x-kubernetes-list-map-keys");
        let key = |item: &Value| match list_type {
            "map" => names
                .iter()
                .filter_map(|name| Some((name.as_str()?, item.get(name.as_str()?)?.clone())))
                .collect(),
            _ => item.clone(),
        };
        let old_items = site
            .old
            .filter(|_| list_type == "map")
            .map_or(&[][..], |old| old.items(""));
        if self
            .budget
            .charge(names.len() * (old_items.len() + site.value.items("").len()))
            .is_err()
        {
            return;
        }
        let old_items: BTreeMap<_, _> = old_items.iter().map(|item| (key(item).to_string(), item)).collect();
        let mut seen = BTreeSet::new();
        for (index, item) in site.value.items("").iter().enumerate() {
            let path = format!("{}[{index}]", site.path);
            let identity = matches!(list_type, "set" | "map").then(|| key(item).to_string());
            let old = identity.as_ref().and_then(|identity| old_items.get(identity).copied());
            if identity.is_some_and(|identity| !seen.insert(identity))
                && !site.is_unchanged
                && self.errors.len() < ERRORS_MAX
            {
                self.errors.push(FieldError::duplicate(&path, &key(item)));
            }
            self.visit(site.child(site.schema.at("items"), path, old, item));
        }
    }

    fn keywords(&mut self, site: &Site<'a>) {
        let schema = site.schema;
        let value = site.value;
        let expected = if schema.is_true("x-kubernetes-int-or-string") {
            "integer,string"
        } else {
            schema.text("type")
        };
        let actual = if value.as_f64().is_some_and(|number| number.fract() == 0.0) {
            "integer"
        } else {
            type_of(value)
        };
        if !(expected.is_empty() || expected.contains(actual) || expected == type_of(value)) {
            return self.wrong_type(site, expected, actual);
        }
        match value {
            Value::String(text) => self.string(site, text),
            Value::Number(number) => self.number(site, number.as_f64().unwrap_or_default()),
            Value::Array(items) => self.count(site, "Items", items.len()),
            Value::Object(fields) => {
                self.count(site, "Properties", fields.len());
                self.required(site);
            }
            Value::Null | Value::Bool(_) => {}
        }
        let allowed = schema.items("enum");
        if !allowed.is_empty() && self.budget.charge(size(schema.at("enum"))).is_ok() && !allowed.contains(value) {
            let text = |value: &Value| {
                format!(
                    "{:.256}",
                    value.as_str().map_or_else(|| value.to_string(), String::from)
                )
            };
            let texts: Vec<String> = allowed.iter().take(ERRORS_MAX).map(text).collect();
            let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
            self.errors.push(FieldError::unsupported(site.field(), value, &texts));
        }
        self.alternatives(site);
    }

    fn required(&mut self, site: &Site<'a>) {
        let names = site.schema.items("required");
        if self.budget.charge(names.len()).is_err() {
            return;
        }
        let missing = names
            .iter()
            .map(|name| name.text(""))
            .filter(|name| site.value.get(name).is_none());
        let is_embedded = site.schema.is_true("x-kubernetes-embedded-resource");
        let implied = ["apiVersion", "kind"]
            .into_iter()
            .filter(|name| is_embedded && site.value.text(name).is_empty());
        let missing = missing.chain(implied).take(ERRORS_MAX);
        self.errors
            .extend(missing.map(|name| FieldError::required(join(&site.path, name), "")));
    }

    fn string(&mut self, site: &Site<'a>, text: &str) {
        if self.budget.charge(text.len() / 16).is_err() {
            return;
        }
        let schema = site.schema;
        let length = text.chars().count() as u64;
        if let Some(max) = schema["maxLength"].as_u64().filter(|max| length > *max) {
            let detail = format!("may not be more than {max} {}", if max == 1 { "byte" } else { "bytes" });
            self.errors
                .push(FieldError::new(site.field(), "FieldValueTooLong", "Too long", detail));
        } else if let Some(min) = schema["minLength"].as_u64().filter(|min| length < *min) {
            self.invalid(site, site.value, &format!("should be at least {min} chars long"));
        } else if let Some(pattern) = schema["pattern"].as_str()
            && !self
                .budget
                .pattern(pattern, text)
                .is_ok_and(|compiled| compiled.is_match(text))
        {
            self.invalid(site, site.value, &format!("should match '{pattern:.1024}'"));
        }
        if formats::matches(schema.text("format"), text) == Some(false) {
            self.wrong_type(site, schema.text("format"), text);
        }
    }

    fn number(&mut self, site: &Site<'a>, number: f64) {
        let schema = site.schema;
        for (keyword, exclusive, relation, sign) in [
            ("maximum", "exclusiveMaximum", "less", 1.0),
            ("minimum", "exclusiveMinimum", "greater", -1.0),
        ] {
            let Some(bound) = schema[keyword].as_f64() else {
                continue;
            };
            if sign * number > sign * bound || (schema.is_true(exclusive) && number == bound) {
                let or_equal = if schema.is_true(exclusive) { "" } else { " or equal to" };
                self.invalid(
                    site,
                    site.value,
                    &format!("should be {relation} than{or_equal} {bound}"),
                );
            }
        }
        if let Some(factor) = schema["multipleOf"].as_f64()
            && (factor <= 0.0 || (number / factor - (number / factor).round()).abs() > 1e-9)
        {
            self.invalid(site, site.value, &format!("should be a multiple of {factor}"));
        }
        let fits = match (schema.text("type"), schema.text("format")) {
            ("integer", "int32") => (f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&number),
            ("integer", _) => site.value.is_i64() || number.abs() < 2_f64.powi(53),
            _ => true,
        };
        if !fits {
            self.invalid(site, site.value, "is out of range for its integer format");
        }
    }

    /// Checks `minItems` and `maxItems`, or `minProperties` and `maxProperties`.
    fn count(&mut self, site: &Site<'a>, noun: &str, count: usize) {
        let bound = |prefix: &str| site.schema[format!("{prefix}{noun}")].as_u64();
        if let Some(max) = bound("max").filter(|max| count as u64 > *max) {
            let detail = format!(
                "{count}: must have at most {max} {}",
                if max == 1 { "item" } else { "items" }
            );
            self.errors
                .push(FieldError::new(site.field(), "FieldValueTooMany", "Too many", detail));
        }
        if let Some(min) = bound("min").filter(|min| (count as u64) < *min) {
            self.invalid(
                site,
                &count.into(),
                &format!("should have at least {min} {}", noun.to_lowercase()),
            );
        }
    }

    fn alternatives(&mut self, site: &Site<'a>) {
        for schema in site.schema.items("allOf") {
            self.visit(site.child(schema, site.path.clone(), None, site.value));
        }
        let mut valid = |schemas: &'a [Value]| schemas.iter().filter(|schema| self.accepts(schema, site.value)).count();
        let any = site.schema.items("anyOf");
        let one_of = site.schema.items("oneOf");
        let not = site.schema.get("not").map_or(&[][..], std::slice::from_ref);
        let failures = [
            (
                !any.is_empty() && valid(any) == 0,
                "must validate at least one schema (anyOf)",
            ),
            (
                !one_of.is_empty() && valid(one_of) != 1,
                "must validate one and only one schema (oneOf)",
            ),
            (valid(not) == 1, "must not validate the schema (not)"),
        ];
        for (_, text) in failures.iter().filter(|(has_failed, _)| *has_failed) {
            self.errors.push(FieldError::invalid(
                site.field(),
                &"".into(),
                format!("{:?} {text}", site.path),
            ));
        }
    }

    fn accepts(&mut self, schema: &'a Value, value: &'a Value) -> bool {
        let outer = std::mem::take(&mut self.errors);
        self.visit(Site {
            schema,
            path: String::new(),
            old: None,
            value,
            is_unchanged: false,
        });
        let inner = std::mem::replace(&mut self.errors, outer);
        self.budget.charge(inner.len() * VISIT_COST).is_ok() && inner.is_empty()
    }

    fn wrong_type(&mut self, site: &Site<'a>, expected: &str, actual: &str) {
        let detail = format!("{} in body must be of type {expected}: \"{actual:.256}\"", site.path);
        let error = FieldError::invalid(site.field(), &actual.into(), detail);
        self.errors.push(FieldError {
            reason: "FieldValueTypeInvalid",
            ..error
        });
    }

    fn invalid(&mut self, site: &Site<'a>, value: &Value, text: &str) {
        self.errors.push(FieldError::invalid(
            site.field(),
            value,
            format!("{} in body {text}", site.path),
        ));
    }
}
