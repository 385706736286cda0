//! A service keeps its state in the Kubernetes API, with the requests that Patroni makes.

use gantry_tests::{Cluster, ClusterSpec, Lab, programs_rootfs, until};
use serde_json::json;

const SHOP: &str = "name: shop
services:
  db:
    image: curl:1
    command: [sleep, '1000']
    stop_grace_period: 0s
    networks: [default, pods]
    x-gantry: {stateful: {}, kubernetes_store: true}
networks:
  pods: {name: cluster.local, external: true}
";

/// Sends the request `METHOD PATH TYPE BODY` with the replica's credentials, and prints the response followed by its status.
const CLIENT: &str = r#"cd /var/run/secrets/kubernetes.io/serviceaccount
exec curl -sN -w '%{http_code}' --cacert ca.crt -H "Authorization: Bearer $(cat token)" -X "$1" ${3:+-H "Content-Type: application/$3" -d "$4"} \
    "https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$(cat namespace)/$2"
"#;

const PATCH: &str = "strategic-merge-patch+json";

#[test]
fn a_service_writes_only_its_store_and_its_watch_outlasts_the_leaders_machine() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 3,
        agents: 0,
        lease_s: 60,
    });
    let leader = cluster.leader();
    let mut servers = cluster.servers().into_iter();
    let host = servers.find(|host| *host != leader).expect("a follower");
    cluster.start_agent(&host);
    cluster.until_nodes_ready(1);
    let tar = programs_rootfs(cluster.dir(), &["/usr/bin/curl"], &[("client", CLIENT.to_string())]);
    let _ = cluster
        .gantry(&["image", "import", &tar.to_string_lossy(), "curl:1"])
        .ok();
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("shop.yaml", SHOP), "--wait"])
        .ok();

    let server = format!("--server={}:7600", Lab::address(&host));
    let exec = |command: &[&str]| {
        let arguments = [&[server.as_str(), "exec", "shop/db", "--"], command].concat();
        cluster.gantry_on(&host, &arguments).out
    };
    let request = |arguments: &[&str], status: &str| {
        let response = exec(&[&["sh", "/client"], arguments].concat());
        if response.ends_with(status) {
            Ok(())
        } else {
            Err(response)
        }
    };
    assert_eq!(exec(&["hostname"]).trim(), "db-0");
    let map = json!({"metadata": {"name": "db-leader", "labels": {"gantry.service": "db"}}}).to_string();
    until("the store is created", || {
        request(&["POST", "configmaps", "json", &map], "201")
    });
    let status = json!({"metadata": {"labels": {"gantry.io/role": "primary"}, "annotations": {"status": "running"}}});
    assert_eq!(
        request(&["PATCH", "pods/db-0", PATCH, &status.to_string()], "200"),
        Ok(())
    );
    let label = r#"{"metadata": {"labels": {"app": "web"}}}"#;
    assert_eq!(request(&["PATCH", "pods/db-0", PATCH, label], "403"), Ok(()));
    assert_eq!(
        request(
            &["PATCH", "configmaps/db-leader", PATCH, r#"{"data": {"a": "b"}}"#],
            "403"
        ),
        Ok(())
    );
    assert_eq!(request(&["GET", "secrets"], "403"), Ok(()));

    let _ = exec(&[
        "sh",
        "-c",
        "setsid sh /client GET 'configmaps?watch=true' </dev/null >/watch 2>&1 &",
    ]);
    let until_watched = |text: &str| {
        until(&format!("the watch has reported {text}"), || {
            let events = exec(&["cat", "/watch"]);
            events.contains(text).then_some(()).ok_or(events)
        });
    };
    until_watched("db-leader");
    cluster.lab.disconnect(&leader);
    let lock = r#"{"metadata": {"annotations": {"leader": "successor"}}}"#;
    until("the lock is taken", || {
        request(&["PATCH", "configmaps/db-leader", PATCH, lock], "200")
    });
    until_watched("successor");
}
