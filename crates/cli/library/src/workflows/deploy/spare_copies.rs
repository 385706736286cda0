//! The standby copies and old copies of volumes that would be lost with a node.

use gantry_client::Client;
use gantry_model::ApiError;
use gantry_model::object::Node;
use gantry_model::volume_copy::CopyKind;
use serde::Serialize;
use serde_json::Value;

use crate::output::Table;

/// A copy of a volume that no replica mounts.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct SpareCopy {
    volume: String,
    node: String,
    kind: String,
}

/// Returns the spare copies on the named nodes, in order of volume.
///
/// # Errors
/// Fails if a node does not exist.
pub async fn on_nodes(client: &Client, names: &[String]) -> Result<Vec<SpareCopy>, ApiError> {
    let mut copies = Vec::new();
    for name in names {
        copies.extend(on_node(&client.node(name).await?));
    }
    copies.sort();
    Ok(copies)
}

fn on_node(node: &Node) -> Vec<SpareCopy> {
    let copies = node.facts.copies.values();
    copies
        .filter(|copy| matches!(copy.kind, CopyKind::Standby | CopyKind::Old))
        .map(|copy| SpareCopy {
            volume: copy.volume.clone(),
            node: node.name.clone(),
            kind: copy.kind.to_string(),
        })
        .collect()
}

/// Formats the copies as a table after an empty line, unless there are none.
pub fn text(copies: &[SpareCopy]) -> String {
    if copies.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["VOLUME", "NODE", "WOULD LOSE"]);
    for copy in copies {
        table.push(&copy.volume, [&copy.volume, &copy.node, &copy.kind], Value::Null);
    }
    format!("\n{}", table.render(false))
}
