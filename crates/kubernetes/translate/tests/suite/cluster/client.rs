//! Reads and writes objects in the namespace `default`, as the HTTP server does. An object is addressed as `Kind/name`, or in another
//! namespace as `Kind/namespace/name`.

use std::collections::BTreeMap;

use gantry_auth::GROUP_MASTERS;
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, decode, defaults, patch, strategy, validate};
use gantry_kube_translate::workloads::pods;
use gantry_kube_translate::{DeleteOptions, ObjectKey, Propagation, Write, status_of, uid, verbs};
use gantry_leader::admission::{Decision, policy};
use serde_json::{Value, json};

use super::Cluster;

impl Cluster {
    /// Applies YAML as a strategic merge patch to an object, or to a [`minimal`] one if it does not exist.
    pub fn try_apply(&mut self, object: &str, yaml: &str) -> Result<(), Status> {
        self.try_patch(object, "", yaml)
    }

    /// Like [`Self::try_apply`], for a subresource.
    pub fn try_patch(&mut self, object: &str, subresource: &str, yaml: &str) -> Result<(), Status> {
        let (resource, key) = locate(object);
        let schemas = Schemas::of(resource);
        let old = self.find(object);
        let base = old
            .clone()
            .unwrap_or_else(|| minimal(resource, &key, &uid::generate(&self.env)));
        let mut new = patch::strategic(schemas.root(), &base, &decode::yaml(yaml.as_bytes())?.value)?;
        assert_eq!(normalize(schemas.root(), &mut new)?, [""; 0], "unknown fields");
        defaults::apply(resource, &mut new);
        pods::admit(&self.state, resource, old.as_ref(), &mut new)?;
        strategy::prepare(resource, subresource, old.as_ref(), &mut new);
        let errors = validate::validate(resource, subresource, old.as_ref(), &new);
        if !errors.is_empty() {
            return Err(Status::invalid(resource, &key.name, &errors));
        }
        self.write(object, |write| {
            verbs::put(write, resource, subresource, old.as_ref(), &new).map(drop)
        })
    }

    #[track_caller]
    pub fn apply(&mut self, object: &str, yaml: &str) {
        assert_eq!(self.try_apply(object, yaml), Ok(()), "{object}: {yaml}");
    }

    /// Creates an object as it is, for one that has the directives of a patch as data.
    #[track_caller]
    pub fn create(&mut self, object: &str, mut new: Value) {
        let resource = locate(object).0;
        new.set("kind", resource.kind.as_str());
        new.set("apiVersion", resource.api_version());
        new.set("metadata.uid", uid::generate(&self.env));
        let result = self.write(object, |write| verbs::put(write, resource, "", None, &new).map(drop));
        assert_eq!(result, Ok(()), "{object}");
    }

    #[track_caller]
    pub fn scale(&mut self, object: &str, replicas: u32) {
        self.apply(object, &format!("spec: {{replicas: {replicas}}}"));
    }

    #[track_caller]
    pub fn set_image(&mut self, object: &str, tag: &str) {
        let patch =
            json!({"spec": {"template": {"spec": {"containers": [{"name": "main", "image": format!("app:{tag}")}]}}}});
        self.apply(object, &patch.to_string());
    }

    /// Creates the ConfigMap `owner`, and returns the patch that makes it the owner of an object.
    pub fn create_owner(&mut self) -> String {
        self.apply("ConfigMap/owner", "{}");
        let uid = self.get("ConfigMap/owner")["metadata"]["uid"].take();
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid});
        json!({"metadata": {"ownerReferences": [owner]}}).to_string()
    }

    pub fn try_delete(&mut self, object: &str, options: DeleteOptions) -> Result<(), Status> {
        let resource = locate(object).0;
        let old = self.get(object);
        self.write(object, |write| verbs::delete(write, resource, &old, &options).map(drop))
    }

    /// Deletes an object as kubectl does.
    #[track_caller]
    pub fn delete(&mut self, object: &str) {
        let options = DeleteOptions {
            propagation: Some(Propagation::Background),
            ..DeleteOptions::default()
        };
        assert_eq!(self.try_delete(object, options), Ok(()));
    }

    /// Binds a pod to a node, as another scheduler does.
    pub fn bind(&mut self, pod: &str, node: &str) -> Result<(), Status> {
        let binding = json!({"metadata": {"annotations": {"by": "other"}}, "target": {"name": node}});
        self.write(pod, |write| pods::bind(write, &locate(pod).1, &binding))
    }

    /// Returns the HTTP status code of a failure.
    pub fn evict(&mut self, pod: &str) -> Result<(), u16> {
        let options = DeleteOptions {
            is_eviction: true,
            ..DeleteOptions::default()
        };
        self.try_delete(&format!("Pod/{pod}"), options)
            .map_err(|status| status.code)
    }

    pub(super) fn write(
        &mut self,
        object: &str,
        step: impl Fn(&mut Write<'_>) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let (resource, key) = locate(object);
        self.env.advance(gantry_model::DurationMs(1));
        let mut answers = Vec::new();
        if let Some(mutate) = self.mutator {
            let mut trial = Write::new(&self.state, &self.env, &self.principal, &[]);
            trial.set_mutated_pods(&[]);
            step(&mut trial)?;
            if let Some(pod) = trial.take_unmutated_pod() {
                let mut mutated = pod.clone();
                mutate(&mut mutated);
                answers.push((pod, mutated));
            }
        }
        let mut write = Write::new(&self.state, &self.env, &self.principal, &[]);
        if self.mutator.is_some() {
            write.set_mutated_pods(&answers);
        }
        step(&mut write)?;
        assert_eq!(write.take_unmutated_pod(), None);
        let (transaction, warnings) = write.finish();
        let changes = Vec::new();
        let mut decision = Decision { transaction, changes };
        let has_host_access = self.principal.is_in(GROUP_MASTERS);
        let denied = |error| status_of(resource, &key.name, &error);
        if has_host_access {
            policy::raise_levels(&self.state, &self.env, &mut decision).map_err(denied)?;
        }
        policy::check_write(&self.state, &mut decision.transaction, has_host_access).map_err(denied)?;
        verbs::check_limits(&self.state, &mut decision.transaction).map_err(denied)?;
        self.warnings = warnings;
        self.commit(&decision.transaction);
        self.settle();
        Ok(())
    }

    #[track_caller]
    pub fn assert_warned(&self, text: &str) {
        assert!(
            self.warnings.iter().any(|warning| warning.contains(text)),
            "{:?}",
            self.warnings
        );
    }

    pub fn find(&self, object: &str) -> Option<Value> {
        let (resource, key) = locate(object);
        verbs::get(&self.state, resource, &key).map(|found| found.value)
    }

    #[track_caller]
    pub fn get(&self, object: &str) -> Value {
        self.find(object).expect("the object exists")
    }

    pub fn list(&self, kind: &str) -> Vec<Value> {
        let resource = ResourceType::named(KubeKind::from_name(kind));
        let entries = verbs::list(&self.state, resource, resource.is_namespaced.then_some("default"));
        let objects = entries
            .iter()
            .filter_map(|entry| verbs::get(&self.state, resource, &entry.key));
        objects.map(|object| object.value).collect()
    }

    /// Returns the sorted container ports that receive the connections to a port of a Service.
    pub fn target_ports(&self, service: &str, port: u16) -> Vec<u16> {
        let endpoints = gantry_kube_translate::network::endpoints_of(&self.state, "default", service, port);
        let mut ports = Vec::from_iter(endpoints.into_iter().map(|(_, port)| port));
        ports.sort_unstable();
        ports
    }

    pub fn names(&self, kind: &str) -> Vec<String> {
        self.list(kind)
            .iter()
            .map(|object| ObjectKey::of(object).name)
            .collect()
    }

    /// Counts the pods by image tag and state, such as `1 broken Running, 3 v1 Ready`.
    pub fn pods(&self) -> String {
        let mut counts = BTreeMap::<String, usize>::new();
        for pod in self.list("Pod") {
            *counts.entry(describe(&pod)).or_default() += 1;
        }
        Vec::from_iter(counts.iter().map(|(what, count)| format!("{count} {what}"))).join(", ")
    }

    /// Lists the pods, such as `db-0 v1 Ready, db-1 v2 Terminating`.
    pub fn named_pods(&self) -> String {
        let pods = self.list("Pod");
        Vec::from_iter(
            pods.iter()
                .map(|pod| format!("{} {}", pod.text("metadata.name"), describe(pod))),
        )
        .join(", ")
    }

    /// Returns the name of the first pod in a state, such as `Ready`.
    #[track_caller]
    pub fn pod(&self, state: &str) -> String {
        let found = self.list("Pod").into_iter().find(|pod| describe(pod).ends_with(state));
        assert!(found.is_some(), "no pod is {state}: {}", self.pods());
        found.unwrap_or_default().text("metadata.name").to_string()
    }
}

/// Returns the status and reason of a condition, such as `True NewReplicaSetAvailable`; nothing if it is missing.
pub fn condition(object: &Value, kind: &str) -> String {
    let found = object
        .items("status.conditions")
        .iter()
        .find(|condition| condition.text("type") == kind);
    let text = found.map(|condition| format!("{} {}", condition.text("status"), condition.text("reason")));
    text.unwrap_or_default().trim().to_string()
}

#[track_caller]
pub fn assert_refused(result: Result<(), Status>, code: u16, text: &str) {
    let status = result.expect_err(text);
    assert!(
        status.code == code && status.message.contains(text),
        "{} {status}",
        status.code
    );
}

fn describe(pod: &Value) -> String {
    let state = match condition(pod, "Ready").as_str() {
        _ if pod.has("metadata.deletionTimestamp") => "Terminating",
        "True" => "Ready",
        _ => pod.text("status.phase"),
    };
    format!(
        "{} {state}",
        pod["spec"]["containers"][0].text("image").trim_start_matches("app:")
    )
}

fn locate(object: &str) -> (&'static ResourceType, ObjectKey) {
    let (kind, name) = object.split_once('/').expect("Kind/name");
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    let resource = ResourceType::named(KubeKind::from_name(kind));
    (
        resource,
        ObjectKey::new(if resource.is_namespaced { namespace } else { "" }, name),
    )
}

/// Returns an object with the required fields. Its pods have the label `app: NAME` and the container `main`, which runs `app:v1`.
fn minimal(resource: &ResourceType, key: &ObjectKey, uid: &str) -> Value {
    let labels = json!({"app": key.name});
    let mut pod =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "app:v1"}]}});
    if resource.kind.ends_with("Job") {
        pod.set("spec.restartPolicy", "Never");
    }
    let mut object = match resource.kind.as_str() {
        "Pod" => pod,
        "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet" => {
            json!({"spec": {"selector": {"matchLabels": labels}, "template": pod}})
        }
        "Job" | "ReplicationController" => json!({"spec": {"template": pod}}),
        "CronJob" => json!({"spec": {"jobTemplate": {"spec": {"template": pod}}}}),
        "Service" => json!({"spec": {"selector": labels}}),
        "PodDisruptionBudget" => json!({"spec": {"selector": {"matchLabels": labels}}}),
        "HorizontalPodAutoscaler" => {
            json!({"spec": {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": key.name}}})
        }
        "PersistentVolumeClaim" => {
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
        }
        _ => json!({}),
    };
    object.set("kind", resource.kind.as_str());
    object.set("apiVersion", resource.api_version());
    object.set("metadata.name", key.name.as_str());
    object.set("metadata.uid", uid);
    object.set_or_omit("metadata.namespace", key.namespace.as_str());
    object
}
