//! Decides whether the cluster version can be raised.

use gantry_model::ApiError;
use gantry_model::version::ClusterVersion;
use gantry_proto::api::ServerStatus;
use gantry_state::State;

/// Maximum number of members that an error names.
const NAMED_MAX: usize = 8;

/// Returns the version to which the cluster can be raised now, if there is one.
pub fn available(state: &State, servers: &[ServerStatus]) -> Option<ClusterVersion> {
    let next = state.cluster_version()?.next();
    obstacles(state, servers, next).next().is_none().then_some(next)
}

/// Checks that the cluster version can change from `current` to `target`. `servers` is the leader's view.
pub fn check_change(
    state: &State,
    servers: &[ServerStatus],
    current: ClusterVersion,
    target: ClusterVersion,
) -> Result<(), ApiError> {
    if target == current {
        return Ok(());
    }
    if target < current {
        let reason = format!("cannot be lowered from {current} to {target}");
        return Err(ApiError::invalid("cluster version", reason));
    }
    let mut members: Vec<String> = obstacles(state, servers, target).collect();
    if members.is_empty() {
        return Ok(());
    }
    if members.len() > NAMED_MAX {
        let more = members.split_off(NAMED_MAX).len();
        members.push(format!("and {more} more"));
    }
    let reason = format!("cannot be raised to {target}: {}", members.join("; "));
    Err(ApiError::conflict("cluster version", reason)
        .hint("upgrade and start these members, or remove them from the cluster"))
}

/// Describes the servers that are not known to support `target`, and the agents that would be more than one version behind.
fn obstacles(state: &State, servers: &[ServerStatus], target: ClusterVersion) -> impl Iterator<Item = String> {
    let servers = servers.iter().filter_map(move |server| {
        let id = &server.id;
        let address = &server.address;
        match server.cluster_versions.map(|versions| versions.max) {
            None => Some(format!("server {id} ({address}) does not respond")),
            Some(max) if max < target.0 => Some(format!("server {id} ({address}) supports up to version {max}")),
            Some(_) => None,
        }
    });
    let nodes = state.nodes().filter_map(move |node| {
        let max = node.facts.cluster_versions.max;
        (max < target.previous()).then(|| format!("node {} supports up to version {max}", node.name))
    });
    servers.chain(nodes)
}

#[cfg(test)]
mod tests {
    use gantry_model::object::Node;
    use gantry_model::{NodeId, Timestamp};
    use gantry_proto::api::VersionRange;
    use gantry_state::{Op, Transaction};

    use super::*;

    fn server(id: &str, max: Option<u32>) -> ServerStatus {
        ServerStatus {
            id: id.to_string(),
            address: format!("{id}:7600"),
            cluster_versions: max.map(|max| VersionRange { min: max - 1, max }),
            ..ServerStatus::default()
        }
    }

    fn state_with_node(max: u32) -> State {
        let node: Node = serde_json::from_value(serde_json::json!({
            "id": NodeId(1), "name": "alpha", "address": "192.0.2.1:7601", "subnet": "10.128.0.0/24",
            "status": "ready", "status_since": 0, "joined_at": 0,
            "facts": {
                "os": "linux", "arch": "amd64", "kernel": "", "version": "", "cpu": 1000, "memory": 1024,
                "cluster_versions": { "min": max - 1, "max": max },
            },
        }))
        .unwrap();
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(0), vec![Op::put(node)]));
        state
    }

    #[test]
    fn raising_needs_every_server_and_no_agent_two_versions_behind() {
        let current = ClusterVersion(4);
        let target = ClusterVersion(5);
        let servers = [server("a", Some(5)), server("b", Some(4)), server("c", None)];
        let error = check_change(&state_with_node(3), &servers, current, target).unwrap_err();
        let expected = "cannot be raised to 5: server b (b:7600) supports up to version 4; \
                        server c (c:7600) does not respond; node alpha supports up to version 3";
        assert_eq!(error.reason, expected);
        assert_eq!(
            check_change(&state_with_node(4), &servers[..1], current, target),
            Ok(())
        );
        assert!(check_change(&state_with_node(4), &servers[..1], target, current).is_err());
    }
}
