//! Runs tasks that call many nodes, so that a node which responds slowly delays the caller only for a fixed time.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use gantry_model::{ApiError, ErrorCode, NodeId};

use super::node_volumes::CONCURRENT_NODES_MAX;

type Task<'a, K> = (K, BoxFuture<'a, Result<(), ApiError>>);

/// The tasks of each node, in order. A key of type `K` identifies a task that has failed.
pub(crate) struct NodeQueues<'a, K>(BTreeMap<NodeId, Vec<Task<'a, K>>>);

impl<'a, K: Send + 'a> NodeQueues<'a, K> {
    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Adds a task, which must be cancel-safe.
    pub(crate) fn push(&mut self, node: NodeId, key: K, task: BoxFuture<'a, Result<(), ApiError>>) {
        self.0.entry(node).or_default().push((key, task));
    }

    /// Returns the number of a node's tasks.
    pub(crate) fn count(&self, node: NodeId) -> usize {
        self.0.get(&node).map_or(0, Vec::len)
    }

    /// Runs the queues concurrently, and returns the failures. When a node's time is up, its running task fails and the rest are dropped.
    pub(crate) fn run(self, time_per_node: Duration) -> BoxFuture<'a, Vec<(K, ApiError)>> {
        let mut queues = Vec::new();
        for (node, tasks) in self.0 {
            queues.push(run_queue(node, tasks, time_per_node).boxed());
        }
        stream::iter(queues)
            .buffer_unordered(CONCURRENT_NODES_MAX)
            .concat()
            .boxed()
    }
}

async fn run_queue<K>(node: NodeId, tasks: Vec<Task<'_, K>>, time: Duration) -> Vec<(K, ApiError)> {
    let mut expiry = std::pin::pin!(tokio::time::sleep(time));
    let mut failures = Vec::new();
    for (key, task) in tasks {
        let result = tokio::select! {
            result = task => Some(result),
            () = &mut expiry => None,
        };
        match result {
            Some(Ok(())) => {}
            Some(Err(error)) => failures.push((key, error)),
            None => {
                let error = ApiError::new(ErrorCode::Timeout, format!("node {node}"), "did not finish in time");
                failures.push((key, error));
                break;
            }
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_node_loses_only_its_own_tasks() {
        let mut queues = NodeQueues::new();
        for key in 0..100 {
            queues.push(NodeId(1), key, std::future::pending().boxed());
        }
        let refused = ApiError::conflict("volume data", "is mounted");
        queues.push(NodeId(2), 100, std::future::ready(Ok(())).boxed());
        queues.push(NodeId(2), 101, std::future::ready(Err(refused)).boxed());
        let failures = queues.run(Duration::from_secs(5)).await;
        let keys: Vec<u32> = failures.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, [101, 0]);
    }
}
