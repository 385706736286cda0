//! The lists of `Cluster` that are computed from several tables.

use std::collections::{BTreeMap, BTreeSet};

use gantry_leader::catalog;
use gantry_model::Name;
use gantry_model::object::ImageRecord;
use gantry_model::resource::Kind;
use gantry_proto::Convert;
use gantry_proto::api::{
    ImageCatalog, ListNamespacesReply, ListProjectDirectoriesReply, NamespaceSummary, ProjectDirectory,
};
use gantry_state::State;

use crate::find;

/// Returns the names of the namespaces that have services, settings, roles or bindings. Empty `only` selects all.
pub fn namespace_names<'a>(state: &'a State, only: &str) -> BTreeSet<&'a Name> {
    let configured = state.resources(Kind::Namespace).map(|resource| &resource.metadata.name);
    let with_rbac = state.rbac().filter_map(|resource| resource.metadata.namespace.as_ref());
    let with_services = find::services_within(state, only).into_iter().map(|one| &one.namespace);
    let all = configured.chain(with_rbac).chain(with_services);
    all.filter(|name| find::is_within(name, only)).collect()
}

/// Returns a summary of each of [`namespace_names`].
pub fn namespaces(state: &State, only: &str) -> ListNamespacesReply {
    let mut summaries: BTreeMap<&Name, NamespaceSummary> = BTreeMap::new();
    for name in namespace_names(state, only) {
        summaries.entry(name).or_default();
    }
    for service in find::services_within(state, only) {
        let summary = summaries.entry(&service.namespace).or_default();
        summary.services += 1;
        for replica in state.replicas_of(service.id) {
            summary.replicas += u64::from(replica.is_active());
            summary.ready += u64::from(replica.is_endpoint() && replica.node.is_some_and(|node| state.is_ready(node)));
        }
    }
    let named = summaries.into_iter().map(|(name, summary)| NamespaceSummary {
        name: name.to_string(),
        ..summary
    });
    ListNamespacesReply {
        namespaces: named.collect(),
    }
}

/// Returns where the writable project directories of a namespace are stored.
pub fn project_directories(state: &State, namespace: &Name) -> ListProjectDirectoriesReply {
    let directories = state.project_directories(namespace).map(|record| ProjectDirectory {
        node: record.node.to_string(),
        path: record.name.clone(),
        mount: record.directory.to_proto(),
    });
    ListProjectDirectoriesReply {
        directories: directories.collect(),
    }
}

/// Returns the images and tags. An image without a tag may hold another namespace's project files, which only its digest protects.
pub fn images(state: &State, is_shared_only: bool) -> ImageCatalog {
    let tagged: BTreeSet<&str> = state.tags().map(|tag| tag.digest.as_str()).collect();
    let is_visible = |image: &&ImageRecord| {
        catalog::is_listed(state, image) && (!is_shared_only || tagged.contains(image.digest.as_str()))
    };
    ImageCatalog {
        images: state.images().filter(is_visible).map(Convert::to_proto).collect(),
        tags: state.tags().map(Convert::to_proto).collect(),
    }
}
