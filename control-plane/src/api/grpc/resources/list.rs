//! `Resources.Get` and `Resources.List`.
//!
//! **Invariant:** all pages of a list show one version. A later page rewinds the state to it, so any server can serve it.

use gantry_leader::admission::resources;
use gantry_leader::dispatch::{EndpointStatus, Overlaps};
use gantry_model::resource::{Kind, ResourceKey};
use gantry_model::{ApiError, Name};
use gantry_proto::api;
use gantry_rpc::status::from_error;
use gantry_state::Claimant;
use prost::Message;
use sha2::{Digest, Sha256};
use tonic::Status;

use super::selection::{PAGE_BYTES, Position, Selection};
use super::views::{Place, View};
use crate::context::Context;
use crate::context::lookup;
use crate::operations::messages::invalid_page_token;

const PAGE_SIZE_DEFAULT: usize = 500;
const PAGE_SIZE_MAX: usize = 5_000;

/// Returns one resource.
pub async fn get(context: &Context, request: &api::GetRequest) -> Result<api::Resource, Status> {
    let view = View::at(&context.raft, 0).await?;
    let found = current(&view, request);
    found.map_err(|error| from_error(&error))
}

/// Returns a resource of the view's state. Services and nodes are resolved like the arguments of a command.
fn current(view: &View, request: &api::GetRequest) -> Result<api::Resource, ApiError> {
    let kind = request.kind();
    let namespace = request.namespace.as_str();
    let name = request.name.as_str();
    let generic_type = request.generic_type.as_ref();
    let (namespace, name) = match kind {
        api::Kind::Service => {
            let service = lookup::service(&view.state, namespace, name)?;
            (service.namespace.as_str(), service.name.as_str())
        }
        api::Kind::Node => ("", lookup::node(&view.state, name)?.name.as_str()),
        _ => (namespace, name),
    };
    if name.is_empty() {
        return Err(ApiError::invalid("name", "is required"));
    }
    let query = api::ListRequest {
        kind: request.kind,
        namespace: namespace.to_string(),
        field_selector: Some(api::FieldSelector {
            name: name.to_string(),
            ..api::FieldSelector::default()
        }),
        generic_type: request.generic_type.clone(),
        include_secret_values: true,
        ..api::ListRequest::default()
    };
    // Cluster-scoped resources come first.
    let page = Selection::new(&view.state, &query)?.page(view, &Position::default(), 1);
    let mut found = page.resources.into_iter();
    if let Some((_, resource)) = found.find(|((place, _), _)| place.namespace == namespace) {
        return Ok(with_endpoints(&mut Overlaps::of(&view.state), resource));
    }
    if let Ok(stored) = Kind::try_from(kind) {
        resources::find(
            &view.state,
            &ResourceKey::new(stored, namespace, name).with_type(kind.generic_type(generic_type)?),
        )?;
    }
    let object = format!("{kind:?} ").to_lowercase() + &format!("{namespace}/{name}");
    Err(ApiError::not_found(object, "not found"))
}

/// Returns one page.
pub async fn list(context: &Context, request: &api::ListRequest) -> Result<api::ListResponse, Status> {
    let (version, after) = parse_page_token(request).ok_or_else(|| from_error(&invalid_page_token()))?;
    page(&View::at(&context.raft, version).await?, request, &after)
}

fn page(view: &View, request: &api::ListRequest, after: &Position) -> Result<api::ListResponse, Status> {
    let selection = Selection::new(&view.state, request).map_err(|error| from_error(&error))?;
    let limit = match request.page_size {
        0 => PAGE_SIZE_DEFAULT,
        requested => (requested as usize).min(PAGE_SIZE_MAX),
    };
    let page = selection.page(&view.rewound(request.kind())?, after, limit);
    let mut response = api::ListResponse {
        resource_version: view.version,
        ..api::ListResponse::default()
    };
    let mut overlaps = Overlaps::of(&view.state);
    let mut bytes = 0;
    let mut last = Position::default();
    let mut has_more = page.has_more;
    for (position, resource) in page.resources {
        if bytes >= PAGE_BYTES {
            has_more = true;
            break;
        }
        let resource = with_endpoints(&mut overlaps, resource);
        bytes += resource.encoded_len();
        last = position;
        response.resources.push(resource);
    }
    if has_more {
        let (place, name) = last;
        let Place {
            namespace,
            group,
            ordinal,
        } = place;
        let query = query_digest(request);
        let length = group.len();
        response.next_page_token = format!("{}/{query}/{namespace}/{ordinal}/{length}/{group}{name}", view.version);
    }
    Ok(response)
}

/// Adds where a frontend or route leads.
fn with_endpoints(overlaps: &mut Overlaps<'_>, mut resource: api::Resource) -> api::Resource {
    let encode = |status: EndpointStatus| api::EndpointStatus {
        ready: u32::try_from(status.ready).unwrap_or(u32::MAX),
        problem: status.problem.unwrap_or_default(),
    };
    let statuses = endpoint_statuses(overlaps, &resource).unwrap_or_default();
    resource.endpoints = statuses.into_iter().map(encode).collect();
    resource
}

/// Returns `None` for other kinds, and for a route that has changed since the version of the list.
fn endpoint_statuses(overlaps: &mut Overlaps<'_>, resource: &api::Resource) -> Option<Vec<EndpointStatus>> {
    let state = overlaps.state();
    let kind = match resource.spec {
        Some(api::resource::Spec::Frontend(_)) => Kind::Frontend,
        Some(api::resource::Spec::Route(_)) => Kind::Route,
        _ => return None,
    };
    let metadata = resource.metadata.as_ref()?;
    let namespace = Name::new(&metadata.namespace).ok()?;
    let name = Name::long(&metadata.name).ok()?;
    let owner = || state.service_named(&namespace, &name).map(Claimant::from);
    let claimant = state.stored_claimant(kind, &namespace, &name).or_else(owner)?;
    if kind == Kind::Frontend {
        return Some(vec![EndpointStatus::of_frontend(state, claimant.frontend()?)]);
    }
    (state.modified(&claimant.key()) == metadata.resource_version).then(|| EndpointStatus::of_rules(overlaps, claimant))
}

/// Returns the version of the list, which is 0 for its first page, and the position of the previous page's last resource.
fn parse_page_token(request: &api::ListRequest) -> Option<(u64, Position)> {
    if request.page_token.is_empty() {
        return Some((0, Position::default()));
    }
    let parts: Vec<&str> = request.page_token.splitn(6, '/').collect();
    let [version, query, namespace, ordinal, length, names] = parts[..] else {
        return None;
    };
    let (group, name) = names.split_at_checked(length.parse().ok()?)?;
    let place = Place {
        namespace: namespace.to_string(),
        group: group.to_string(),
        ordinal: ordinal.parse().ok()?,
    };
    (query == query_digest(request)).then_some((version.parse().ok()?, (place, name.to_string())))
}

/// Identifies what a request selects, so that its page tokens cannot continue another list.
fn query_digest(request: &api::ListRequest) -> String {
    let query = api::ListRequest {
        page_size: 0,
        page_token: String::new(),
        ..request.clone()
    };
    let digest = Sha256::digest(query.encode_to_vec());
    format!(
        "{:08x}",
        u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gantry_model::Timestamp;
    use gantry_model::resource::{Resource, RoleSpec, Spec};
    use gantry_raft::ResourceHistory;
    use gantry_state::{Op, Transaction};

    use super::*;

    /// Lists roles in pages of two.
    fn pages(namespace: &str) -> Vec<String> {
        let name = |text: &str| Name::new(text).expect("valid name");
        let ops = [(None, "ops"), (Some("team"), "a"), (Some("team2"), "b")].map(|(namespace, text)| {
            let spec = Spec::Role(RoleSpec::default());
            Op::put(Resource::new(namespace.map(name), name(text), spec))
        });
        let mut state = gantry_state::State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops.into()));
        let mut request = api::ListRequest {
            kind: api::Kind::Role.into(),
            namespace: namespace.to_string(),
            page_size: 2,
            ..api::ListRequest::default()
        };
        let view = View {
            call: None,
            version: 1,
            state,
            history: Arc::new(ResourceHistory::starting_at(1)),
            is_shared_only: false,
        };
        let mut pages = Vec::new();
        loop {
            let (_, after) = parse_page_token(&request).expect("valid token");
            let page = page(&view, &request, &after).expect("valid request");
            let metadata = page.resources.into_iter().filter_map(|resource| resource.metadata);
            pages.push(metadata.map(|metadata| metadata.name).collect::<Vec<_>>().join(" "));
            if page.next_page_token.is_empty() {
                return pages;
            }
            request.page_token = page.next_page_token;
            let other = api::ListRequest {
                label_selector: "a".to_string(),
                ..request.clone()
            };
            assert!(parse_page_token(&other).is_none());
        }
    }

    #[test]
    fn pages_merge_built_in_roles_and_stay_in_the_namespace() {
        assert_eq!(pages(""), ["admin cluster-admin", "edit ops", "view a", "b"]);
        assert_eq!(pages("team"), ["a"]);
    }
}
