//! The matches of HTTPRoutes and GRPCRoutes.

use std::collections::BTreeSet;

use gantry_kube_objects::Json;
use gantry_model::spec::{Conditions, IngressRule, PathPattern, RegexScope, ValueMatch};
use serde_json::Value;

use super::filters::empty_rule;
use super::rule_error::RuleError;
use super::subject::{Type, text_or};

/// Returns a rule without backends for a match; null matches everything. Fails if the ingress cannot evaluate it.
pub(super) fn translate(kind: Type, written: &Value) -> Result<IngressRule, RuleError> {
    let (path, method) = match kind == Type::GrpcRoute {
        true => (grpc_path(written.at("method"))?, None),
        false => (http_path(written.at("path"))?, written.at("method").as_str()),
    };
    let conditions = Conditions {
        method: method.map(str::to_string),
        headers: values(written.items("headers"), str::to_ascii_lowercase)?,
        query: values(written.items("queryParams"), str::to_string)?,
        ..Conditions::default()
    };
    let rule = IngressRule {
        path,
        conditions: conditions.into(),
        ..empty_rule(kind)
    };
    rule.matcher()?;
    Ok(rule)
}

fn http_path(path: &Value) -> Result<PathPattern, RuleError> {
    let value = text_or(path, "value", "/");
    match text_or(path, "type", "PathPrefix") {
        "RegularExpression" => Ok(PathPattern::Regex(value.to_string(), RegexScope::Whole)),
        "PathPrefix" => literal("", value),
        "Exact" => literal("=", value),
        other => Err(RuleError::MatchType(other.to_string())),
    }
}

/// A call's path is `/SERVICE/METHOD`.
fn grpc_path(method: &Value) -> Result<PathPattern, RuleError> {
    let service = method.text("service");
    let name = method.text("method");
    let regex = |service: &str| {
        let [service, name] = [service, name].map(|part| match part.trim_start_matches('^').trim_end_matches('$') {
            "" => "[^/]+".to_string(),
            expression => format!("(?:{expression})"),
        });
        PathPattern::Regex(format!("/{service}/{name}"), RegexScope::Whole)
    };
    match (text_or(method, "type", "Exact"), service.trim_start_matches('.')) {
        ("RegularExpression", _) => Ok(regex(service)),
        ("Exact", service) if name.is_empty() => literal("", &format!("/{service}")),
        // The API allows only letters, digits and underscores in the name.
        ("Exact", "") => Ok(regex("")),
        ("Exact", service) => literal("=", &format!("/{service}/{name}")),
        (other, _) => Err(RuleError::MatchType(other.to_string())),
    }
}

fn literal(mark: &str, path: &str) -> Result<PathPattern, RuleError> {
    let parsed = format!("{mark}{path}").parse::<PathPattern>().ok();
    let valid = parsed.filter(|_| path.starts_with('/'));
    valid.ok_or_else(|| RuleError::Path(path.to_string()))
}

/// Of entries with equivalent names, the first counts.
fn values(written: &[Value], normalize: fn(&str) -> String) -> Result<Vec<ValueMatch>, RuleError> {
    let mut names = BTreeSet::new();
    let mut matches = Vec::new();
    for entry in written {
        let name = normalize(entry.text("name"));
        let is_regex = match text_or(entry, "type", "Exact") {
            "Exact" => false,
            "RegularExpression" => true,
            other => return Err(RuleError::MatchType(other.to_string())),
        };
        if names.insert(name.clone()) {
            let value = entry.text("value").to_string();
            matches.push(ValueMatch { name, value, is_regex });
        }
    }
    matches.sort();
    Ok(matches)
}
