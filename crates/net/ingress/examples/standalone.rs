//! A standalone ingress for `tests/bench/ingress`. `standalone LISTEN REPLICA WORKERS` proxies requests for `bench.test`
//! to one replica until it is killed.

use std::error::Error;
use std::net::SocketAddrV4;
use std::sync::Arc;

use gantry_env::System;
use gantry_ingress::{Certificates, Config, Ingress, Table};
use gantry_model::assignment::{Endpoint, FrontendAssignment};
use gantry_model::object::Slot;
use gantry_model::spec::IngressRule;
use gantry_model::{NodeId, ReplicaId, ServiceId};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [listen, replica, workers] = arguments.as_slice() else {
        return Err("usage: standalone LISTEN REPLICA WORKERS".into());
    };
    let config = Config {
        http: Some(listen.parse()?),
        workers: workers.parse()?,
        ..Config::default()
    };
    let ingress = Ingress::new(config, Arc::new(System))?;
    let table = Table::of([&service(replica.parse()?)?]);
    ingress.apply(table, Certificates::default()).await?;
    std::future::pending().await
}

fn service(replica: SocketAddrV4) -> Result<FrontendAssignment, Box<dyn Error>> {
    let rule = IngressRule::new("bench.test".parse()?, "/".parse()?, Some(replica.port()));
    let mut service: FrontendAssignment = serde_json::from_value(serde_json::json!({
        "id": ServiceId(1), "namespace": "bench", "name": "web", "endpoint_mode": "vip", "ingress": { "rules": [rule] },
    }))?;
    service.endpoints = vec![Endpoint {
        earlier_ports: Default::default(),
        replica: ReplicaId(1),
        node: NodeId(1),
        address: *replica.ip(),
        slot: Slot::Index(1),
    }];
    Ok(service)
}
