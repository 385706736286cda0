//! The `watch` call: sends the current state, then every subsequent change without gaps.

use std::sync::Arc;

use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::{WatchDocumentsRequest, WatchReply};
use gantry_raft::{ChangeFeed, FeedError, Update};
use gantry_rpc::status::from_error;
use gantry_state::{Change, State, Table};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::proxy::ResponseStream;
use super::read;
use crate::context::Context;

/// Maximum number of replies buffered per watcher. A slow watcher stalls only its own feed.
const REPLIES_MAX: usize = 256;

type Sender = mpsc::Sender<Result<WatchReply, Status>>;

struct Watch {
    kinds: Vec<(String, Table)>,
    namespace: String,
    is_shared_only: bool,
    replies: Sender,
}

/// Starts a watch.
///
/// # Errors
/// Fails if a kind cannot be watched.
pub fn watch(
    context: &Arc<Context>,
    request: WatchDocumentsRequest,
    is_shared_only: bool,
) -> Result<ResponseStream<WatchReply>, ApiError> {
    let kinds = watched_kinds(&request.kinds)?;
    let (replies, receiver) = mpsc::channel(REPLIES_MAX);
    let watch = Watch {
        kinds,
        namespace: request.namespace,
        is_shared_only,
        replies,
    };
    let context = context.clone();
    tokio::spawn(async move { watch.run(&context, request.only_changes).await });
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

/// Drops repetitions, each of which would cost a scan of the state.
fn watched_kinds(requested: &[String]) -> Result<Vec<(String, Table)>, ApiError> {
    let mut kinds = Vec::new();
    for kind in requested {
        let entry = watched(kind)?;
        if !kinds.contains(&entry) {
            kinds.push(entry);
        }
    }
    Ok(kinds)
}

fn watched(kind: &str) -> Result<(String, Table), ApiError> {
    let table = read::table(kind);
    table.map(|table| (kind.to_string(), table)).ok_or_else(|| {
        ApiError::new(ErrorCode::Invalid, format!("kind {kind}"), "cannot be watched")
            .hint("use node, service, replica or revision")
    })
}

impl Watch {
    /// Runs until the client disconnects or the server shuts down.
    async fn run(self, context: &Context, only_changes: bool) {
        let (state, mut feed) = context.raft.watch_from();
        let send_snapshot = if only_changes {
            Ok(())
        } else {
            self.send_snapshot(&state).await
        };
        if send_snapshot.is_err() || self.send_synced(&state).await.is_err() {
            return;
        }
        loop {
            let update = tokio::select! {
                () = self.replies.closed() => return,
                update = feed.next() => update,
            };
            let sent = match update {
                Ok(Update::Changes { state, changes }) => self.send_changes(&state, &changes).await,
                Ok(Update::Reset { state }) => self.resync(&state).await,
                Err(FeedError::Lagged) => {
                    let (state, fresh): (State, ChangeFeed) = context.raft.watch_from();
                    feed = fresh;
                    self.resync(&state).await
                }
                Err(FeedError::Closed) => {
                    let problem = ApiError::new(ErrorCode::Unavailable, "watch", "server is shutting down");
                    let _ = self.replies.send(Err(from_error(&problem))).await;
                    return;
                }
            };
            if sent.is_err() {
                return;
            }
        }
    }

    fn filter<'a>(&'a self, kind: &'a str) -> read::Filter<'a> {
        read::Filter {
            kind,
            namespace: &self.namespace,
            name: "",
            is_shared_only: self.is_shared_only,
        }
    }

    async fn resync(&self, state: &State) -> Result<(), ()> {
        self.send_snapshot(state).await?;
        self.send_synced(state).await
    }

    async fn send_snapshot(&self, state: &State) -> Result<(), ()> {
        for (kind, _) in &self.kinds {
            for document in read::documents(state, &self.filter(kind)).unwrap_or_default() {
                let reply = WatchReply {
                    document: Some(document),
                    revision: state.revision(),
                    ..WatchReply::default()
                };
                self.send(reply).await?;
            }
        }
        Ok(())
    }

    async fn send_synced(&self, state: &State) -> Result<(), ()> {
        self.send(WatchReply {
            synced: true,
            revision: state.revision(),
            ..WatchReply::default()
        })
        .await
    }

    async fn send_changes(&self, state: &State, changes: &[Change]) -> Result<(), ()> {
        for change in changes {
            if !self.kinds.iter().any(|(_, table)| *table == change.key.table()) {
                continue;
            }
            let deleted = change.after.is_none();
            let Some(object) = change.after.as_ref().or(change.before.as_ref()) else {
                continue;
            };
            let Some(document) = read::document_of(state, object, &self.filter("")) else {
                continue;
            };
            self.send(WatchReply {
                document: Some(document),
                deleted,
                revision: change.revision,
                synced: false,
            })
            .await?;
        }
        Ok(())
    }

    async fn send(&self, reply: WatchReply) -> Result<(), ()> {
        self.replies.send(Ok(reply)).await.map_err(|_| ())
    }
}
