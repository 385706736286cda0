//! The lists of `Cluster` that are computed from several tables.

use std::collections::{BTreeMap, BTreeSet};

use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_leader::catalog;
use gantry_model::Name;
use gantry_model::object::{ImageRecord, TagRecord};
use gantry_model::resource::{Kind, image_namespace};
use gantry_proto::Convert;
use gantry_proto::api::{
    ImageCatalog, ListNamespacesReply, ListProjectDirectoriesReply, NamespaceSummary, ProjectDirectory,
};
use gantry_state::State;

use crate::context::current_call::Call;
use crate::context::lookup;

/// Returns the names of the namespaces that have services, settings, roles or bindings. Empty `only` selects all.
pub fn namespace_names<'a>(state: &'a State, only: &str) -> BTreeSet<&'a Name> {
    let configured = state.resources(Kind::Namespace).map(|resource| &resource.metadata.name);
    let with_rbac = state.rbac().filter_map(|resource| resource.metadata.namespace.as_ref());
    let with_services = lookup::services_within(state, only)
        .into_iter()
        .map(|service| &service.namespace);
    let all = configured.chain(with_rbac).chain(with_services);
    all.filter(|name| lookup::is_within(name, only)).collect()
}

/// Returns a summary of each of [`namespace_names`].
pub fn namespaces(state: &State, only: &str) -> ListNamespacesReply {
    let mut summaries: BTreeMap<&Name, NamespaceSummary> = BTreeMap::new();
    for name in namespace_names(state, only) {
        summaries.entry(name).or_default();
    }
    for service in lookup::services_within(state, only) {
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

/// Returns the images and tags. A caller without cluster-wide access gets the shared tags and those of its namespaces, and their images.
pub fn images(state: &State, call: &Call) -> ImageCatalog {
    let is_shared_only = call.is_shared_only;
    let authorizer = Authorizer::new(state.rbac());
    let may_list = |namespace: &str| {
        authorizer.allows(
            &call.principal,
            &Attributes::new(verb::LIST, resource::IMAGES, Scope::of(namespace)),
        )
    };
    let is_listed = |tag: &&TagRecord| !is_shared_only || image_namespace(&tag.reference).is_none_or(may_list);
    let tags: Vec<&TagRecord> = state.tags().filter(is_listed).collect();
    let tagged: BTreeSet<&str> = tags.iter().map(|tag| tag.digest.as_str()).collect();
    let is_visible = |image: &&ImageRecord| {
        catalog::is_listed(state, image) && (!is_shared_only || tagged.contains(image.digest.as_str()))
    };
    ImageCatalog {
        images: state.images().filter(is_visible).map(Convert::to_proto).collect(),
        tags: tags.into_iter().map(Convert::to_proto).collect(),
    }
}
