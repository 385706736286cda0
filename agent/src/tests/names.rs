//! Image name synchronization after the node and the cluster were out of contact. Requires root.

use gantry_proto::api::{Empty, TagImageRequest};

use super::real::{Host, isolated};
use super::standalone::engine;
use crate::testing::{DEADLINE, until};

const BUSYBOX: &str = "docker.io/library/busybox:test";
const NEW: &str = "docker.io/library/new:v1";

/// Returns the node's image names.
async fn image_names(host: &Host) -> Vec<String> {
    let listed = engine(host).list_images(Empty {}).await.expect("listed").into_inner();
    let images = listed.items.into_iter().map(|image| image.references);
    images.flatten().collect()
}

async fn until_named(host: &Host, names: &[&str]) {
    let waiting = async {
        while image_names(host).await != names {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    let synced = tokio::time::timeout(DEADLINE, waiting).await.is_ok();
    assert!(synced, "{:?} instead of {names:?}", image_names(host).await);
}

async fn until_reported(host: &Host, name: &str) {
    until(name, || host.server.state().names.contains(name)).await;
}

#[test]
fn only_names_removed_while_the_node_was_down_are_removed() {
    isolated(|| async {
        let host = Host::new("names-gone").await;
        let agent = host.start();
        host.with_image().await;
        until_reported(&host, BUSYBOX).await;
        let tag = TagImageRequest {
            source: BUSYBOX.to_string(),
            reference: NEW.to_string(),
        };
        engine(&host).tag_image(tag).await.expect("tagged");
        until_reported(&host, NEW).await;
        agent.stop().await;
        host.server.state().names.remove(NEW);
        let agent = host.start();
        until("a second session", || host.server.state().sessions >= 2).await;
        until_named(&host, &[BUSYBOX]).await;
        assert!(
            !host.server.state().names.contains(NEW),
            "the name is not reported again"
        );
        agent.stop().await;
    });
}

#[test]
fn name_created_while_the_cluster_rejected_reports_is_reported_later() {
    isolated(|| async {
        let host = Host::new("names-made").await;
        let agent = host.start();
        host.with_image().await;
        until_reported(&host, BUSYBOX).await;
        host.server.state().refuses_names = true;
        let tag = TagImageRequest {
            source: BUSYBOX.to_string(),
            reference: NEW.to_string(),
        };
        engine(&host).tag_image(tag).await.expect("tagged");
        assert!(!host.server.state().names.contains(NEW));
        agent.stop().await;
        host.server.state().refuses_names = false;
        let agent = host.start();
        until_reported(&host, NEW).await;
        assert_eq!(image_names(&host).await, [BUSYBOX, NEW]);
        agent.stop().await;
    });
}
