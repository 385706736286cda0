//! Pulls or pushes one image and prints the elapsed time and peak memory, for `tests/bench/transfers`.
//!
//! Usage: `transfer pull|push STORE REFERENCE`. A plain-HTTP registry on loopback needs no configuration.

use std::process::ExitCode;
use std::sync::Arc;

use gantry_dialer::Dialer;
use gantry_env::{Env, System};
use gantry_image_store::Store;
use gantry_model::{ApiError, DurationMs, ImageReference};
use gantry_registry_client::{Client, Keychain, Options, Platforms, PullRequest, PushRequest, Reuse};

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [action, store, reference] = arguments.as_slice() else {
        eprintln!("usage: transfer pull|push STORE REFERENCE");
        return ExitCode::from(2);
    };
    match transfer(action, store, reference).await {
        Ok(text) => {
            println!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

async fn transfer(action: &str, store: &str, reference: &str) -> Result<String, ApiError> {
    let store = Arc::new(Store::open(store)?);
    let reference: ImageReference = reference
        .parse()
        .map_err(|error| ApiError::invalid("reference", format!("{error}")))?;
    let client = Client::new(Options::default(), Dialer::unrestricted(), Arc::new(System));
    let keychain = Keychain::default();
    let begin = System.monotonic();
    let digest = match action {
        "pull" => {
            let request = PullRequest {
                reference: &reference,
                platforms: Platforms::Host,
                keychain: &keychain,
                unpack: true,
                reuse: Reuse::Any,
            };
            client.pull(&store, request, &|_| {}).await?.image
        }
        _ => {
            // The same steps as `gantry image push`.
            let lease = store.lease_in_memory(DurationMs::secs(600));
            let target = store.target(&reference);
            let request = PushRequest {
                reference: &reference,
                image: target.map(|target| store.compressed(&lease, target)).transpose()?,
                keychain: &keychain,
            };
            client.push(&store, request, &|_| {}).await?.digest
        }
    };
    let took = System.monotonic() - begin;
    Ok(format!(
        "{{\"digest\":\"{digest}\",\"ms\":{},\"peak_kib\":{}}}",
        took.0,
        peak_kib()
    ))
}

/// Returns the peak resident set size in KiB.
fn peak_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok())
        .unwrap_or(0)
}
