//! Evaluates the expressions of admission: match conditions, and the variables, validations and messages of a policy.

use std::collections::HashMap;

use cel::Value;
use serde_json::Value as JsonValue;

use super::authorizer::{self, AccessCheck};
use super::error::CelError;
use super::evaluate::{Evaluator, decide};
use super::objects::Object;
use super::{Outcome, Program, convert};
use crate::Json;
use crate::custom::budget::Budget;

/// The error for an expression of a webhook or policy that cannot be evaluated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expression '{expression}' resulted in error: {cause}")]
pub struct ExpressionError {
    expression: String,
    cause: CelError,
}

/// Named values, and the budget that all expressions on them share.
#[derive(Default)]
pub(crate) struct Scope {
    budget: Budget,
    values: Vec<(&'static str, Value)>,
}

impl Scope {
    /// Returns a scope with `request`, `object`, `oldObject` and `authorizer`.
    pub(crate) fn of_request(request: &JsonValue, check: &AccessCheck) -> Self {
        let mut scope = Self::default();
        scope.bind("request", request);
        scope.bind("object", request.at("object"));
        scope.bind("oldObject", request.at("oldObject"));
        scope
            .values
            .push(("authorizer", authorizer::of_request(check, request)));
        scope
    }

    /// Adds a value. If that exhausts the budget, every expression fails.
    pub(crate) fn bind(&mut self, name: &'static str, value: &JsonValue) {
        let converted = convert(&JsonValue::Null, value, &mut self.budget);
        self.values.push((name, converted.unwrap_or(Value::Null)));
    }

    /// Adds `variables`. Each can use the earlier ones, and its error matters only to the expressions that use it.
    pub(crate) fn bind_variables(&mut self, definitions: &[JsonValue]) {
        let mut defined: HashMap<String, Value> = HashMap::new();
        for definition in definitions {
            if self.budget.charge(defined.len()).is_err() {
                break;
            }
            let name = definition.text("name");
            self.values.push(("variables", defined.clone().into()));
            let value = self.evaluate(definition.text("expression")).unwrap_or_else(|error| {
                let failure = CelError::Variable {
                    name: name.into(),
                    cause: format!("{:.1024}", error.to_string()).into(),
                };
                Object::Failure(failure).into()
            });
            self.values.pop();
            defined.insert(name.to_string(), value);
        }
        self.values.push(("variables", defined.into()));
    }

    /// Evaluates a condition.
    pub(crate) fn test(&mut self, source: &str) -> Result<bool, ExpressionError> {
        match self.evaluate(source) {
            Ok(Value::Bool(holds)) => Ok(holds),
            Ok(_) => Err(failure(source, CelError::ConditionNotBool)),
            Err(error) => Err(failure(source, error)),
        }
    }

    /// Evaluates an expression whose value is a string. Null is the empty string.
    pub(crate) fn text(&mut self, source: &str) -> Result<String, ExpressionError> {
        match self.evaluate(source) {
            Ok(Value::String(text)) => Ok(text.trim().to_string()),
            Ok(Value::Null) => Ok(String::new()),
            Ok(_) => Err(failure(source, CelError::NotStringOrNull)),
            Err(error) => Err(failure(source, error)),
        }
    }

    /// Returns whether all match conditions are true. One that is false outweighs another that fails.
    pub(crate) fn all_hold(&mut self, conditions: &[JsonValue]) -> Result<bool, ExpressionError> {
        let results = conditions
            .iter()
            .map(|condition| self.test(condition.text("expression")));
        Ok(decide(false, results)? == Value::Bool(true))
    }

    fn evaluate(&mut self, source: &str) -> Outcome {
        let names: Vec<&str> = self.values.iter().map(|(name, _)| *name).collect();
        let program = Program::condition(source, &names, &mut self.budget)?;
        let mut evaluator = Evaluator {
            budget: &mut self.budget,
            variables: self.values.clone(),
        };
        evaluator.evaluate(&program.root)
    }
}

fn failure(source: &str, cause: CelError) -> ExpressionError {
    ExpressionError {
        expression: format!("{source:.256}"),
        cause,
    }
}
