//! Replays the committed corpus of each fuzz target.

use std::fs;
use std::path::Path;

fn replay(name: &str) {
    let target = gantry_fuzz::target(name).expect("a known target");
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let mut accepted = 0;
    for entry in fs::read_dir(Path::new(&package).join("corpus").join(name)).expect("the target has a corpus") {
        let path = entry.expect("a directory entry").path();
        println!("{}", path.display());
        let is_accepted = target(&fs::read(&path).expect("a readable input"));
        let is_seed = path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"seed-"));
        assert!(is_accepted || !is_seed, "the seed {} is rejected", path.display());
        accepted += usize::from(is_accepted);
    }
    assert!(accepted > 0, "no input of {name} is accepted");
}

macro_rules! replays {
    ($($test:ident: $name:literal,)*) => {
        $(#[test]
        fn $test() {
            replay($name);
        })*
    };
}

replays! {
    compose: "compose",
    dockerfile: "dockerfile",
    layer: "layer",
    image_manifest: "image-manifest",
    registry: "registry",
    dns: "dns",
    http1: "http1",
    routing: "routing",
    apply_request: "apply-request",
    specs: "specs",
    kubernetes_body: "kubernetes-body",
    kubernetes_patches: "kubernetes-patches",
    delta: "delta",
    worker_frames: "worker-frames",
    nginx_snippets: "nginx-snippets",
    signatures: "signatures",
    backup_repository: "backup-repository",
    node_reports: "node-reports",
}
