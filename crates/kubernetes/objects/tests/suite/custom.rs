//! Definitions and custom resources. The fixture has the answers of kube-apiserver 1.34.3 for a field `x` with each `schema`.
//! Where both reject a value but list different causes, it only records `rejected`.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{FieldError, Json, ResourceType, custom, strategy};
use serde_json::{Value, json};

fn define(schema: &Value) -> Result<ResourceType, Vec<FieldError>> {
    let root = json!({"openAPIV3Schema": {"type": "object", "properties": {"x": schema}}});
    let mut definition = json!({"metadata": {"name": "things.example.com"}, "spec": {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": root}],
    }});
    let errors = custom::prepare_definition(None, &mut definition, 0);
    if errors.is_empty() {
        Ok(custom::types_of(&Arc::new(definition)).remove(0))
    } else {
        Err(errors)
    }
}

fn submit(resource: &ResourceType, old: Option<&Value>, value: &Value) -> (Value, Vec<FieldError>) {
    let thing = |x: &Value| json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "a"}, "x": x});
    let mut new = thing(value);
    normalize(Schemas::of(resource).root(), &mut new).expect("the metadata is valid");
    (
        new["x"].clone(),
        custom::validate(resource, old.map(thing).as_ref(), &new),
    )
}

fn causes(errors: &[FieldError]) -> BTreeSet<String> {
    let errors = errors
        .iter()
        .filter(|error| !error.message.contains("rules were not checked"));
    errors
        .map(|error| format!("{} {}", error.field, error.reason.trim_start_matches("FieldValue")))
        .collect()
}

fn with_rule(rule: &str) -> Result<ResourceType, Vec<FieldError>> {
    define(&json!({"type": "array", "items": {"type": "integer"}, "x-kubernetes-validations": [{"rule": rule}]}))
}

#[test]
fn schemas_and_rules_accept_what_kubernetes_accepts() {
    let mut differences = Vec::new();
    for line in crate::recorded("custom.jsonl") {
        let defined = define(&line["schema"]);
        if defined.is_ok() != line.items("errors").is_empty() {
            differences.push(format!("{}: {:?}", line["schema"], defined.as_ref().err()));
        }
        let Ok(resource) = defined else { continue };
        for case in line.items("cases") {
            let (stored, errors) = submit(&resource, case.get("old"), &case["value"]);
            let expected = BTreeSet::from_iter(case.strings("errors"));
            let differs = if case.is_true("rejected") {
                errors.is_empty()
            } else {
                causes(&errors) != expected
            };
            if differs || case.get("stored").is_some_and(|expected| *expected != stored) {
                differences.push(format!("{}: {case}: {stored} {errors:?}", line["schema"]));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn a_rule_needs_the_functions_and_the_result_type_of_kubernetes() {
    for (rule, expected) in [
        ("self.sort() == self", "undeclared reference to 'sort'"),
        ("lists.range(2) == self", "undeclared reference to 'lists'"),
        ("dyn(true)", "must evaluate to a bool"),
    ] {
        assert!(with_rule(rule).unwrap_err()[0].message.contains(expected), "{rule}");
    }
    assert!(with_rule("dyn(true) == true").is_ok());
}

#[test]
fn the_cost_of_nested_loops_is_bounded() {
    let rule = "self.all(a, self.all(b, self.all(c, self != [])))";
    assert!(with_rule(rule).unwrap_err()[0].message.contains("exceeds budget"));
    // The limit at run time does not rely on that estimate.
    let mut resource = with_rule("true").unwrap();
    let definition = Arc::make_mut(resource.definition.as_mut().unwrap());
    let schema = definition.items_mut("spec.versions")[0].at_mut("schema.openAPIV3Schema.properties.x");
    schema.set("x-kubernetes-validations", json!([{"rule": rule}]));
    assert_eq!(submit(&resource, None, &json!([1, 2])).1, []);
    let (_, errors) = submit(&resource, None, &(0..2000).collect());
    assert!(errors[0].message.contains("cost budget"), "{errors:?}");
}

/// The fixture has a schema, and after it the rules for it, each with its error or its estimated cost in kube-apiserver.
#[test]
fn rules_have_the_types_and_costs_that_they_have_in_kubernetes() {
    let mut schema = Value::Null;
    let mut differences = Vec::new();
    for line in crate::recorded("rules.jsonl") {
        if line.has("schema") {
            schema = line["schema"].clone();
            continue;
        }
        schema.set("x-kubernetes-validations", json!([{"rule": line["rule"]}]));
        let error = |count: i64| {
            let errors = define(&json!({"type": "array", "maxItems": count, "items": schema})).err();
            errors.map(|errors| errors[0].message.clone())
        };
        let allowed = line.integer("cost").map_or(0, |cost| 10_000_000 / cost);
        let expected = line["error"].as_str().unwrap_or("exceeds budget");
        let first = (allowed > 0).then(|| error(allowed)).flatten();
        let second = error(allowed + 1);
        if first.is_some() || !second.as_ref().is_some_and(|message| message.contains(expected)) {
            differences.push(format!("{line}: {first:?} {second:?}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn the_cost_of_all_rules_and_the_type_of_a_message_are_checked() {
    let text = |rules: Value| define(&json!({"type": "string", "x-kubernetes-validations": rules}));
    let search = json!({"rule": format!("self.matches('{}')", "a".repeat(120))});
    assert!(text(vec![search.clone(); 10].into()).is_ok());
    assert!(
        text(vec![search; 11].into()).unwrap_err()[0]
            .message
            .contains("total cost")
    );
    let counting = text(json!([{"rule": "true", "messageExpression": "size(self)"}]));
    assert!(counting.unwrap_err()[0].message.contains("must evaluate to a string"));
    assert!(text(json!([{"rule": "oldSelf.orValue(self) == self", "optionalOldSelf": true}])).is_ok());
}

#[test]
fn a_deeply_nested_rule_is_rejected() {
    let nested = |depth: usize| format!("{}1{} != []", "[".repeat(depth), "]".repeat(depth));
    assert!(with_rule(&nested(5)).is_ok());
    for rule in [
        nested(500),
        format!("self{} == 1", "[0]".repeat(500)),
        format!("0{} == 1", " + 1".repeat(1900)),
    ] {
        assert!(with_rule(&rule).unwrap_err()[0].message.contains("compilation failed"));
    }
}

#[test]
fn a_new_object_has_the_default_status_instead_of_its_own() {
    let created = |status: Value| {
        let root = json!({"openAPIV3Schema": {"type": "object", "properties": {"status": status}}});
        let definition = json!({"spec": {"group": "example.com", "names": {"kind": "Thing"}, "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": root, "subresources": {"status": {}}},
        ]}});
        let mut new = json!({"metadata": {"name": "a"}, "status": {"phase": "Forged"}});
        strategy::prepare(&custom::types_of(&Arc::new(definition))[0], "", None, &mut new);
        new.get("status").cloned()
    };
    let fields = json!({"phase": {"type": "string"}, "count": {"type": "integer", "default": 0}});
    assert_eq!(created(json!({"type": "object", "properties": fields})), None);
    assert_eq!(
        created(json!({"type": "object", "properties": fields, "default": {"phase": "Pending"}})),
        Some(json!({"phase": "Pending", "count": 0}))
    );
}
