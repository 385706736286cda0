//! The fields of a resource that the server sets when the resource is written or deleted.
//!
//! **Invariant:** [`succeeding`] discards whatever a request has in such a field. It destructures the metadata, and every spec that has
//! such a field, without `..`, so a new field or kind does not compile until it is classified as the client's or the server's.

use gantry_env::{Env, FreshIds};
use gantry_model::Timestamp;
use gantry_model::resource::{
    ClusterNetwork, DataObject, FrontendSpec, GatewaySpec, GenericObject, ListedEndpoint, ObjectMeta, Resource,
    RoleBindingSpec, RoleSpec, RouteSpec, Spec, UserSpec,
};
use gantry_model::spec::IngressRule;
use gantry_state::{Key, Op};

/// Sets the fields that belong to the server in a resource that is new or replaces `stored`. Those that need an allocation are left
/// empty for [`super::frontends::allocate`].
pub(super) fn succeeding(stored: Option<&Resource>, mut resource: Resource, env: &dyn Env) -> Resource {
    let Resource { metadata, spec } = &mut resource;
    reset_spec(stored, spec, env);
    let is_changed = stored.is_none_or(|stored| stored.spec != *spec);
    let old = stored.map(|stored| &stored.metadata);
    let ObjectMeta {
        uid,
        generation,
        created_at,
        deleted_at,
        // Only the Kubernetes API sets it; the native messages lack it.
        document,
        // The client's.
        namespace: _,
        name: _,
        labels: _,
        annotations: _,
        owners: _,
        finalizers: _,
    } = metadata;
    *uid = old.map_or_else(|| env.uid(), |old| old.uid);
    *generation = old.map_or(0, |old| old.generation) + u64::from(is_changed);
    *created_at = old.map_or_else(|| env.now(), |old| old.created_at);
    *deleted_at = old.and_then(|old| old.deleted_at);
    if let Some(old) = old.filter(|_| document.is_empty()) {
        document.clone_from(&old.document);
    }
    resource
}

/// A field that is ignored here is the client's.
fn reset_spec(stored: Option<&Resource>, spec: &mut Spec, env: &dyn Env) {
    match spec {
        Spec::Config(object) | Spec::Secret(object) => set_version(stored, object, env),
        Spec::Frontend(frontend) => reset_frontend(frontend),
        Spec::Route(route) => reset_route(route),
        Spec::Gateway(gateway) => reset_gateway(gateway),
        Spec::Network(ClusterNetwork {
            status,
            internal: _,
            subnet: _,
        }) => *status = None,
        // The server records approvals and settings in the bodies of Kubernetes objects, which the native API refuses to write.
        Spec::Generic(GenericObject {
            generic_type: _,
            body: _,
        })
        | Spec::User(UserSpec { groups: _ })
        | Spec::Role(RoleSpec {
            rules: _,
            aggregates: _,
        })
        | Spec::RoleBinding(RoleBindingSpec { role: _, subjects: _ }) => {}
        // Only a cluster admin writes it.
        Spec::Namespace(_) => {}
        // Validation refuses every write of these.
        Spec::AccessToken(_) | Spec::Volume(_) => {}
    }
}

fn set_version(stored: Option<&Resource>, object: &mut DataObject, env: &dyn Env) {
    let DataObject {
        version,
        data,
        binary_keys,
        data_type: _,
    } = object;
    let same = stored
        .and_then(Resource::data)
        .filter(|(_, old)| old.data == *data && old.binary_keys == *binary_keys);
    *version = same.and_then(|(_, old)| old.version).or_else(|| Some(env.data_id()));
}

fn reset_frontend(frontend: &mut FrontendSpec) {
    let FrontendSpec {
        status,
        endpoints,
        selector: _,
        networks: _,
        endpoint_mode: _,
        balance: _,
        traffic: _,
        ports: _,
        published: _,
        includes_unready: _,
        external_name: _,
    } = frontend;
    *status = Default::default();
    for endpoint in endpoints {
        let ListedEndpoint {
            replica,
            address: _,
            ports: _,
            hostname: _,
        } = endpoint;
        *replica = None;
    }
}

/// Validation refuses a backend that claims to be resolved.
fn reset_route(route: &mut RouteSpec) {
    let RouteSpec {
        certificates,
        rules,
        attachments: _,
    } = route;
    *certificates = Default::default();
    for secret in rules.iter_mut().flat_map(IngressRule::secrets_mut) {
        secret.id = None;
    }
}

fn reset_gateway(gateway: &mut GatewaySpec) {
    for secret in gateway.secrets_mut() {
        secret.id = None;
    }
    let GatewaySpec {
        status,
        certificates,
        listeners: _,
        backend_client_certificate: _,
        addresses: _,
        allows_node_ports: _,
    } = gateway;
    *status = Default::default();
    *certificates = Default::default();
}

/// Returns the operation that deletes a resource or, if it has finalizers, sets its deletion time; `None` if that is already set.
pub(super) fn deletion(resource: &mut Resource, now: Timestamp) -> Option<Op> {
    if resource.metadata.finalizers.is_empty() {
        return Some(Op::Delete(Key::Resource(resource.key())));
    }
    if resource.metadata.deleted_at.is_some() {
        return None;
    }
    resource.metadata.deleted_at = Some(now);
    resource.metadata.generation += 1;
    Some(Op::put(resource.clone()))
}
