//! A standalone ingress for `tests/bench/ingress`: `standalone-ingress LISTEN WORKERS FILE` serves the `SnapshotDelta` in a JSON file until it
//! is killed.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use gantry_env::System;
use gantry_ingress::{Certificates, Config, Ingress, Table};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [listen, workers, file] = arguments.as_slice() else {
        return Err("usage: standalone-ingress LISTEN WORKERS FILE".into());
    };
    let config = Config {
        http: Some(listen.parse()?),
        workers: workers.parse()?,
        ..Config::default()
    };
    let ingress = Ingress::new(config, Arc::new(System))?;
    let table = Table::default().updated(serde_json::from_slice(&std::fs::read(file)?)?);
    ingress.apply(table, Certificates::default()).await?;
    // As an agent does. A revision on trial would otherwise lose its share.
    loop {
        tokio::time::sleep(Duration::from_millis(250)).await;
        drop(ingress.take_evidence());
    }
}
