//! The frontends, configs and secrets that the tests assign to the agent.

use super::*;

pub(super) fn service(name: &str, vip: Ipv4Addr) -> Assignment {
    let network = ServiceNetwork {
        vip: Some(vip),
        names: vec![name.to_string()],
        ..ServiceNetwork::default()
    };
    Assignment::Frontend(Arc::new(FrontendAssignment {
        id: ServiceId(1),
        namespace: "shop".parse().expect("a name"),
        name: name.parse().expect("a name"),
        endpoint_mode: Default::default(),
        balance: Default::default(),
        traffic: Default::default(),
        networks: [("shop_default".to_string(), network)].into(),
        ports: Vec::new(),
        endpoints: Vec::new(),
        members: BTreeMap::new(),
        ingress: None,
        vip_ports: Vec::new(),
        has_selector: false,
        target_overrides: Vec::new(),
        external_name: None,
        policies: Vec::new(),
        node_access: Default::default(),
        one_off_of: None,
        floating: None,
        trial_split: None,
        only_slot_address: None,
        roles: None,
        lost: Vec::new(),
        stable_replicas: Vec::new(),
        demand: None,
        hosts: Vec::new(),
    }))
}

pub(super) fn data(id: u64, kind: DataKind, name: &str, content: &str) -> Assignment {
    Assignment::Data(DataRecord {
        id: DataId(id),
        kind,
        namespace: "shop".parse().expect("a name"),
        name: name.parse().expect("a name"),
        version: 1,
        data: gantry_model::resource::single_entry(content.into()),
        labels: BTreeMap::new(),
        created_at: Timestamp(1),
        binary_keys: Vec::new(),
    })
}
