//! Generates the table of Kubernetes types. The generator is an example of `gantry-kube-objects`, because it needs that crate's list
//! of resources and a JSON parser.

use std::path::Path;
use std::process::{Command, Stdio};

pub(crate) const TABLE: &str = "crates/kubernetes/objects/src/schema/table.txt";

/// Runs the generator on a checkout of Kubernetes and replaces the table with its output.
pub(crate) fn generate(root: &Path, checkout: Option<String>) -> Result<(), String> {
    let output = Command::new("cargo")
        .args(["run", "--package=gantry-kube-objects", "--example=generate-schema"])
        .arg(checkout.ok_or("expected the directory of Kubernetes")?)
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cannot run cargo: {error}"))?;
    if !output.status.success() {
        return Err("the generator failed".into());
    }
    std::fs::write(root.join(TABLE), output.stdout).map_err(|error| format!("cannot write {TABLE}: {error}"))
}
