//! A cluster with the test driver, and the manifests that its tests share.

use std::fs;

use gantry_tests::{ClusterSpec, Kubernetes, until};
use serde_json::{Value, json};

use super::driver::{self, DETACH, Driver, NAME};

pub(super) const ONE_NODE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 60,
};
pub(super) const TWO_NODES: ClusterSpec = ClusterSpec { agents: 2, ..ONE_NODE };
pub(super) const SHORT_LEASE: ClusterSpec = ClusterSpec {
    lease_s: 4,
    ..TWO_NODES
};

/// How many of the driver's last records a failed test prints.
const CALLS_SHOWN: usize = 60;

/// Returns the other one of [`TWO_NODES`].
pub(super) fn other(node: &str) -> &'static str {
    if node == "h2" { "h3" } else { "h2" }
}

pub(super) fn claim(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"storageClassName": "loop", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}},
    })
}

/// Returns the spec of a pod that has a claim at `/data`.
pub(super) fn pod_spec(claim: &str) -> Value {
    json!({
        "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "main", "image": "busybox:1", "command": ["sh", "-c", "trap exit TERM; sleep 3600 & wait"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
    })
}

/// Returns a StatefulSet with the pod `NAME-0`.
pub(super) fn stateful_set(name: &str, pod: &Value) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}}, "spec": pod}},
    })
}

/// When it is dropped, the test fails if the driver has seen two writers or a call out of order.
pub(super) struct Site {
    pub(super) cluster: Kubernetes,
    pub(super) driver: Driver,
}

impl Site {
    /// Returns `None` if the test is skipped.
    pub(super) fn start(shape: ClusterSpec) -> Option<Self> {
        let site = Self::new(Kubernetes::start_as(shape)?);
        site.install();
        Some(site)
    }

    pub(super) fn new(cluster: Kubernetes) -> Self {
        let driver = Driver::create_in(cluster.dir());
        Self { cluster, driver }
    }

    /// Starts the driver, and waits until every node has registered it.
    pub(super) fn install(&self) {
        let cluster = &self.cluster;
        let source = driver::source();
        let state = self.driver.dir.display().to_string();
        let kubeconfig = cluster.kubeconfig().display().to_string();
        let program = format!("{source}/driver");
        let _ = cluster
            .lab
            .spawn("h1", "csi.log", &[&program, "controller", &state, &kubeconfig]);
        cluster.import_busybox(&["busybox:1"]);
        let manifest = fs::read_to_string(format!("{source}/driver.yaml")).expect("the manifest exists");
        let _ = cluster
            .apply(&manifest.replace("$SOURCE", &source).replace("$STATE", &state))
            .ok();
        for node in cluster.agents() {
            self.until_field(
                &format!("csinode/{node}"),
                "/spec/drivers/0/nodeID",
                &format!("id-{node}"),
            );
        }
    }

    pub(super) fn declare_that_detach_fences(&self) {
        self.kubectl(&format!("annotate csidriver {NAME} gantry.io/detach-fences=true"));
    }

    pub(super) fn kubectl(&self, line: &str) -> String {
        self.cluster.kubectl(&line.split(' ').collect::<Vec<_>>()).ok()
    }

    pub(super) fn gantry(&self, line: &str) -> String {
        self.cluster.run_line(line).ok()
    }

    pub(super) fn apply(&self, objects: &[Value]) {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        let _ = self.cluster.apply(&list.to_string()).ok();
    }

    /// Creates a claim and a StatefulSet of this name.
    pub(super) fn deploy(&self, name: &str) {
        self.apply(&[claim(name), stateful_set(name, &pod_spec(name))]);
    }

    /// Waits until the string at a JSON pointer of an object has a value, and returns the object.
    pub(super) fn until_field(&self, object: &str, pointer: &str, expected: &str) -> Value {
        self.cluster
            .until_get(&format!("{pointer} of {object} is {expected}"), &[object], |found| {
                found.pointer(pointer).and_then(Value::as_str) == Some(expected)
            })
    }

    /// Waits until the pod of a StatefulSet runs, and returns its node.
    pub(super) fn until_running(&self, name: &str) -> String {
        let pod = self.until_field(&format!("pod/{name}-0"), "/status/phase", "Running");
        pod["spec"]["nodeName"]
            .as_str()
            .expect("a running pod has a node")
            .to_string()
    }

    pub(super) fn until_running_on(&self, name: &str, node: &str) {
        self.until_field(&format!("pod/{name}-0"), "/spec/nodeName", node);
        assert_eq!(self.until_running(name), node);
    }

    /// Runs a script in the pod of a StatefulSet once that runs, and returns its trimmed output.
    pub(super) fn run(&self, name: &str, script: &str) -> String {
        self.until_running(name);
        let output = self
            .cluster
            .kubectl(&["exec", &format!("{name}-0"), "--", "sh", "-ec", script]);
        output.ok().trim().to_string()
    }

    /// Writes the file that [`Self::assert_has_data`] expects, and flushes it.
    pub(super) fn write_data(&self, name: &str) {
        self.run(name, "echo kept >/data/file; sync -f /data");
    }

    pub(super) fn assert_has_data(&self, name: &str) {
        assert_eq!(self.run(name, "cat /data/file"), "kept");
    }

    /// Repeats a command of `gantry` until its output has all parts.
    pub(super) fn until_prints(&self, line: &str, parts: &[&str]) {
        until(&format!("`{line}` prints {parts:?}"), || {
            let output = self.cluster.run_line(line);
            let is_complete = parts.iter().all(|part| output.out.contains(*part));
            is_complete.then_some(()).ok_or_else(|| format!("{output:?}"))
        });
    }

    /// Returns the staging and target paths that are mounted on a node.
    pub(super) fn mounts(&self, node: &str) -> Vec<String> {
        let table = self.cluster.lab.exec(node, &["cat", "/proc/self/mounts"]).ok();
        let paths = table.lines().filter_map(|line| line.split(' ').nth(1));
        paths
            .filter(|path| path.contains("kubernetes.io~csi") || path.contains("kubernetes.io/csi"))
            .map(String::from)
            .collect()
    }

    pub(super) fn until_unmounted(&self, node: &str) {
        until(&format!("{node} has no mount of a volume"), || {
            let mounts = self.mounts(node);
            mounts.is_empty().then_some(()).ok_or_else(|| mounts.join(" "))
        });
    }

    /// Waits until no attachment or mount is left. A mount in any namespace would keep its loop device.
    pub(super) fn until_released(&self) {
        self.driver.until_count("attachments", 0);
        self.cluster
            .until_get("no VolumeAttachment is left", &["volumeattachments"], |list| {
                list["items"].as_array().is_some_and(Vec::is_empty)
            });
        for node in self.cluster.agents() {
            self.until_unmounted(&node);
        }
        let state = self.driver.dir.display().to_string();
        until("the loop devices are released", || {
            let files = self.cluster.lab.exec("h1", &["losetup", "--output", "BACK-FILE"]).ok();
            if files.contains(&state) { Err(files) } else { Ok(()) }
        });
    }

    /// Deletes the StatefulSets and claims, and waits until nothing is left of their volumes.
    pub(super) fn delete_all(&self) {
        self.kubectl("delete statefulsets,pvc --all --wait=false");
        self.until_released();
        self.driver.until_count("volumes", 0);
    }

    /// Like [`Self::delete_all`], for a test in which every volume must be unmounted before it is detached.
    pub(super) fn finish(&self) {
        self.delete_all();
        assert!(!self.driver.has_call(DETACH, "forced"), "a mounted volume was detached");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let mut calls = self.driver.calls();
        if std::thread::panicking() {
            for call in &calls[calls.len().saturating_sub(CALLS_SHOWN)..] {
                eprintln!(
                    "{} {} {}: {} {}",
                    call.ms, call.node, call.method, call.outcome, call.error
                );
            }
            eprintln!(
                "{}",
                self.cluster
                    .kubectl(&["get", "-A", "pods,pvc,pv,volumeattachments,events"])
                    .out
            );
            self.cluster.print_state();
        } else {
            calls.retain(|call| call.outcome == "violation");
            assert!(calls.is_empty(), "{calls:#?}");
        }
    }
}
