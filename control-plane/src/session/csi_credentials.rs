//! Gives a node the secret and the tokens for one call to a CSI driver.
//!
//! **Invariant:** the node names a volume, never a secret. It gets the secrets of the volumes that are attached to it, and those of
//! the inline volumes of its unfinished replicas.

use std::collections::BTreeMap;

use gantry_kube_translate::accounts;
use gantry_model::csi::{CsiPhase, CsiSecretRef, CsiVolume};
use gantry_model::object::Replica;
use gantry_model::spec::DataKind;
use gantry_model::{ApiError, Name, NodeId, ReplicaId, Timestamp};
use gantry_proto::internal::{CsiCredentials, GetCsiCredentialsRequest};
use gantry_state::State;

use crate::context::Context;

const PUBLISH: &str = "NodePublishVolume";

/// The driver of a volume, and its secret for a call.
type Source = (String, Option<CsiSecretRef>);

/// Answers the agent of `node`. Only a refusal needs a quorum.
pub(super) async fn get(
    context: &Context,
    node: NodeId,
    request: &GetCsiCredentialsRequest,
) -> Result<CsiCredentials, ApiError> {
    if request.volume.is_empty() {
        return Err(ApiError::invalid("volume", "is required"));
    }
    if let Ok(credentials) = collect(&context.raft.state(), context.env.now(), node, request) {
        return Ok(credentials);
    }
    let state = context.raft.linearizable().await?;
    collect(&state, context.env.now(), node, request)
}

fn collect(
    state: &State,
    now: Timestamp,
    node: NodeId,
    request: &GetCsiCredentialsRequest,
) -> Result<CsiCredentials, ApiError> {
    let denied = || ApiError::denied("volume", "is not meant to be mounted on this node");
    let mut replica = None;
    if !request.replica_id.is_empty() {
        let id: ReplicaId = gantry_proto::parse_id("replica_id", &request.replica_id)?;
        let own = state
            .replica(id)
            .filter(|own| own.node == Some(node) && !own.observed.phase.is_terminal());
        replica = Some(own.ok_or_else(denied)?);
    }
    let source = match request.is_inline {
        true => replica.and_then(|replica| inline_source(state, replica, &request.volume)),
        false => attached_source(state, node, replica, request),
    };
    let (driver, secret) = source.ok_or_else(denied)?;
    let tokens = match replica.filter(|_| request.method == PUBLISH) {
        Some(replica) => accounts::issue_to_csi_driver(state, now, node, replica.id, &driver)?,
        None => String::new(),
    };
    let secrets = secret.map(|secret| read_secret(state, &secret)).transpose()?;
    Ok(CsiCredentials {
        secrets: secrets.unwrap_or_default(),
        tokens,
    })
}

fn inline_source(state: &State, replica: &Replica, name: &str) -> Option<Source> {
    let spec = state.extended_spec(replica)?;
    let volume = spec
        .template
        .volumes
        .iter()
        .find(|volume| volume.name.as_str() == name)?;
    let inline = volume.csi.as_deref()?;
    let secret = inline.publish_secret.clone().map(|name| CsiSecretRef {
        namespace: replica.namespace.to_string(),
        name,
    });
    state
        .csi_driver(&inline.driver)
        .allows_inline
        .then(|| (inline.driver.clone(), secret))
}

fn attached_source(
    state: &State,
    node: NodeId,
    replica: Option<&Replica>,
    request: &GetCsiCredentialsRequest,
) -> Option<Source> {
    let mut attached = state.csi_attachments_on(node).map(|attachment| &attachment.volume);
    let volume = match replica {
        Some(replica) => replica.csi_volumes().find(|volume| volume.name == request.volume)?,
        // Without a replica, only a backup or a restore mounts a volume.
        None => attached.find(|volume| volume.name == request.volume && is_needed(state, node, volume))?,
    };
    let secret = match request.method.as_str() {
        "NodeStageVolume" => &volume.stage_secret,
        PUBLISH => &volume.publish_secret,
        "NodeExpandVolume" => &volume.expand_secret,
        _ => return None,
    };
    let is_attached = state.csi_attachment(&volume.id, node)?.phase == CsiPhase::Attached;
    is_attached.then(|| (volume.id.driver.clone(), secret.clone()))
}

/// Whether the node has a replica with the volume, or makes its backups. After a restore of the cluster, an attachment alone may
/// rest on the node's word.
fn is_needed(state: &State, node: NodeId, volume: &CsiVolume) -> bool {
    state.csi_users(&volume.id).any(|user| user.node == Some(node))
        || state.volume(&volume.claim).is_some_and(|record| record.node == node)
}

fn read_secret(state: &State, secret: &CsiSecretRef) -> Result<BTreeMap<String, String>, ApiError> {
    let object = format!("secret {}/{}", secret.namespace, secret.name);
    let names = Name::new(&secret.namespace).ok().zip(Name::long(&secret.name).ok());
    let record = names.and_then(|(namespace, name)| state.data_named(DataKind::Secret, &namespace, &name));
    let record = record.ok_or_else(|| ApiError::not_found(object.clone(), "not found").hint("create it"))?;
    let mut values = BTreeMap::new();
    for (key, value) in record.data.iter() {
        let text = String::from_utf8(value.0.clone());
        let invalid = |_| ApiError::invalid(object.clone(), format!("key '{key}' is not UTF-8, which CSI requires"));
        values.insert(key.clone(), text.map_err(invalid)?);
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use gantry_model::csi::CsiAttachment;
    use gantry_model::spec::LocalKind;
    use gantry_model::{ErrorCode, QualifiedName, Uid};
    use gantry_state::{Object, Op, Transaction, VolumeClaim};

    use super::*;

    const CLAIM: &str = "shop_PVC.data";

    /// The volume `pv` has an attachment to node 1, and a stage secret that does not exist.
    fn state_with(phase: CsiPhase, backup_node: u64) -> State {
        let attachment = CsiAttachment {
            uid: Uid(1),
            volume: CsiVolume {
                name: "pv".to_string(),
                claim: CLAIM.to_string(),
                stage_secret: Some(CsiSecretRef {
                    namespace: "storage".to_string(),
                    name: "key".to_string(),
                }),
                ..CsiVolume::default()
            },
            node: NodeId(1),
            node_name: "alpha".to_string(),
            driver_node_id: "i-1".to_string(),
            is_unverified: false,
            skips_attach: false,
            phase,
            since: Timestamp(0),
            publish_context: BTreeMap::new(),
            expand_to: None,
            failure: None,
        };
        let data = VolumeClaim {
            key: CLAIM.to_string(),
            kind: LocalKind::Named,
            name: CLAIM.to_string(),
            pinned: false,
        };
        let [namespace, name] = ["shop", "db"].map(|text| Name::new(text).expect("a valid name"));
        let mut record = data.into_record(NodeId(backup_node), QualifiedName { namespace, name });
        record.csi = Some(Box::default());
        let ops = vec![Op::put(attachment), Op::put(Object::Volume(Box::new(record)))];
        let mut state = State::default();
        drop(state.apply(1, 1, &Transaction::new(Timestamp(0), ops)));
        state
    }

    #[test]
    fn a_csi_secret_is_read_only_for_a_node_that_has_and_needs_its_volume() {
        for (node, backup_node, phase, replica_id, expected) in [
            (1, 1, CsiPhase::Attached, String::new(), ErrorCode::NotFound),
            (1, 2, CsiPhase::Attached, String::new(), ErrorCode::Denied),
            (2, 2, CsiPhase::Attached, String::new(), ErrorCode::Denied),
            (1, 1, CsiPhase::Releasing, String::new(), ErrorCode::Denied),
            (1, 1, CsiPhase::Attached, ReplicaId(7).to_string(), ErrorCode::Denied),
        ] {
            let request = GetCsiCredentialsRequest {
                method: "NodeStageVolume".to_string(),
                volume: "pv".to_string(),
                replica_id,
                is_inline: false,
            };
            let error = collect(&state_with(phase, backup_node), Timestamp(0), NodeId(node), &request).err();
            assert_eq!(error.map(|error| error.code), Some(expected), "{node} {phase:?}");
        }
    }
}
