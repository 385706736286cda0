//! What follows from the address families of a node.

use gantry_netplan::{AddressFamilies, TunnelFilter};

use super::*;

fn ipv6_node() -> NodeNetwork {
    let mut network = network();
    network.host.families = AddressFamilies::AdvertisesIpv6;
    let subnet = "10.128.2.0/24".parse().expect("a network");
    let address = "2001:db8::2".parse().expect("an address");
    network.peers.insert(REMOTE, gantry_netplan::Peer::new(subnet, address));
    network
}

#[test]
fn an_ipv6_node_is_known_to_its_peers_by_its_gateway_address() {
    let plan = ipv6_node().plan();
    let rules = render_nft(&plan, "t");
    assert!(
        rules.contains("ip daddr != 10.128.1.0/24 snat to 10.128.1.1"),
        "{rules}"
    );
    let links = TunnelLinks {
        vxlan: "t".to_string(),
        wireguard: ["w", "x"].map(String::from),
    };
    let admitted = "add element ip t plain_nodes { 10.128.2.1 }";
    let filter = |plain| TunnelFilter::new(&plan, &links, plain).render("ip t");
    assert!(filter(plan.tunnel_ends()).contains(admitted));
    assert!(!filter(BTreeSet::new()).contains(admitted));
}

#[test]
fn a_kernel_without_ipv6_gets_a_plan_without_it() {
    let mut network = network();
    let mut web = service(1, "shop", "web", &["shop_default"]);
    web.networks.values_mut().for_each(|attached| attached.ipv6 = true);
    network.add_service(web);
    assert!(network.plan().has_ipv6());
    network.host.families = AddressFamilies::Ipv4Only;
    assert!(!network.plan().has_ipv6());
}
