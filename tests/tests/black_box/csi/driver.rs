//! Observes the test driver and injects its faults, through the files that `tests/csi/README.md` describes.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_tests::until;
use serde_json::Value;

pub(super) const NAME: &str = "loop.gantry.test";
pub(super) const ATTACH: &str = "ControllerPublishVolume";
pub(super) const DETACH: &str = "ControllerUnpublishVolume";
pub(super) const STAGE: &str = "NodeStageVolume";
pub(super) const UNSTAGE: &str = "NodeUnstageVolume";
pub(super) const PUBLISH: &str = "NodePublishVolume";
pub(super) const UNPUBLISH: &str = "NodeUnpublishVolume";

/// The calls of one use of a volume on a node.
pub(super) const LIFE_CYCLE: [&str; 6] = [ATTACH, STAGE, PUBLISH, UNPUBLISH, UNSTAGE, DETACH];

/// Returns the directory of the driver's program and manifest.
pub(super) fn source() -> String {
    let package = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    format!("{package}/csi")
}

/// One outcome of a call.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) method: String,
    pub(super) node: String,
    pub(super) outcome: String,
    pub(super) error: String,
    /// On the clock of [`gantry_tests::machine_ms`].
    pub(super) ms: u64,
}

impl Call {
    fn parse(line: &str) -> Option<Self> {
        let call: Value = serde_json::from_str(line).ok()?;
        Some(Self {
            method: call["method"].as_str()?.to_string(),
            node: call["node"].as_str()?.to_string(),
            outcome: call["outcome"].as_str()?.to_string(),
            error: call["error"].as_str().unwrap_or_default().to_string(),
            ms: call["ms"].as_u64()?,
        })
    }
}

pub(super) struct Driver {
    pub(super) dir: PathBuf,
}

impl Driver {
    pub(super) fn create_in(parent: &Path) -> Self {
        let dir = parent.join("csi");
        fs::create_dir(&dir).expect("the directory can be created");
        Self { dir }
    }

    /// Replaces a file atomically.
    pub(super) fn write(&self, name: &str, content: &Value) {
        let draft = self.dir.join("draft");
        fs::write(&draft, content.to_string()).expect("the file can be written");
        fs::rename(draft, self.dir.join(name)).expect("the file can be renamed");
    }

    pub(super) fn inject(&self, method: &str, fault: &Value) {
        self.write(&format!("{method}.fault"), fault);
    }

    pub(super) fn heal(&self, method: &str) {
        fs::remove_file(self.dir.join(format!("{method}.fault"))).expect("the call has a fault");
    }

    /// Counts the `volumes` or `attachments`.
    pub(super) fn count(&self, kind: &str) -> usize {
        fs::read_dir(self.dir.join(kind)).expect("the controller runs").count()
    }

    pub(super) fn until_count(&self, kind: &str, expected: usize) {
        until(&format!("the driver has {expected} {kind}"), || {
            let count = self.count(kind);
            (count == expected).then_some(()).ok_or_else(|| count.to_string())
        });
    }

    pub(super) fn calls(&self) -> Vec<Call> {
        let text = fs::read_to_string(self.dir.join("calls")).unwrap_or_default();
        text.lines().filter_map(Call::parse).collect()
    }

    /// Returns the successful calls of the [`LIFE_CYCLE`] on a node, without immediate repetitions.
    pub(super) fn steps(&self, node: &str) -> Vec<String> {
        let mut calls = self.calls();
        calls.retain(|call| call.node == node && call.outcome == "OK" && LIFE_CYCLE.contains(&call.method.as_str()));
        let mut steps: Vec<String> = calls.into_iter().map(|call| call.method).collect();
        steps.dedup();
        steps
    }

    pub(super) fn has_call(&self, method: &str, outcome: &str) -> bool {
        self.calls()
            .iter()
            .any(|call| call.method == method && call.outcome == outcome)
    }

    pub(super) fn until_call(&self, method: &str, node: &str, outcome: &str) {
        self.until_call_since(0, method, node, outcome);
    }

    /// Waits for the first such call from `since_ms` on, and returns its time.
    pub(super) fn until_call_since(&self, since_ms: u64, method: &str, node: &str, outcome: &str) -> u64 {
        until(&format!("{method} on {node} is {outcome}"), || {
            let mut calls = self.calls();
            calls.retain(|call| call.ms >= since_ms && call.method == method && call.node == node);
            let found = calls.iter().find(|call| call.outcome == outcome);
            found.map(|call| call.ms).ok_or_else(|| format!("{:?}", calls.last()))
        })
    }
}
