//! A volume leaves a lost node by itself only if its pod has a lease and its driver's detach cuts off access.

use serde_json::json;

use super::driver::{DETACH, LIFE_CYCLE, UNSTAGE};
use super::site::{SHORT_LEASE, Site, claim, other, pod_spec, stateful_set};

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Starts the pod `db-0` with a lease and data, and returns its node.
fn deploy_with_lease(site: &Site) -> String {
    let mut pod = pod_spec("db");
    pod["tolerations"] = json!([{
        "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0,
    }]);
    site.apply(&[claim("db"), stateful_set("db", &pod)]);
    site.write_data("db");
    site.until_running("db")
}

#[test]
fn a_hung_node_loses_its_volume_and_cleans_up_when_it_returns() {
    let Some(site) = Site::start(SHORT_LEASE) else { return };
    site.declare_that_detach_fences();
    let home = deploy_with_lease(&site);
    let agent = site.cluster.process("agent", &home);
    agent.signal("STOP");
    site.until_running_on("db", other(&home));
    assert!(site.driver.has_call(DETACH, "forced"));

    let stale = format!("of={}/file", site.mounts(&home)[0]);
    let _ = site
        .cluster
        .lab
        .exec(&home, &["dd", "if=/etc/hosts", &stale, "conv=fsync"])
        .fails_with(1);
    site.assert_has_data("db");
    agent.signal("CONT");
    site.until_unmounted(&home);
    site.delete_all();
}

#[test]
fn a_disconnected_node_unstages_its_volume_before_the_detach() {
    let Some(site) = Site::start(SHORT_LEASE) else { return };
    site.declare_that_detach_fences();
    let home = deploy_with_lease(&site);
    site.cluster.lab.disconnect(&home);
    site.until_running_on("db", other(&home));
    site.assert_has_data("db");
    assert_eq!(site.driver.steps(&home), LIFE_CYCLE);
    site.cluster.lab.reconnect(&home);
    site.finish();
}

#[test]
fn a_driver_that_does_not_fence_waits_for_out_of_service() {
    let Some(site) = Site::start(SHORT_LEASE) else { return };
    let home = deploy_with_lease(&site);
    site.cluster.lab.disconnect(&home);
    site.driver.until_call(UNSTAGE, &home, "OK");
    // The successor is placed after the replacement delay.
    site.until_field("pod/db-0", "/spec/nodeName", other(&home));
    site.until_prints("explain db", &[&home, OUT_OF_SERVICE]);
    assert!(!site.driver.has_call(DETACH, "started"));

    site.kubectl(&format!("taint node {home} {OUT_OF_SERVICE}=nodeshutdown:NoExecute"));
    site.assert_has_data("db");
    site.cluster.lab.reconnect(&home);
    site.finish();
}

#[test]
fn a_pod_without_a_lease_keeps_its_volume_until_out_of_service() {
    let Some(site) = Site::start(SHORT_LEASE) else { return };
    site.declare_that_detach_fences();
    site.gantry("node update h3 --availability pause");
    site.deploy("plain");
    site.write_data("plain");
    assert_eq!(deploy_with_lease(&site), "h2");
    site.gantry("node activate h3");
    site.cluster.lab.disconnect("h2");
    // The pod with a lease shows that the replacement delay has passed.
    site.until_running_on("db", "h3");
    site.until_prints("explain plain", &["kubectl taint node h2", OUT_OF_SERVICE]);
    assert_eq!(site.driver.count("attachments"), 2);
    assert!(!site.driver.has_call(DETACH, "forced"));

    site.kubectl(&format!("taint node h2 {OUT_OF_SERVICE}=nodeshutdown:NoExecute"));
    site.until_running_on("plain", "h3");
    site.assert_has_data("plain");
    site.cluster.lab.reconnect("h2");
    site.until_prints("doctor", &["still has the taint", OUT_OF_SERVICE]);
    site.kubectl(&format!("taint node h2 {OUT_OF_SERVICE}-"));
    site.until_unmounted("h2");
    site.delete_all();
}
