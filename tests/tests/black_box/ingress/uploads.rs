//! The confined ingress process can buffer an upload on disk.

use super::{FIRST, SHAPE, Site};

#[test]
fn a_chunked_upload_reaches_nginx_with_its_length() {
    let site = Site::start(SHAPE, FIRST);
    let path = site.cluster.manifest("upload", &"x".repeat(700_000));
    let arguments = ["-T", &path, "-H", "Transfer-Encoding: chunked", "-H", "Expect:"];
    let page = site.page(&site.cluster.agents()[0], "http://sticky.test/length", &arguments);
    assert_eq!((page.status.as_str(), page.text.as_str()), ("200", "700000"));
}
