//! Checks that the schema of a definition is structural: it has a type for every field, outside of `allOf`, `anyOf`, `oneOf` and
//! `not`. Pruning, defaults and server-side apply depend on that.

use std::collections::BTreeSet;

use serde_json::Value;

use super::budget::Budget;
use super::rules::Place;
use super::{entries, join, rules, values};
use crate::normalize::{normalize, size};
use crate::schema::{Schema, compile};
use crate::{FieldError, Json};

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// Keywords of JSON Schema that definitions cannot use.
const UNSUPPORTED: [&str; 7] = [
    "$ref",
    "$schema",
    "additionalItems",
    "definitions",
    "dependencies",
    "id",
    "patternProperties",
];
/// Keywords that `allOf`, `anyOf`, `oneOf` and `not` cannot contain, in addition to the extensions.
const STRUCTURE_ONLY: [&str; 6] = [
    "additionalProperties",
    "default",
    "description",
    "nullable",
    "title",
    "type",
];
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const KEYS: &str = "x-kubernetes-list-map-keys";

/// Checks the root of a schema at `path`.
pub(super) fn check(schema: &Value, path: &str, budget: &mut Budget) -> Vec<FieldError> {
    let mut check = Check {
        budget,
        errors: Vec::new(),
        rule_errors: Vec::new(),
        cost: 0,
    };
    if !matches!(schema.text("type"), "" | "object") {
        check.invalid(schema, path, "type", "must be object at the root");
    }
    check.forbid(
        schema.has("additionalProperties"),
        path,
        "additionalProperties",
        "must not be used at the root",
    );
    check.forbid(
        schema.is_true("nullable"),
        path,
        "nullable",
        "nullable cannot be true at the root",
    );
    let restricts =
        entries(schema.at("properties.metadata.properties")).any(|(name, _)| name != "name" && name != "generateName");
    let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
    check.forbid(restricts, path, "properties[metadata]", detail);
    let place = Place {
        resource: schema,
        has_old_value: true,
        occurrences: Some(1),
    };
    check.node(schema, path, place);
    check.rule_errors.extend(rules::check_total(path, check.cost));
    if check.errors.is_empty() {
        check.rule_errors
    } else {
        check.errors
    }
}

struct Check<'a> {
    budget: &'a mut Budget,
    errors: Vec<FieldError>,
    /// They count only in a valid schema, which the types of the rules come from.
    rule_errors: Vec<FieldError>,
    /// The estimated cost of the rules so far.
    cost: u64,
}

impl Check<'_> {
    fn node(&mut self, schema: &Value, path: &str, place: Place<'_>) {
        if self.errors.len() >= 100 {
            return;
        }
        self.keywords(schema, path);
        self.types(schema, path);
        self.topology(schema, path);
        self.alternatives(schema, path, schema.is_true(INT_OR_STRING));
        self.default(schema, path);
        for (index, rule) in schema.items("x-kubernetes-validations").iter().enumerate() {
            let path = format!("{path}.x-kubernetes-validations[{index}]");
            let (errors, cost) = rules::check(rule, schema, &path, place, self.budget);
            self.cost = self.cost.saturating_add(cost);
            let room = 100_usize.saturating_sub(self.rule_errors.len());
            self.rule_errors.extend(errors.into_iter().take(room));
        }
        for (name, property) in entries(&schema["properties"]) {
            self.node(property, &join(path, &format!("properties[{name}]")), place);
        }
        for (key, limit) in [("additionalProperties", "maxProperties"), ("items", "maxItems")] {
            if schema[key].is_object() {
                let counts = place.occurrences.zip(schema[limit].as_u64());
                let inner = Place {
                    has_old_value: place.has_old_value && (key != "items" || schema[LIST_TYPE] == "map"),
                    occurrences: counts.map(|(outer, own)| outer.saturating_mul(own)),
                    ..place
                };
                self.node(&schema[key], &join(path, key), inner);
            }
        }
    }

    /// Checks what applies both inside and outside of alternatives.
    fn keywords(&mut self, schema: &Value, path: &str) {
        for key in UNSUPPORTED.into_iter().filter(|key| schema.get(key).is_some()) {
            self.forbid(true, path, key, &format!("{key} is not supported"));
        }
        let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        self.forbid(schema.is_true("uniqueItems"), path, "uniqueItems", detail);
        self.forbid(
            schema.has("items") && !schema["items"].is_object(),
            path,
            "items",
            "items must be a schema object and not an array",
        );
        if let Some(Err(error)) = schema["pattern"]
            .as_str()
            .map(|pattern| self.budget.pattern(pattern, ""))
        {
            self.invalid(
                schema,
                path,
                "pattern",
                &format!("must be a valid regular expression, but isn't: {error}"),
            );
        }
    }

    fn types(&mut self, schema: &Value, path: &str) {
        match schema.text("type") {
            kind if schema.is_true(EMBEDDED) && kind != "object" => {
                self.invalid(
                    schema,
                    path,
                    "type",
                    "must be object if x-kubernetes-embedded-resource is true",
                );
            }
            "" if schema.is_true(INT_OR_STRING) || schema.is_true(PRESERVE) => {}
            "" => self.errors.push(FieldError::required(
                join(path, "type"),
                "must not be empty for specified fields and items",
            )),
            "array" if !schema.has("items") => self
                .errors
                .push(FieldError::required(join(path, "items"), "must be specified")),
            _ => self.one_of(schema, path, "type", &TYPES),
        }
        if schema[PRESERVE] == false {
            self.invalid(schema, path, PRESERVE, "must be true or undefined");
        }
        let has_both =
            schema.has("properties") && schema.get("additionalProperties").is_some_and(|values| *values != true);
        self.forbid(
            has_both,
            path,
            "additionalProperties",
            "additionalProperties and properties are mutual exclusive",
        );
    }

    fn topology(&mut self, schema: &Value, path: &str) {
        self.one_of(schema, path, LIST_TYPE, &["atomic", "set", "map"]);
        self.one_of(schema, path, "x-kubernetes-map-type", &["atomic", "granular"]);
        for (key, kind) in [(LIST_TYPE, "array"), ("x-kubernetes-map-type", "object")] {
            if schema.has(key) && schema["type"] != kind {
                self.invalid(schema, path, "type", &format!("must be {kind} if {key} is specified"));
            }
        }
        let items = &schema["items"];
        match (schema.text(LIST_TYPE), schema.items(KEYS)) {
            ("map", []) => self.errors.push(FieldError::required(
                join(path, KEYS),
                "must not be empty if x-kubernetes-list-type is map",
            )),
            ("map", keys) if keys.iter().map(Value::as_str).collect::<BTreeSet<_>>().len() < keys.len() => {
                self.invalid(schema, path, KEYS, "must not contain duplicate entries");
            }
            ("map", _) if !items.is_object() => {}
            ("map", _) if items["type"] != "object" => {
                self.invalid(
                    schema,
                    path,
                    "items.type",
                    "must be object if x-kubernetes-list-type is map",
                );
            }
            ("map", keys) => keys.iter().take(100).for_each(|key| self.list_key(schema, path, key)),
            (_, [_, ..]) => self.invalid(
                schema,
                path,
                LIST_TYPE,
                "must be map if x-kubernetes-list-map-keys is non-empty",
            ),
            ("set", []) if items["type"] == "object" && items["x-kubernetes-map-type"] != "atomic" => {
                self.invalid(
                    schema,
                    path,
                    "items.x-kubernetes-map-type",
                    "must be atomic as item of a list with x-kubernetes-list-type=set",
                );
            }
            _ => {}
        }
    }

    fn list_key(&mut self, schema: &Value, path: &str, key: &Value) {
        let property = &schema["items"]["properties"][key.text("")];
        let field = |name: &str| format!("{path}.items.properties[{:.256}].{name}", key.text(""));
        if property.is_null() {
            self.invalid(schema, path, KEYS, "entries must all be names of item properties");
        } else if matches!(property.text("type"), "array" | "object") {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            self.errors
                .push(FieldError::invalid(field("type"), &property["type"], detail));
        } else if !property.has("default") && !schema.items("items.required").contains(key) {
            let detail =
                "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            self.errors.push(FieldError::required(field("default"), detail));
        }
    }

    /// `may_have_type` is for `anyOf: [{type: integer}, {type: string}]` next to `x-kubernetes-int-or-string`.
    fn alternatives(&mut self, schema: &Value, path: &str, may_have_type: bool) {
        for key in ["allOf", "anyOf", "oneOf"] {
            for (index, alternative) in schema.items(key).iter().enumerate() {
                self.constraint(alternative, &format!("{path}.{key}[{index}]"), may_have_type);
            }
        }
        if let Some(negated) = schema.get("not") {
            self.constraint(negated, &join(path, "not"), false);
        }
    }

    fn constraint(&mut self, schema: &Value, path: &str, may_have_type: bool) {
        if self.errors.len() >= 100 {
            return;
        }
        self.keywords(schema, path);
        for (key, _) in entries(schema).filter(|(key, _)| !(may_have_type && *key == "type")) {
            let is_structure = STRUCTURE_ONLY.contains(&key.as_str()) || key.starts_with("x-kubernetes-");
            self.forbid(is_structure, path, key, "must be empty to be structural");
        }
        for (name, property) in entries(&schema["properties"]) {
            self.constraint(property, &join(path, &format!("properties[{name}]")), false);
        }
        if let Some(items) = schema.get("items") {
            self.constraint(items, &join(path, "items"), false);
        }
        self.alternatives(schema, path, may_have_type);
    }

    fn default(&mut self, schema: &Value, path: &str) {
        let Some(default) = schema
            .get("default")
            .filter(|_| self.budget.charge(size(schema)).is_ok())
        else {
            return;
        };
        let mut value = default.clone();
        let outcome = normalize(Schema(&compile(schema, false)), &mut value);
        match outcome.map(|unknown| (unknown.is_empty(), self.budget.charge(size(&value)))) {
            Ok((true, _)) => self.errors.extend(values::validate(
                schema,
                &join(path, "default"),
                None,
                &value,
                self.budget,
            )),
            Ok((false, _)) => self.invalid(schema, path, "default", "must not have unknown fields"),
            Err(status) => self.invalid(schema, path, "default", &status.message),
        }
    }

    fn one_of(&mut self, schema: &Value, path: &str, key: &str, supported: &[&str]) {
        if schema.has(key) && !supported.contains(&schema.text(key)) {
            self.errors
                .push(FieldError::unsupported(join(path, key), &schema[key], supported));
        }
    }

    fn invalid(&mut self, schema: &Value, path: &str, key: &str, detail: &str) {
        self.errors
            .push(FieldError::invalid(join(path, key), schema.at(key), detail));
    }

    fn forbid(&mut self, is_violated: bool, path: &str, key: &str, detail: &str) {
        self.errors
            .extend(is_violated.then(|| FieldError::forbidden(join(path, key), detail)));
    }
}
