//! Changes single keys of a config or secret.

use std::sync::Arc;

use gantry_apply::shared_data::LABEL_COPIED;
use gantry_model::resource::{DataObject, Resource, Spec};
use gantry_model::{ApiError, Bytes64};
use gantry_proto::api::UpdateDataRequest;

/// Returns a stored config or secret with the changes of a request.
///
/// # Errors
/// Fails if the resource is of another kind, or lacks a key that the request refers to.
pub fn edit(stored: &Resource, request: &UpdateDataRequest) -> Result<Resource, ApiError> {
    let invalid = |reason: &str| ApiError::invalid(stored.key().to_string(), reason);
    let (kind, object) = stored
        .data()
        .ok_or_else(|| invalid("is neither a config nor a secret"))?;
    let mut data = object.data.as_ref().clone();
    if let Some(content) = &request.content {
        let count = data.len();
        let Some(value) = data.values_mut().next().filter(|_| count == 1) else {
            return Err(invalid("does not have exactly one key").hint("use --from-file KEY=FILE"));
        };
        *value = Bytes64(content.to_vec());
    }
    for key in &request.remove_keys {
        if data.remove(key).is_none() {
            return Err(invalid(&format!("has no key '{key}'")));
        }
    }
    for (key, value) in &request.data {
        data.insert(key.clone(), Bytes64(value.to_vec()));
    }
    let mut resource = stored.clone();
    // A changed copy of a shared object is the project's own, which the next apply must not overwrite.
    if data != *object.data {
        resource.metadata.labels.remove(LABEL_COPIED);
    }
    resource.metadata.labels.extend(request.labels.clone());
    let mut binary_keys = object.binary_keys.clone();
    binary_keys.retain(|key| data.contains_key(key));
    let changed = DataObject {
        data_type: object.data_type.clone(),
        data: Arc::new(data),
        binary_keys,
        version: None,
    };
    resource.spec = Spec::of_data(kind, changed);
    Ok(resource)
}

#[cfg(test)]
mod tests {
    use gantry_model::Name;
    use gantry_model::spec::DataKind;

    use super::*;

    #[test]
    fn an_edit_keeps_the_other_keys_and_makes_a_copy_the_projects_own() {
        let object = DataObject {
            data: Arc::new(["a", "b"].map(|key| (key.to_string(), Bytes64(vec![1]))).into()),
            ..DataObject::default()
        };
        let name = Name::new("shop").expect("valid name");
        let mut stored = Resource::new(Some(name.clone()), name, Spec::of_data(DataKind::Secret, object));
        let labels = &mut stored.metadata.labels;
        labels.insert(LABEL_COPIED.to_string(), "default".to_string());
        let request = UpdateDataRequest {
            remove_keys: vec!["a".to_string()],
            data: [("c".to_string(), vec![2_u8].into())].into(),
            ..UpdateDataRequest::default()
        };
        let edited = edit(&stored, &request).expect("valid");
        let (_, object) = edited.data().expect("a secret");
        let values: Vec<_> = object
            .data
            .iter()
            .map(|(key, value)| (key.as_str(), value.0[0]))
            .collect();
        assert_eq!(values, [("b", 1), ("c", 2)]);
        assert!(edited.metadata.labels.is_empty());
        assert!(edit(&edited, &request).is_err(), "the key is already removed");

        let whole = UpdateDataRequest {
            content: Some(vec![3_u8].into()),
            ..UpdateDataRequest::default()
        };
        assert!(edit(&stored, &whole).is_err(), "there are two keys");
    }
}
