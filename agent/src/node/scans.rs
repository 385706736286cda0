//! Keeps the parts of the node's report up to date that change without the agent: devices, routes and shipped files.

use std::path::PathBuf;

use tokio::sync::watch;

use crate::drivers::cdi;
use crate::drivers::volumes::shipped;
use crate::host::{blocking, faults};
use crate::limits::{DEVICES_POLL_INTERVAL, DISK_POLL_INTERVAL, ROUTES_POLL_INTERVAL};
use crate::node::context::Shared;
use crate::node::report::NodeDynamicInfo;

/// Keeps the device list up to date, since a vendor's toolkit may write CDI specs after the agent has started. Never
/// returns.
pub(crate) async fn monitor_devices(dynamic_info: &watch::Sender<NodeDynamicInfo>) {
    loop {
        tokio::time::sleep(DEVICES_POLL_INTERVAL.to_std()).await;
        let devices = blocking(cdi::names).await;
        dynamic_info.send_if_modified(|dynamic_info| {
            std::mem::replace(&mut dynamic_info.devices, devices) != dynamic_info.devices
        });
    }
}

/// Records the networks that the machine routes. Keeps the previous ones if the routes cannot be read.
pub(crate) async fn scan_routes(shared: &Shared) {
    let listed = shared.drivers.network.routed_networks().await;
    faults::record("list the node's routes", &listed);
    if let Ok(networks) = listed {
        shared.dynamic_info.send_if_modified(|dynamic_info| {
            std::mem::replace(&mut dynamic_info.routed_networks, networks) != dynamic_info.routed_networks
        });
    }
}

/// Keeps the routed networks up to date. Never returns.
pub(crate) async fn monitor_routes(shared: &Shared) {
    loop {
        tokio::time::sleep(ROUTES_POLL_INTERVAL.to_std()).await;
        scan_routes(shared).await;
    }
}

/// Adds the volumes with modified copies to those that the node reports. Never returns.
pub(crate) async fn monitor_shipped_files(data_dir: PathBuf, dynamic_info: &watch::Sender<NodeDynamicInfo>) {
    loop {
        tokio::time::sleep(DISK_POLL_INTERVAL.to_std()).await;
        let directory = data_dir.clone();
        let found = blocking(move || shipped::modified(&directory)).await;
        dynamic_info.send_if_modified(|dynamic_info| {
            let before = dynamic_info.volumes.len();
            dynamic_info.volumes.extend(found);
            dynamic_info.volumes.len() != before
        });
    }
}
