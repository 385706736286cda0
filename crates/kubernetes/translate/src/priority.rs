//! PriorityClasses, and the native priority that their values stand for.

use gantry_kube_objects::{Json, ResourceType};
use gantry_model::spec::PRIORITY_MAX;
use gantry_state::State;
use serde_json::{Value, json};

use crate::built_in::WithBuiltIns;
use crate::{Handler, Object, ObjectKey, document, uid};

/// The classes that every Kubernetes cluster has.
const BUILT_IN: [(&str, i64); 2] = [
    ("system-cluster-critical", 2_000_000_000),
    ("system-node-critical", 2_000_001_000),
];

/// The handler of PriorityClasses.
pub(crate) static CLASSES: WithBuiltIns = WithBuiltIns {
    names: &[BUILT_IN[0].0, BUILT_IN[1].0],
    constant: system_class,
    refusal: "a system priority class cannot be changed",
    check: |write, _, old, new| {
        if old.is_none()
            && let Some(warning) = collision(write.state(), new)
        {
            write.warn(warning);
        }
        Ok(())
    },
};

/// Returns the class of this name, or for an empty name the default class, if it exists.
pub(crate) fn class(state: &State, name: &str) -> Option<Value> {
    if name.is_empty() {
        let all = document::read_all(state, "PriorityClass", None).into_iter();
        return all
            .filter(|class| class.is_true("globalDefault"))
            .min_by_key(|class| class.integer("value"));
    }
    let resource = ResourceType::named("PriorityClass");
    let entry = CLASSES.find(state, resource, &ObjectKey::new("", name))?;
    Some(CLASSES.render(state, resource, &entry)?.value)
}

/// Maps a value to the smaller native range without reversing any order. Values up to 100 are kept, and larger ones keep their
/// first two digits.
pub(crate) fn native(value: i64) -> i32 {
    let mut digits = value.unsigned_abs();
    let mut decades = 0;
    while digits >= 100 {
        digits /= 10;
        decades += 1;
    }
    let is_node_critical = value >= BUILT_IN[1].1;
    let magnitude = i32::try_from(digits + 90 * decades + u64::from(is_node_critical)).unwrap_or(PRIORITY_MAX);
    magnitude.min(PRIORITY_MAX) * if value < 0 { -1 } else { 1 }
}

/// Returns a warning if another class has a different value, but the same native priority.
fn collision(state: &State, new: &Value) -> Option<String> {
    let value = new.integer("value")?;
    let classes = document::read_all(state, "PriorityClass", None);
    let mut values = classes
        .iter()
        .filter_map(|class| Some((class.text("metadata.name"), class.integer("value")?)));
    let (name, other) = values.find(|(_, other)| *other != value && native(*other) == native(value))?;
    Some(format!(
        "value: Gantry keeps only the first two digits, so this class has the same priority as {name} ({other}), and their pods do not \
         preempt each other"
    ))
}

fn system_class(state: &State, resource: &ResourceType, name: &str) -> Object {
    let mut object = Object::constant(state, resource, json!({"name": name, "uid": uid::of_view(0, name)}));
    let value = BUILT_IN.iter().find(|(own, _)| *own == name).map(|(_, value)| *value);
    object.value.set("value", value);
    object.value.set("preemptionPolicy", "PreemptLowerPriority");
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_values_keep_their_order() {
        let values = [
            -2_147_483_648,
            -1000,
            -10,
            0,
            1,
            99,
            100,
            1000,
            1100,
            1_000_000,
            1_000_000_000,
            BUILT_IN[0].1,
            BUILT_IN[1].1,
        ];
        let mapped = values.map(native);
        assert!(mapped.is_sorted_by(|lower, higher| lower < higher), "{mapped:?}");
        assert_eq!(mapped[2..7], [-10, 0, 1, 99, 100]);
    }
}
