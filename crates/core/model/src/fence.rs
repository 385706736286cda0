//! Lease-based fencing, which ensures that an exclusive replica never runs twice, even during a network partition.
//!
//! A node holds a lease as long as the leader receives its heartbeats, and runs exclusive replicas only under that
//! lease. When the lease expires, the node stops them, and the leader starts their replacements only once the node must
//! have done so.
//!
//! | time | event | clock |
//! |---|---|---|
//! | `s` | the node sends a heartbeat | |
//! | `h`, later than `s` | the leader receives it and renews the lease until `h + lease` | leader's |
//! | `s + lease` | unless a later heartbeat was acknowledged, exclusive replicas get their stop signal | node's |
//! | `s + lease + shutdown` | remaining processes are killed by the agent, or by the shim if the agent is gone | node's |
//! | `h + lease + shutdown + margin` | replacements may start | leader's |
//!
//! Clocks are never compared: each side measures durations on its own monotonic clock, and the margin covers drift. A
//! new leader does not know which leases its predecessor renewed, so it assumes that every node has a full lease from
//! the start of its term. A leader without a quorum renews no leases. A session ends when the lease setting changes, and a new leader
//! assumes the longer setting until the last such lease has expired (`ClusterConfig::inherited_lease`).
//!
//! This applies only to replicas that may move: see [`ServiceSpec::is_leased`].
//!
//! A node's report that the replica has exited is trusted immediately, and so is an operator's removal of the node. If
//! no server responds for longer than a lease, exclusive replicas stop everywhere and are replaced afterwards. A lease
//! cannot detect a machine that was suspended together with its clock, such as a paused virtual machine: once resumed,
//! it runs for the remainder of its lease.

use crate::DurationMs;
use crate::spec::ServiceSpec;

/// Allowance for timer delays, a kill on a busy machine, and a leader that is slow to notice that it was deposed.
const MARGIN: DurationMs = DurationMs::secs(2);
/// Clock drift is less than one part in this many; the kernel slews its clock by at most one in 2,000 (`adjtimex(2)`).
const DRIFT_PARTS: u64 = 100;

impl ServiceSpec {
    /// Returns whether a slot must never have two running replicas.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.stateful.is_some_and(|stateful| stateful.exclusive)
    }

    /// Whether a replica stops when its node loses the lease. A pinned replica has no successor on another node, so it keeps running,
    /// and its slot waits until the node reports its exit or is removed. The exception is one whose standby copy is promoted automatically.
    #[must_use]
    pub fn is_leased(&self) -> bool {
        (self.is_exclusive() && !self.is_pinned()) || self.promotes_automatically()
    }

    /// Returns the maximum time from a replica's stop signal until its last container exits. Auxiliary containers stop
    /// concurrently, after the others.
    #[must_use]
    pub fn shutdown_time(&self) -> DurationMs {
        let longest = |is_auxiliary: bool| {
            let stage = self
                .template
                .long_running()
                .filter(|container| container.is_auxiliary() == is_auxiliary);
            stage
                .map(|container| container.spec.stop_grace())
                .max()
                .unwrap_or_default()
        };
        longest(false) + longest(true)
    }
}

/// Returns how long the replacement of an exclusive replica waits after the node's lease expires.
#[must_use]
pub fn replacement_delay(lease: DurationMs, spec: &ServiceSpec) -> DurationMs {
    let shutdown_time = spec.shutdown_time();
    let drift = DurationMs((lease + shutdown_time).0 / DRIFT_PARTS);
    shutdown_time + drift + MARGIN
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Container, ContainerSpec};

    fn container(grace: u64) -> ContainerSpec {
        ContainerSpec {
            stop_grace_period: Some(DurationMs::secs(grace)),
            ..ContainerSpec::default()
        }
    }

    /// A node with the slowest possible clock stops the replica before a leader with the fastest clock starts the
    /// replacement.
    #[test]
    fn replacement_delay_covers_the_slowest_node() {
        for (lease, grace) in [(1, 0), (5, 10), (5, 3_600), (60, 0)] {
            let spec = ServiceSpec {
                template: container(grace).into(),
                ..ServiceSpec::default()
            };
            let lease = DurationMs::secs(lease);
            let node = (lease + spec.shutdown_time()).0 * 1_005 / 1_000;
            let leader = (lease + replacement_delay(lease, &spec)).0 * 995 / 1_000;
            assert!(
                node + 1_500 < leader,
                "lease {lease}, grace {grace}: {node} and {leader}"
            );
        }
    }

    #[test]
    fn auxiliary_containers_stop_concurrently_after_the_others() {
        let named = |name: &str, grace| Container::new(name.parse().expect("valid name"), container(grace));
        let mut spec = ServiceSpec::default();
        spec.template.init_containers = vec![named("migrate", 100), named("proxy", 3)];
        spec.template.init_containers[1].sidecar = true;
        spec.template.containers = vec![named("web", 8), named("worker", 10), named("other", 5)];
        spec.template.containers[2].start_after = "web".parse().ok();
        assert_eq!(spec.shutdown_time(), DurationMs::secs(15));
    }
}
