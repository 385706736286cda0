//! The rules of `x-kubernetes-validations`. A rule that cannot be evaluated makes the object invalid.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::Value;

use super::budget::Budget;
use super::cel::{self, CelError, Program};
use super::{join, property};
use crate::{FieldError, Json};

/// Longest result of a `messageExpression` in bytes, as in kube-apiserver.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;
/// Maximum estimated cost of an expression, and of all those of a schema, as in kube-apiserver.
const EXPRESSION_COST_MAX: u64 = 10_000_000;
const SCHEMA_COST_MAX: u64 = 100_000_000;
/// The values of `reason`.
const REASONS: [&str; 4] = [
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// A value with its schema and its place in the object.
#[derive(Clone)]
pub(super) struct Site<'a> {
    pub(super) schema: &'a Value,
    pub(super) path: String,
    pub(super) old: Option<&'a Value>,
    pub(super) value: &'a Value,
    /// Whether it or one of its parents equals its old value.
    pub(super) is_unchanged: bool,
}

impl<'a> Site<'a> {
    pub(super) fn child(&self, schema: &'a Value, path: String, old: Option<&'a Value>, value: &'a Value) -> Self {
        Self {
            schema,
            path,
            old,
            value,
            is_unchanged: self.is_unchanged,
        }
    }

    /// Returns the path as errors have it.
    pub(super) fn field(&self) -> &str {
        if self.path.is_empty() { "<nil>" } else { &self.path }
    }
}

/// Evaluates the rules of all sites, until the budget is exhausted.
pub(super) fn evaluate<'a>(sites: &'a [Site<'a>], budget: &'a mut Budget) -> impl Iterator<Item = FieldError> {
    let mut rules = Rules {
        budget,
        programs: BTreeMap::new(),
    };
    sites
        .iter()
        .map_while(move |site| (!rules.budget.is_exhausted()).then(|| rules.site(site)))
        .flatten()
}

struct Rules<'a> {
    budget: &'a mut Budget,
    programs: BTreeMap<&'a str, Rc<Program>>,
}

impl<'a> Rules<'a> {
    fn site(&mut self, site: &Site<'a>) -> Vec<FieldError> {
        let mut inputs = None;
        let failed = |rule: &'a Value| {
            self.rule(site, rule, &mut inputs).unwrap_or_else(|error| {
                let cause = error.to_string();
                let detail = format!("{cause:.1024} evaluating rule: {:.1024}", rule.text("rule").trim());
                Some(FieldError::invalid(site.field(), site.schema.at("type"), detail))
            })
        };
        site.schema
            .items("x-kubernetes-validations")
            .iter()
            .filter_map(failed)
            .take(100)
            .collect()
    }

    /// `inputs` keeps the converted values for the site's other rules.
    fn rule(
        &mut self,
        site: &Site<'a>,
        rule: &'a Value,
        inputs: &mut Option<cel::Inputs>,
    ) -> Result<Option<FieldError>, CelError> {
        let program = self.program(rule.text("rule"))?;
        let old = site.old.filter(|old| !old.is_null());
        let is_optional = rule.is_true("optionalOldSelf");
        let applies = if program.uses_old_self {
            old.is_some() || is_optional
        } else {
            !site.is_unchanged
        };
        if !applies {
            return Ok(None);
        }
        let inputs = match inputs {
            Some(inputs) => inputs,
            None => inputs.insert(cel::Inputs::new(site.schema, site.value, old, self.budget)?),
        };
        inputs.is_old_optional = is_optional;
        if program.test(inputs, self.budget)? {
            return Ok(None);
        }
        let source = rule["messageExpression"].as_str();
        let computed = source.and_then(|source| self.program(source).ok()?.text(inputs, self.budget));
        let computed =
            computed.filter(|text| !text.trim().is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n'));
        let message = computed.or_else(|| rule["message"].as_str().map(String::from));
        let message = message.unwrap_or_else(|| format!("failed rule: {}", rule.text("rule").trim()));
        Ok(Some(failure(
            site,
            rule,
            &format!("{:.MESSAGE_BYTES_MAX$}", message.trim()),
        )))
    }

    fn program(&mut self, source: &'a str) -> Result<Rc<Program>, CelError> {
        self.budget.charge(1 + source.len() / 64)?;
        if let Some(program) = self.programs.get(source) {
            return Ok(Rc::clone(program));
        }
        let program = Rc::new(Program::compile(source, self.budget)?);
        Ok(Rc::clone(self.programs.entry(source).or_insert(program)))
    }
}

fn failure(site: &Site<'_>, rule: &Value, message: &str) -> FieldError {
    let path = follow(site.schema, &site.path, rule.text("fieldPath")).filter(|path| !path.is_empty());
    let field = path.as_deref().unwrap_or(site.field());
    match rule.text("reason") {
        "FieldValueForbidden" => FieldError::forbidden(field, message),
        "FieldValueRequired" => FieldError::required(field, message),
        "FieldValueDuplicate" => FieldError::duplicate(field, site.schema.at("type")),
        _ if site.value.is_object() || site.value.is_array() => {
            FieldError::new(field, "FieldValueInvalid", "Invalid value", message)
        }
        _ => FieldError::invalid(field, site.value, message),
    }
}

/// Appends a `fieldPath` such as `.a['b.c']` to `path`; `None` if the schema has no such field.
fn follow(mut schema: &Value, path: &str, mut rest: &str) -> Option<String> {
    let mut path = path.to_string();
    while !rest.is_empty() {
        let name;
        (name, rest) = match rest.strip_prefix('.') {
            Some(after) => after.split_at(after.find(['.', '[']).unwrap_or(after.len())),
            None => rest.strip_prefix("['")?.split_once("']")?,
        };
        path = if schema.has("properties") {
            join(&path, name)
        } else {
            format!("{path}[{name}]")
        };
        schema = Some(property(schema, name)).filter(|found| !found.is_null())?;
    }
    Some(path)
}

/// The place of a schema in that of a definition.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    /// The schema of the whole object.
    pub(super) resource: &'a Value,
    /// False inside a list whose items have no keys.
    pub(super) has_old_value: bool,
    /// How many values it can have in one object; `None` inside a list or map without a limit.
    pub(super) occurrences: Option<u64>,
}

/// Checks the estimated cost of all rules of a schema.
pub(super) fn check_total(path: &str, cost: u64) -> Option<FieldError> {
    check_cost(path, "total cost of the rules", cost, SCHEMA_COST_MAX)
}

fn check_cost(path: &str, subject: &str, cost: u64, limit: u64) -> Option<FieldError> {
    let factor = match cost.div_ceil(limit / 10) {
        ..=10 => return None,
        tenths @ 11..=1000 => format!("{}.{}", tenths / 10, tenths % 10),
        _ => "more than 100".to_string(),
    };
    let advice = "limit the lists, maps and strings that it reads with maxItems, maxProperties and maxLength";
    Some(FieldError::forbidden(
        path,
        format!("estimated {subject} exceeds budget by factor of {factor}x: {advice}"),
    ))
}

/// Checks a rule of a definition, and returns its estimated cost too.
pub(super) fn check(
    rule: &Value,
    schema: &Value,
    path: &str,
    place: Place<'_>,
    budget: &mut Budget,
) -> (Vec<FieldError>, u64) {
    let invalid = |key: &str, detail: &str| FieldError::invalid(join(path, key), &rule[key], detail);
    let occurrences = place
        .occurrences
        .or_else(|| cel::occurrences_max(schema, budget).ok())
        .unwrap_or(1);
    let mut compile = |source: &str, result: &str| -> Result<(bool, u64), CelError> {
        let program = Program::compile(source, budget)?;
        let cost = program.estimate(
            (schema, place.resource),
            rule.is_true("optionalOldSelf"),
            result,
            budget,
        )?;
        Ok((program.uses_old_self, cost))
    };
    let mut errors = Vec::new();
    let mut total = 0;
    match compile(rule.text("rule"), "bool") {
        _ if rule.text("rule").trim().is_empty() => {
            errors.push(FieldError::required(join(path, "rule"), "rule is not specified"))
        }
        Err(error) => errors.push(invalid("rule", &format!("compilation failed: {error}"))),
        Ok((true, _)) if !place.has_old_value => {
            errors.push(invalid(
                "rule",
                "oldSelf cannot be used on the uncorrelatable portion of the schema",
            ));
        }
        Ok((false, _)) if rule.has("optionalOldSelf") => {
            errors.push(invalid(
                "optionalOldSelf",
                "may not be set if oldSelf is not used in rule",
            ));
        }
        Ok((_, cost)) => {
            total = cost.saturating_mul(occurrences);
            errors.extend(check_cost(&join(path, "rule"), "rule cost", total, EXPRESSION_COST_MAX));
        }
    }
    let key = "messageExpression";
    match rule[key].as_str().map(|source| compile(source, "string")) {
        Some(Err(error)) => errors.push(invalid(key, &format!("{key} compilation failed: {error}"))),
        Some(Ok((_, cost))) => {
            total = total.saturating_add(cost);
            errors.extend(check_cost(
                &join(path, key),
                "messageExpression cost",
                cost,
                EXPRESSION_COST_MAX,
            ));
        }
        None => {}
    }
    if rule.text("message").trim().contains(['\r', '\n']) {
        errors.push(invalid("message", "must not contain line breaks"));
    }
    if rule.has("reason") && !REASONS.contains(&rule.text("reason")) {
        errors.push(FieldError::unsupported(join(path, "reason"), &rule["reason"], &REASONS));
    }
    if follow(schema, "", rule.text("fieldPath")).is_none() {
        errors.push(invalid("fieldPath", "must be a valid path"));
    }
    (errors, total)
}
