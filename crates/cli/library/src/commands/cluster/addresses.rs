//! `gantry cluster addresses`: lists the floating addresses with their owners and the nodes that hold them.

use gantry_client::Client;
use gantry_model::object::NodeStatus;
use gantry_model::resource::{Kind, Spec};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table};
use crate::workflows::resources::namespace_of;

/// Prints the allocated addresses, and the frontends that wait for one.
pub(super) async fn list(global: &Global) -> Outcome {
    let client = Client::open(global).await?;
    let nodes = client.nodes().await?;
    let mut resources = client.list_resources(Kind::Gateway, &global.namespace()).await?;
    resources.extend(client.list_resources(Kind::Frontend, &global.namespace()).await?);
    let mut rows = Vec::new();
    for resource in &resources {
        let (kind, frontend) = match &resource.spec {
            Spec::Gateway(gateway) => ("gateway", &gateway.status.frontend),
            Spec::Frontend(frontend) => ("frontend", &**frontend),
            _ => continue,
        };
        let address = frontend.status.floating_address;
        // Without a pool, a load balancer has its ports on the nodes instead.
        let has_other_address = kind == "gateway"
            || frontend
                .ports
                .iter()
                .all(|mapping| frontend.published.contains(&mapping.published(mapping.port)));
        if address.is_some() || (frontend.traffic.wants_floating_address && !has_other_address) {
            rows.push((
                address,
                format!("{kind} {}/{}", namespace_of(resource), resource.metadata.name),
                frontend,
            ));
        }
    }
    rows.sort_by_key(|(address, ..)| (address.is_none(), *address));
    let has_pending = rows.iter().any(|(address, ..)| address.is_none());
    let mut table = Table::new(&["ADDRESS", "OWNER", "PORTS", "NODE"]);
    for (address, owner, frontend) in rows {
        let ready = nodes.iter().filter(|node| node.status == NodeStatus::Ready);
        let holders =
            ready.filter(|node| address.is_some_and(|address| node.facts.floating_addresses.contains(&address)));
        let holders: Vec<&str> = holders.map(|node| node.name.as_str()).collect();
        let ports: Vec<String> = frontend
            .ports
            .iter()
            .map(|mapping| format!("{}/{}", mapping.port, mapping.protocol))
            .collect();
        let json = json!({ "address": address, "owner": owner, "ports": ports, "nodes": holders });
        let shown = address.map_or_else(|| "pending".to_string(), |address| address.to_string());
        let node = if holders.is_empty() {
            "none".to_string()
        } else {
            holders.join(",")
        };
        table.push(shown.clone(), [shown, owner, ports.join(","), node], json);
    }
    global.print_list(&table, "no floating addresses found")?;
    if has_pending {
        output::note(
            "note: `gantry events` shows why an address is pending; add some with `gantry cluster update --add-floating-pool RANGE`",
        );
    }
    Ok(())
}
