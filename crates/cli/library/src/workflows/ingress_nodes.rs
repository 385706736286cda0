//! Warns of changes to nodes and settings that leave the ingress unserved, or that a node cannot apply yet.
//!
//! The warnings fail no command, so there are none if the nodes or the settings cannot be read.

use gantry_client::Client;
use gantry_model::NodeId;
use gantry_model::object::{ClusterConfig, IngressNodes, LABEL_INGRESS, Node, NodeStatus};
use gantry_proto::Convert;
use gantry_proto::api::Empty;

use crate::output;

/// The nodes of the cluster, and the setting that selects which of them run the ingress.
pub struct IngressView {
    selection: IngressNodes,
    nodes: Vec<Node>,
}

impl IngressView {
    /// Reads the current state.
    pub async fn read(client: &Client) -> Option<Self> {
        let config = client.cluster().get_cluster_config(&Empty {}).await.ok()?;
        Some(Self {
            selection: ClusterConfig::from_proto(config).ok()?.ingress_nodes,
            nodes: client.nodes().await.ok()?,
        })
    }

    /// Warns of what has changed since this view was read.
    pub async fn warn_of_changes(&self, client: &Client) {
        let Some(after) = Self::read(client).await else { return };
        for warning in self.warnings(&after) {
            output::warn(&warning);
        }
    }

    /// Warns if other ready nodes remain after these have left, but none of them runs the ingress.
    pub fn warn_of_leaving(&self, leaving: &[NodeId]) {
        let remains = |node: &Node| node.status == NodeStatus::Ready && !leaving.contains(&node.id);
        let loses_member = self.members().any(|member| leaving.contains(&member.id));
        if loses_member && self.nodes.iter().any(remains) && !self.members().any(remains) {
            output::warn(&format!("no other ready node runs the ingress; {}", remedy()));
        }
    }

    fn warnings(&self, after: &Self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.is_served() && !after.is_served() {
            warnings.push(format!(
                "no ready node runs the ingress any more, so no site answers; {}",
                remedy()
            ));
        }
        for node in &after.nodes {
            let was_included = self.members().any(|member| member.id == node.id);
            if was_included && !after.selection.includes(node) && node.status == NodeStatus::Down {
                warnings.push(format!(
                    "node {0} is down, so it keeps its TLS keys and may serve until its agent returns; \
                     if you no longer trust it, run `gantry node rm {0}` and replace the certificates",
                    node.name
                ));
            }
        }
        warnings
    }

    fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| self.selection.includes(node))
    }

    fn is_served(&self) -> bool {
        self.members().any(|node| node.status == NodeStatus::Ready)
    }
}

fn remedy() -> String {
    format!("include one with `gantry node update NODE --label-add {LABEL_INGRESS}=true`")
}

#[cfg(test)]
mod tests {
    use gantry_model::Timestamp;
    use gantry_model::object::Availability;

    use super::*;

    /// Returns the view of a ready node `a` and a node `b` that is down, with these values of the label.
    fn view(selection: IngressNodes, labels: [Option<bool>; 2]) -> IngressView {
        let node = |index: usize, name: &str, status| Node {
            id: NodeId(index as u64),
            name: name.to_string(),
            address: String::new(),
            subnet: "10.128.0.0/24".parse().unwrap(),
            labels: labels[index]
                .iter()
                .map(|value| (LABEL_INGRESS.to_string(), value.to_string()))
                .collect(),
            availability: Availability::Active,
            status,
            status_since: Timestamp(0),
            facts: Default::default(),
            metadata: Default::default(),
            joined_at: Timestamp(0),
            keeps_volumes: false,
            ingress_draining_since: None,
        };
        let nodes = vec![node(0, "a", NodeStatus::Ready), node(1, "b", NodeStatus::Down)];
        IngressView { selection, nodes }
    }

    #[test]
    fn excluding_the_last_ready_node_or_one_that_is_down_is_a_warning() {
        let before = view(IngressNodes::Auto, [None, None]);
        for (selection, labels, expected) in [
            (IngressNodes::All, [None, None], vec![]),
            (IngressNodes::Auto, [Some(false), None], vec!["no ready node "]),
            (IngressNodes::Auto, [None, Some(false)], vec!["node b is down"]),
            (
                IngressNodes::Labeled,
                [None, None],
                vec!["no ready node ", "node b is down"],
            ),
        ] {
            let after = view(selection, labels);
            let warnings = before.warnings(&after);
            assert_eq!(Vec::from_iter(warnings.iter().map(|warning| &warning[..14])), expected);
            assert!(after.warnings(&after).is_empty());
        }
    }
}
