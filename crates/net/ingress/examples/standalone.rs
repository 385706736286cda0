//! A standalone ingress for `tests/bench/ingress`: `standalone LISTEN WORKERS`. Each line of its input is a `SnapshotDelta` in JSON, as the
//! agent would send it.

use std::error::Error;
use std::sync::Arc;

use gantry_env::System;
use gantry_ingress::{Certificates, Config, Ingress, Table};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [listen, workers] = arguments.as_slice() else {
        return Err("usage: standalone LISTEN WORKERS".into());
    };
    let config = Config {
        http: Some(listen.parse()?),
        workers: workers.parse()?,
        ..Config::default()
    };
    let ingress = Ingress::new(config, Arc::new(System))?;
    let mut table = Table::default();
    for line in std::io::stdin().lines() {
        table = table.updated(serde_json::from_str(&line?)?);
        ingress.apply(table.clone(), Certificates::default()).await?;
    }
    std::future::pending().await
}
