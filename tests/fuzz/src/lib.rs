//! Fuzz targets for the parsers of untrusted input.
//!
//! A target is a function of arbitrary bytes that panics when a property is violated. `tests/fuzz/run` drives one with libFuzzer;
//! `tests/corpora.rs` replays `corpus/TARGET/`. A target returns whether the input got past the first parser, so that the replay
//! notices a corpus that no longer reaches anything.

mod backups;
mod cluster;
mod deltas;
mod documents;
mod files;
mod http1;
mod images;
mod kubernetes;
mod linked;
mod reports;
mod requests;
mod signatures;
mod snippets;
mod specs;
mod workers;

/// A fuzz target. Returns whether the input was accepted.
pub type Target = fn(&[u8]) -> bool;

/// Returns the target with that name, which is also its directory in `corpus/`.
#[must_use]
pub fn target(name: &str) -> Option<Target> {
    Some(match name {
        "compose" => documents::compose,
        "dockerfile" => documents::dockerfile,
        "layer" => images::layer,
        "image-manifest" => images::manifest,
        "registry" => requests::registry,
        "dns" => requests::dns,
        "http1" => http1::response,
        "routing" => gantry_ingress::check_routing,
        "apply-request" => specs::apply_request,
        "specs" => specs::apply_and_schedule,
        "kubernetes-body" => kubernetes::body,
        "kubernetes-patches" => kubernetes::patches,
        "delta" => deltas::delta,
        "worker-frames" => workers::frames,
        "nginx-snippets" => snippets::nginx,
        "signatures" => signatures::search,
        "backup-repository" => backups::repository,
        "node-reports" => reports::node_reports,
        _ => return None,
    })
}
