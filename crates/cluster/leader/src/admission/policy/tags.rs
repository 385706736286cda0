//! The tags that only a caller with host access may change, because a service with host access uses them.

use std::collections::BTreeMap;

use gantry_model::object::Service;
use gantry_model::{ApiError, ImageReference};
use gantry_state::{Key, Object, Op, State, Transaction};

use super::has_host_access;
use crate::image_access::own_names;

/// Returns the tags that services with host access refer to, each with one such service. They need not exist.
#[must_use]
pub fn privileged_tags(state: &State) -> BTreeMap<String, &Service> {
    let mut tags = BTreeMap::new();
    for service in state.services().filter(|service| has_host_access(state, service)) {
        let references = service
            .spec
            .images()
            .filter_map(|(image, _)| image.parse::<ImageReference>().ok());
        for reference in references.filter(|reference| reference.digest().is_none()) {
            let names = own_names(&service.namespace, &reference).chain([reference.to_string()]);
            tags.extend(names.map(|tag| (tag, service)));
        }
    }
    tags
}

/// Checks that a transaction sets and deletes none of the [`privileged_tags`].
///
/// # Errors
/// `ErrorCode::Denied` if it does.
pub fn check_tag_changes(state: &State, transaction: &Transaction) -> Result<(), ApiError> {
    let mut privileged = None;
    for op in &transaction.ops {
        let reference = if let Op::Delete(Key::Tag(reference)) = op {
            reference
        } else if let Some(Object::Tag(tag)) = op.object() {
            &tag.reference
        } else {
            continue;
        };
        if let Some(service) = privileged.get_or_insert_with(|| privileged_tags(state)).get(reference) {
            let reason = format!("is used by {}, which has access to its nodes", service.object());
            return Err(
                ApiError::denied(format!("image {reference}"), reason).hint("use another tag, or ask an administrator")
            );
        }
    }
    Ok(())
}
