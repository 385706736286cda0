//! Tests the client against an in-process registry with fault injection.

mod auth;
mod credentials;
mod fake;
mod faults;
mod image;
mod reuse;
mod transfer;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_env::System;
use gantry_image_store::Store;
use gantry_model::ImageReference;
use gantry_registry_client::{Client, Keychain, Options, Phase, Step, Timing};
use tempfile::TempDir;

/// Longer than any successful operation takes.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Options with fast retries, and with timeouts long enough for a busy machine.
fn options() -> Options {
    Options {
        timing: Timing {
            connect: TIMEOUT,
            stall: TIMEOUT,
            commit: TIMEOUT,
            backoff_min: Duration::from_millis(4),
            backoff_max: Duration::from_millis(20),
            retry_after_max: Duration::from_secs(2),
            attempts_max: 5,
        },
        certs_dirs: Vec::new(),
        ..Options::default()
    }
}

/// Shortens the stall timeout, while leaving a busy machine enough time to respond.
fn with_short_stall_timeout(mut options: Options) -> Options {
    options.timing.stall = Duration::from_secs(3);
    options
}

/// Options that use plain HTTP for these registries without trying TLS first.
fn plain(registries: &[&fake::FakeRegistry]) -> Options {
    Options {
        plain_http: registries.iter().map(|registry| registry.name()).collect(),
        ..options()
    }
}

fn client(options: Options) -> Client {
    Client::new(options, Dialer::unrestricted(), Arc::new(System))
}

fn store() -> (TempDir, Arc<Store>) {
    let dir = TempDir::new().expect("create temp dir");
    let store = Store::open(dir.path().join("images")).expect("a fresh store");
    (dir, Arc::new(store))
}

fn reference(registry: &fake::FakeRegistry, rest: &str) -> ImageReference {
    format!("{}/{rest}", registry.name()).parse().expect("a reference")
}

fn anonymous() -> Keychain {
    Keychain::default()
}

/// Collects all steps.
#[derive(Default)]
struct Steps(Mutex<Vec<Step>>);

impl Steps {
    fn recorder(&self) -> impl Fn(Step) + Send + Sync {
        |step| self.0.lock().expect("lock poisoned").push(step)
    }

    /// Returns the phases of one layer or document, without consecutive duplicates.
    fn phases(&self, what: &str) -> Vec<Phase> {
        let steps = self.0.lock().expect("lock poisoned");
        let mut phases: Vec<_> = steps
            .iter()
            .filter(|step| step.what == what)
            .map(|step| step.phase)
            .collect();
        phases.dedup();
        phases
    }
}
