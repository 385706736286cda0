//! Records which nodes have an image. An image that no node has is deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_model::event::EventKind;
use gantry_model::object::ImageRecord;
use gantry_model::{NodeId, ObjectRef, Timestamp};

use crate::{Change, Key, NewEvent, Object, State};

impl State {
    pub(crate) fn add_image_location(
        &mut self,
        image: &ImageRecord,
        node: NodeId,
        at: Timestamp,
        changes: &mut Vec<Change>,
    ) {
        if let Err(error) = self.image_quota(node).hold(image) {
            let message = format!("image {} is not recorded: {}", image.digest, error.reason);
            let name = self.node_name(node);
            return self.record(NewEvent::new(ObjectRef::node(name), EventKind::Warning, message), at);
        }
        let known = self.image(&image.digest);
        let mut record = known.cloned().unwrap_or_else(|| ImageRecord {
            nodes: BTreeSet::new(),
            pinned_on: BTreeSet::new(),
            ..image.clone()
        });
        // A report may lack the manifest's contents; those that are already known are kept.
        if record.manifest.media_type.is_empty() {
            record.manifest.clone_from(&image.manifest);
        }
        record.nodes.insert(node);
        // A report that includes the manifest's contents is also authoritative on whether the node pins the image.
        if image.pinned_on.contains(&node) {
            record.pinned_on.insert(node);
        } else if !image.manifest.media_type.is_empty() {
            record.pinned_on.remove(&node);
        }
        if known == Some(&record) {
            return;
        }
        self.store(
            Key::Image(record.digest.clone()),
            Arc::new(Object::from(record)),
            changes,
        );
    }

    pub(crate) fn remove_image_location(&mut self, digest: &str, node: NodeId, changes: &mut Vec<Change>) {
        let Some(known) = self.image(digest).filter(|known| known.nodes.contains(&node)) else {
            return;
        };
        let mut record = known.clone();
        record.nodes.remove(&node);
        record.pinned_on.remove(&node);
        let key = Key::Image(record.digest.clone());
        if record.nodes.is_empty() {
            self.delete(&key, changes);
        } else {
            self.store(key, Arc::new(Object::from(record)), changes);
        }
    }
}
