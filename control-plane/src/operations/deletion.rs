//! `Cluster.Delete`: deletes services and, in the same transaction, their volumes. The leader removes the data later.

use std::collections::BTreeMap;

use futures::StreamExt;
use gantry_auth::verb::DELETE;
use gantry_auth::{Attributes, Authorizer, Scope};
use gantry_kube_translate::Write;
use gantry_leader::admission::volume_deletion::{Disposition, Selection};
use gantry_leader::admission::{self, Decision, DeleteScope};
use gantry_model::container::Volume;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::resource::Kind;
use gantry_model::{ApiError, Name, NodeId};
use gantry_proto::api::{DeleteServicesReply, DeleteServicesRequest, DeletedVolume, VolumeDisposition};
use gantry_state::State;

use super::{csi_volumes, messages};
use crate::agents::node_volumes::{self, CONCURRENT_NODES_MAX};
use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::lookup;

/// Deletes the services of the request.
pub async fn delete(context: &Context, request: DeleteServicesRequest) -> Result<DeleteServicesReply, ApiError> {
    let namespace = lookup::name(&request.namespace, "namespace")?;
    let names = request.services.iter().map(|name| lookup::name(name, "service"));
    let names = names.collect::<Result<Vec<Name>, ApiError>>()?;
    let scope = match (request.of_manifest, names.is_empty()) {
        (true, _) => DeleteScope::OfManifest(names.clone()),
        (false, true) => DeleteScope::All,
        (false, false) => DeleteScope::Named(names.clone()),
    };
    let inventories = match request.volumes {
        true => Some(inventories(context).await),
        false => None,
    };
    let call = Call::required()?;
    let env = context.env.as_ref();
    let mut reply = DeleteServicesReply::default();
    let mut admit = |state: &State| -> Result<Decision, ApiError> {
        let named: &[String] = if request.volumes {
            &request.manifest_volumes
        } else {
            &[]
        };
        let mut selection = Selection::new(state, &namespace, &scope, (named, request.external_volumes.as_slice()));
        let Some(inventories) = &inventories else {
            reply.kept_volumes = selection.unused(state);
            return admission::delete(state, env, &namespace, &scope);
        };
        if request.of_manifest {
            selection.restrict_to(named);
        }
        if request.keep_inherited_volumes {
            selection.keep_inherited();
        }
        let mut decision = admission::delete_and_forget_directories(state, env, &namespace, &scope)?;
        let found = selection.delete(state, inventories, &mut decision.transaction);
        reply.volumes = found
            .into_iter()
            .map(|(place, disposition)| encode(state, place, disposition))
            .collect();
        let write = Write::new(state, env, &call.principal, &[]);
        let claimed = csi_volumes::delete_selected(write, &namespace, &selection, &mut decision)?;
        reply.volumes.extend(claimed);
        Ok(decision)
    };
    let decide = |state: &State| -> Result<Decision, ApiError> {
        if matches!(scope, DeleteScope::All) {
            authorize_gateways(&call, state, &namespace)?;
        }
        let mut decision = admit(state)?;
        admission::suspend::set_stop_timeout(state, &mut decision, &namespace, &names, request.stop_timeout_seconds);
        Ok(decision)
    };
    let committed = context.commit_unless(request.dry_run, decide).await?;
    reply.changes = messages::changes(&committed.decision.changes);
    reply.revision = committed.revision;
    Ok(reply)
}

/// Checks that the caller may delete the native gateways of a namespace, which an editor may not.
fn authorize_gateways(call: &Call, state: &State, namespace: &Name) -> Result<(), ApiError> {
    let stored = state.resources_in(Kind::Gateway, namespace.as_str());
    for gateway in stored.filter(|gateway| !gateway.is_derived()) {
        let needed = Attributes::new(DELETE, Kind::Gateway.plural(), Scope::of(namespace.as_str()));
        let needed = needed.named(gateway.metadata.name.as_str());
        Authorizer::new(state.rbac()).authorize(&call.principal_in(state), &needed)?;
    }
    Ok(())
}

/// Returns the volumes of the nodes that answer. The state lacks their labels, the anonymous ones, and those just created.
async fn inventories(context: &Context) -> BTreeMap<NodeId, Vec<Volume>> {
    let ready: Vec<Node> = {
        let state = context.raft.state();
        state
            .nodes()
            .filter(|node| node.status == NodeStatus::Ready)
            .cloned()
            .collect()
    };
    let listed = futures::stream::iter(ready)
        .map(|node| async move { Some((node.id, node_volumes::list(context, &node).await.ok()?)) })
        .buffer_unordered(CONCURRENT_NODES_MAX);
    let listed: Vec<Option<(NodeId, Vec<Volume>)>> = listed.collect().await;
    listed.into_iter().flatten().collect()
}

fn encode(state: &State, (node, name): (NodeId, String), disposition: Disposition) -> DeletedVolume {
    let disposition = match disposition {
        Disposition::Removed => VolumeDisposition::Removed,
        Disposition::Deferred => VolumeDisposition::Deferred,
        Disposition::Kept => VolumeDisposition::Kept,
    };
    DeletedVolume {
        name,
        node: state.node(node).map(|node| node.name.clone()).unwrap_or_default(),
        node_id: node.to_string(),
        disposition: disposition.into(),
    }
}
