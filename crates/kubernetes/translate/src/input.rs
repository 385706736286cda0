//! The input of the translation of a pod template, which storage and policies also check.

use gantry_kube_objects::ResourceType;
use gantry_kube_objects::quantity::Quantity;
use gantry_model::Name;
use gantry_model::spec::{HostPathType, PodNaming};
use serde_json::Value;

/// A pod template and the object that has it.
#[derive(Debug, Clone)]
pub struct Input<'a> {
    /// The namespace of the object.
    pub namespace: &'a Name,
    /// Its type.
    pub resource: &'a ResourceType,
    /// Its name.
    pub name: &'a str,
    /// The template: `metadata` and `spec`.
    pub template: &'a Value,
    /// The path of the template's `spec` in the object, such as `spec.template.spec`.
    pub path: &'a str,
    /// How the pods are named.
    pub naming: PodNaming,
    /// The `volumeClaimTemplates` of a StatefulSet.
    pub claim_templates: &'a [Value],
}

/// Returns a quantity in millicores for CPU, and otherwise in whole units.
pub(crate) fn amount(resource: &str, quantity: &Value) -> Option<u64> {
    let quantity = Quantity::from_json(quantity)?;
    let amount = match resource {
        "cpu" => quantity.milli(),
        _ => quantity.units(),
    };
    Some(u64::try_from(amount.max(0)).unwrap_or(u64::MAX))
}

/// Parses the `type` of a `hostPath`.
pub(crate) fn host_path_type(name: &str) -> Option<HostPathType> {
    Some(match name {
        "Directory" => HostPathType::Directory,
        "DirectoryOrCreate" => HostPathType::DirectoryOrCreate,
        "File" => HostPathType::File,
        "FileOrCreate" => HostPathType::FileOrCreate,
        "Socket" => HostPathType::Socket,
        "CharDevice" => HostPathType::CharDevice,
        "BlockDevice" => HostPathType::BlockDevice,
        _ => return None,
    })
}
