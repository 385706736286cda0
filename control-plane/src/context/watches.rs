//! The watches of endpoints through the Kubernetes API and Docker sockets: those that are open on this server, and what it knows of the whole cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use arc_swap::ArcSwap;
use gantry_leader::watchers::{Watch, Watchers};
use gantry_model::{ReplicaId, ServerId};
use gantry_proto::internal::{EndpointWatch, EndpointWatches};
use tokio::sync::Notify;

/// The watches that a drain waits for.
#[derive(Default)]
pub struct Watches {
    /// Those of all servers. The leader collects them, and the others keep its table in case they succeed it.
    pub cluster: ArcSwap<Watchers>,
    open: Mutex<Vec<Weak<OpenWatch>>>,
    opened: Notify,
}

/// A watch on this server. It counts until it is dropped.
pub struct OpenWatch {
    /// The client's user, address and credential ID.
    pub client: String,
    /// The namespace that it covers; empty for all.
    pub namespace: String,
    /// Returns the state revision up to which the client has been sent every change.
    pub revision: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The replica whose Docker socket the client uses.
    pub replica: Option<ReplicaId>,
}

impl Watches {
    /// Lists a watch for as long as the result is kept.
    pub fn register(&self, watch: OpenWatch) -> Arc<OpenWatch> {
        let watch = Arc::new(watch);
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|other| other.strong_count() > 0);
        open.push(Arc::downgrade(&watch));
        self.opened.notify_waiters();
        watch
    }

    /// Completes when a watch is open on this server.
    pub async fn until_open(&self) {
        let opened = self.opened.notified();
        if !self.has_open() {
            opened.await;
        }
    }

    fn has_open(&self) -> bool {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.iter().any(|watch| watch.strong_count() > 0)
    }

    /// Returns the watches on this server, whose ID is `server`: the slowest for each client and namespace.
    pub fn local(&self, server: ServerId) -> Vec<Watch> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut revisions = BTreeMap::new();
        for watch in open.iter().filter_map(Weak::upgrade) {
            let key = (watch.client.clone(), watch.namespace.clone(), watch.replica);
            let lowest = revisions.entry(key).or_insert(u64::MAX);
            *lowest = (watch.revision)().min(*lowest);
        }
        let watch = |((client, namespace, replica), revision)| Watch {
            server,
            client,
            namespace,
            revision,
            replica,
        };
        revisions.into_iter().map(watch).collect()
    }

    /// Encodes watches for another server.
    pub fn encode(watches: impl IntoIterator<Item = Watch>) -> EndpointWatches {
        let encode = |watch: Watch| EndpointWatch {
            server: watch.server.0,
            client: watch.client,
            namespace: watch.namespace,
            revision: watch.revision,
            replica: watch.replica.map(|id| id.to_string()).unwrap_or_default(),
        };
        EndpointWatches {
            watches: watches.into_iter().map(encode).collect(),
        }
    }

    /// Decodes the watches of another server.
    pub fn decode(message: EndpointWatches) -> Vec<Watch> {
        let decode = |watch: EndpointWatch| Watch {
            server: ServerId(watch.server),
            client: watch.client,
            namespace: watch.namespace,
            revision: watch.revision,
            replica: watch.replica.parse().ok(),
        };
        message.watches.into_iter().map(decode).collect()
    }
}
