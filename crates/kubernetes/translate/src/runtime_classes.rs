//! RuntimeClasses, and what they add to the pods that name them.

use std::borrow::Cow;

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::spec::{RuntimeClass, ServiceSpec};
use gantry_model::{ByteSize, MilliCpu};
use gantry_state::State;
use serde_json::Value;

use crate::input::{Input, amount};
use crate::{Handler, Put, Write, document};

/// The handler of RuntimeClasses.
pub(crate) struct Classes;

impl Handler for Classes {
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        if let Err(why) = native(put.new.text("metadata.name"), put.new).check_handler() {
            write.warn(format!("pods of this class will not start: {why}"));
        }
        document::put(write, put.resource, put.new)
    }
}

/// Adds the overhead and scheduling of its class to a Pod that is being created. It keeps them if the class changes later.
pub(crate) fn admit_pod(state: &State, resource: &ResourceType, pod: &mut Value) -> Result<(), Status> {
    if resource.built_in_kind() != KubeKind::Pod {
        return Ok(());
    }
    apply(state, pod.at_mut("spec")).map_err(|why| Status::forbidden(resource, pod.text("metadata.name"), why))
}

/// Returns the template of a workload with the overhead and scheduling of its class. A Pod has them already, and a missing class has none.
pub(crate) fn complete_template<'a>(state: &State, input: &Input<'a>) -> Result<Cow<'a, Value>, Status> {
    let mut template = Cow::Borrowed(input.template);
    let is_missing = of_pod(state, input.template.at("spec")).is_some_and(|class| class.handler.is_empty());
    if input.resource.built_in_kind() != KubeKind::Pod
        && !is_missing
        && (template.has("spec.runtimeClassName") || template.has("spec.overhead"))
    {
        let applied = apply(state, template.to_mut().at_mut("spec"));
        applied.map_err(|why| Status::forbidden(input.resource, input.name, why))?;
    }
    Ok(template)
}

/// Returns the class that a `PodSpec` names.
pub(crate) fn of_pod(state: &State, pod: &Value) -> Option<Box<RuntimeClass>> {
    let name = Some(pod.text("runtimeClassName")).filter(|name| !name.is_empty())?;
    let class = document::read(state, KubeKind::RuntimeClass, "", name).unwrap_or_default();
    Some(Box::new(native(name, &class)))
}

/// Keeps what a class that is now missing has given to the same template, so that its pods are not replaced.
pub(crate) fn keep_class(admitted: &ServiceSpec, spec: &mut ServiceSpec) {
    if spec
        .template
        .runtime
        .as_ref()
        .is_some_and(|class| class.handler.is_empty())
    {
        spec.template.runtime.clone_from(&admitted.template.runtime);
        spec.template
            .first_mut()
            .resources
            .clone_from(&admitted.template.first().resources);
        spec.placement.clone_from(&admitted.placement);
    }
}

/// Adds the overhead of a `PodSpec` to what its first container reserves, so that placement and quotas count it.
pub(crate) fn reserve_overhead(pod: &Value, spec: &mut ServiceSpec) {
    let Some(container) = spec.template.containers.first_mut().filter(|_| pod.has("overhead")) else {
        return;
    };
    let overhead = |name: &str| amount(name, &pod["overhead"][name]).unwrap_or(0);
    let cpu = |own: MilliCpu| MilliCpu(own.0.saturating_add(overhead("cpu")));
    let memory = |own: ByteSize| ByteSize(own.0.saturating_add(overhead("memory")));
    for resources in std::iter::once(&mut container.resources).chain(spec.template.resources.as_deref_mut()) {
        resources.cpu_reservation = cpu(resources.cpu_reservation);
        resources.cpu_limit = resources.cpu_limit.map(cpu);
        resources.memory_reservation = memory(resources.memory_reservation);
        resources.memory_limit = resources.memory_limit.map(memory);
    }
}

/// Why a pod cannot have its RuntimeClass.
#[derive(Debug, thiserror::Error)]
enum ClassError {
    #[error("pod rejected: RuntimeClass {0:?} not found")]
    NotFound(String),
    #[error("pod rejected: spec.overhead must be omitted, or equal that of the pod's RuntimeClass")]
    Overhead,
    #[error("conflict: the RuntimeClass selects nodes with {key}={of_class}, and the pod those with {key}={of_pod}")]
    NodeSelector {
        key: String,
        of_class: String,
        of_pod: String,
    },
}

/// Changes a `PodSpec` as the admission plugin `RuntimeClass` does, or returns why the pod is rejected.
fn apply(state: &State, pod: &mut Value) -> Result<(), ClassError> {
    let name = pod.text("runtimeClassName");
    let mut class = Value::Null;
    if !name.is_empty() {
        let found = document::read(state, KubeKind::RuntimeClass, "", name);
        class = found.ok_or_else(|| ClassError::NotFound(name.to_string()))?;
    }
    let overhead = class.at("overhead.podFixed");
    let is_equal = |name: &str| amount(name, &overhead[name]) == amount(name, &pod["overhead"][name]);
    if pod.has("overhead") && (overhead.is_null() || !is_equal("cpu") || !is_equal("memory")) {
        return Err(ClassError::Overhead);
    }
    pod.set_or_omit("overhead", overhead.clone());
    for (key, value) in class.string_map("scheduling.nodeSelector") {
        if let Some(own) = pod["nodeSelector"][&key].as_str().filter(|own| *own != value) {
            return Err(ClassError::NodeSelector {
                of_pod: own.to_string(),
                of_class: value,
                key,
            });
        }
        pod["nodeSelector"][&key] = value.into();
    }
    for toleration in class.items("scheduling.tolerations") {
        if !pod.items("tolerations").contains(toleration) {
            let extended = [pod.items("tolerations"), std::slice::from_ref(toleration)].concat();
            pod.set("tolerations", extended);
        }
    }
    Ok(())
}

fn native(name: &str, class: &Value) -> RuntimeClass {
    RuntimeClass {
        name: name.to_string(),
        handler: class.text("handler").to_string(),
    }
}
