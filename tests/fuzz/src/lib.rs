//! Fuzz targets for the parsers of untrusted input.
//!
//! A target is a function of arbitrary bytes that panics when a property is violated. `tests/fuzz/run` drives one with libFuzzer;
//! `tests/corpora.rs` replays `corpus/TARGET/`. A target returns whether the input got past the first parser, so that the replay
//! notices a corpus that no longer reaches anything.

mod documents;
mod http1;
mod images;
mod kubernetes;
mod requests;
mod specs;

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
        _ => return None,
    })
}
