//! `gantry ingress maintenance`.

use gantry_tests::until;

use super::{FIRST, SHAPE, Site};

fn until_status(site: &Site, status: &str) {
    for node in site.cluster.agents() {
        for url in ["http://shop.test/", "http://shop.test/api"] {
            until("the node has the change", || {
                let page = site.page(&node, url, &[]);
                if page.status == status {
                    Ok(())
                } else {
                    Err(format!("{url}: {page:?}"))
                }
            });
        }
        assert_eq!(site.page(&node, "http://sticky.test/", &[]).status, "200");
    }
}

#[test]
fn maintenance_outlasts_an_apply_and_replaces_no_replica() {
    let site = Site::start(SHAPE, FIRST);
    let addresses = site.addresses("web");
    let _ = site.cluster.gantry(&["ingress", "maintenance", "on", "shop.test"]).ok();
    site.apply(FIRST);
    until_status(&site, "503");
    for command in [["ingress", "ls"], ["explain", "http://shop.test/"]] {
        let shown = site.cluster.gantry(&command).ok();
        assert!(shown.contains("in maintenance"), "{shown}");
    }
    let _ = site
        .cluster
        .gantry(&["ingress", "maintenance", "off", "shop.test"])
        .ok();
    until_status(&site, "200");
    assert_eq!(site.addresses("web"), addresses);
}
