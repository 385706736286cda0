//! `gantry.api.v1.Keys`: the rotation of data keys and the unlock key. The steps of a CA rotation are in `ca`.

use std::sync::Arc;

use futures::future::join_all;
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::event::EventKind;
use gantry_model::object::{Role, UnlockKey};
use gantry_model::{ApiError, ObjectKind, ObjectRef};
use gantry_proto::api::keys_client::KeysClient;
use gantry_proto::api::keys_server::Keys;
use gantry_proto::api::{
    CaStatus, Empty, ListServerKeysReply, RotateCaRequest, RotateDataKeysRequest, ServerKeys, SyncTrustReply,
    SyncTrustRequest, UnlockKeyReply,
};
use gantry_raft::Member;
use gantry_rpc::{CONNECT_TIMEOUT, Remote, require, status};
use gantry_state::{Key, NewEvent, Op, State, Transaction};
use tonic::{Request, Response};

use super::{RpcResult, respond};
use crate::context::Context;
use crate::membership::enrollment::EnrollmentService;
use crate::membership::keys::LocalKeys;
use crate::operations::ca;

/// The key service of one server.
pub struct KeysService {
    context: Arc<Context>,
    local: Arc<LocalKeys>,
}

impl KeysService {
    /// Creates the service.
    #[must_use]
    pub const fn new(context: Arc<Context>, local: Arc<LocalKeys>) -> Self {
        Self { context, local }
    }

    async fn list(&self) -> Result<ListServerKeysReply, ApiError> {
        let state = self.context.raft.linearizable().await?;
        let cluster = self.context.cluster(&state)?;
        let members = self.context.raft.members();
        let servers = join_all(members.servers.iter().map(|member| self.keys_of(member))).await;
        Ok(ListServerKeysReply {
            generation: cluster.keys.data_key_generation,
            has_unlock_key: cluster.keys.unlock_key.is_some(),
            servers,
        })
    }

    async fn keys_of(&self, member: &Member) -> ServerKeys {
        let unreachable = |unreachable: String| ServerKeys {
            unreachable,
            ..ServerKeys::default()
        };
        let keys = if member.id == self.context.server {
            self.local.describe()
        } else {
            let mut client = KeysClient::new(
                self.context
                    .channels
                    .channel(&member.address, Remote::Server(member.id)),
            );
            match tokio::time::timeout(CONNECT_TIMEOUT, client.get_server_keys(Empty {})).await {
                Ok(Ok(response)) => response.into_inner(),
                Ok(Err(failure)) => unreachable(status::to_error(&failure, "server").reason),
                Err(_) => unreachable("no response".to_string()),
            }
        };
        ServerKeys {
            id: member.id.to_string(),
            address: member.address.clone(),
            ..keys
        }
    }

    async fn rotate(&self, request: &RotateDataKeysRequest) -> Result<Empty, ApiError> {
        if request.generation == 0 {
            return Err(ApiError::invalid("generation", "must be the current one plus 1"));
        }
        let unlock_key: Option<Option<UnlockKey>> = match request.unlock_key.as_deref() {
            None => None,
            Some("") => Some(None),
            Some(text) => Some(Some(text.parse()?)),
        };
        let decide = |state: &State| -> Result<Decision, ApiError> {
            let before = self.context.cluster(state)?;
            let mut after = before.clone();
            after.keys.data_key_generation = request.generation;
            if let Some(key) = &unlock_key {
                after.keys.unlock_key.clone_from(key);
            }
            let object = format!("cluster {}", before.name);
            let mut ops = Vec::new();
            if after != *before {
                if request.generation - 1 != before.keys.data_key_generation {
                    return Err(ApiError::conflict(object, "its keys were rotated by another request")
                        .hint("see `gantry cluster encryption status`, and try again"));
                }
                let message = match &unlock_key {
                    None => "rotating the data keys",
                    Some(None) => "removed the unlock key; rotating the data keys",
                    Some(Some(_)) => "set a new unlock key; rotating the data keys",
                };
                ops = vec![
                    Op::put(after),
                    Op::Record(NewEvent::new(
                        ObjectRef::new(ObjectKind::Cluster, &before.name),
                        EventKind::Updated,
                        message,
                    )),
                ];
            }
            Ok(Decision::from(
                Transaction::new(self.context.env.now(), ops).requiring(unchanged(state, Key::Cluster)),
            ))
        };
        self.context.commit(decide).await.map(|_| Empty {})
    }

    async fn unlock_key(&self) -> Result<UnlockKeyReply, ApiError> {
        let state = self.context.raft.linearizable().await?;
        let key = self.context.cluster(&state)?.keys.unlock_key.as_ref();
        let unlock_key = key.map(|key| key.as_str().to_string()).unwrap_or_default();
        Ok(UnlockKeyReply { unlock_key })
    }
}

#[tonic::async_trait]
impl Keys for KeysService {
    async fn list_server_keys(&self, _: Request<Empty>) -> RpcResult<ListServerKeysReply> {
        respond(self.list().await)
    }

    async fn get_server_keys(&self, _: Request<Empty>) -> RpcResult<ServerKeys> {
        Ok(Response::new(self.local.describe()))
    }

    async fn rotate_data_keys(&self, request: Request<RotateDataKeysRequest>) -> RpcResult<Empty> {
        respond(self.rotate(request.get_ref()).await)
    }

    async fn get_unlock_key(&self, _: Request<Empty>) -> RpcResult<UnlockKeyReply> {
        respond(self.unlock_key().await)
    }

    async fn get_ca(&self, _: Request<Empty>) -> RpcResult<CaStatus> {
        respond(ca::status(&self.context).await)
    }

    async fn rotate_ca(&self, request: Request<RotateCaRequest>) -> RpcResult<CaStatus> {
        respond(ca::rotate(&self.context, request.get_ref()).await)
    }

    async fn sync_trust(&self, request: Request<SyncTrustRequest>) -> RpcResult<SyncTrustReply> {
        let peer = require(&request, &Role::ALL)?;
        let enrollment = EnrollmentService::new(self.context.clone());
        respond(enrollment.sync_trust(&peer, &request.get_ref().issuer).await)
    }
}
