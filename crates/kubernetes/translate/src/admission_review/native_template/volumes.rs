//! The mounts of a native container, each as the kind of volume that gives the same access.

use gantry_kube_objects::Json;
use gantry_kube_objects::quantity::Quantity;
use gantry_model::ByteSize;
use gantry_model::csi::CsiInlineVolume;
use gantry_model::spec::{
    ContainerSpec, DataKind, DataMount, DataReference, Delivery, DeviceSpec, FileSource, ImageMount, Mount, MountKind,
    ProjectMount, ProjectedFile, Projection, Propagation, SharedMount, SharedVolume, TokenProjection, VolumeDevice,
};
use serde_json::{Value, json};

use super::{push, set_given};

/// Adds the mounts of a container to `shown`, and their volumes to `pod`.
pub(super) fn add(pod: &mut Value, shown: &mut Value, spec: &ContainerSpec) {
    let mut all = Vec::new();
    for mount in &spec.mounts {
        all.extend(of_mount(shown, mount));
    }
    all.extend(spec.project_mounts.iter().filter_map(of_project));
    all.extend(spec.image_mounts.iter().map(of_image));
    all.extend(spec.devices.iter().map(of_device));
    all.extend(spec.configs.iter().map(|mount| of_data(DataKind::Config, mount)));
    all.extend(spec.secrets.iter().map(|mount| of_data(DataKind::Secret, mount)));
    for Mounted { mut mount, mut volume } in all {
        let name = format!("volume-{}", pod.items("spec.volumes").len());
        mount.set("name", name.as_str());
        volume.set("name", name);
        push(shown, "volumeMounts", mount);
        push(pod, "spec.volumes", volume);
    }
}

/// A mount and its volume, both without a name.
struct Mounted {
    mount: Value,
    volume: Value,
}

fn show_mount(target: &str, is_read_only: bool, subpath: Option<&str>) -> Value {
    let mut mount = json!({"mountPath": target, "readOnly": is_read_only});
    set_given(&mut mount, "subPath", subpath);
    mount
}

/// Returns `None` for a host path, which the view has, and completes its mount in `shown`. The annotations have the omitted fields.
fn of_mount(shown: &mut Value, mount: &Mount) -> Option<Mounted> {
    let Mount {
        target,
        read_only,
        kind,
    } = mount;
    let (volume, subpath) = match kind {
        MountKind::Bind {
            propagation,
            subpath,
            source: _,
            create_host_path: _,
            path_type: _,
        } => {
            let mut mounts = shown.items_mut("volumeMounts").iter_mut();
            let viewed = mounts.find(|viewed| viewed.text("mountPath") == target)?;
            set_given(viewed, "subPath", subpath.as_deref());
            set_given(viewed, "mountPropagation", show_propagation(*propagation));
            return None;
        }
        MountKind::Volume {
            name,
            subpath,
            device,
            node_name: _,
            no_copy: _,
        } => {
            let volume = match (device, name) {
                (Some(device), _) => show_device(device),
                (None, Some(name)) => json!({"persistentVolumeClaim": {"claimName": name.as_str()}}),
                (None, None) => empty_dir(false, None),
            };
            (volume, subpath.as_deref())
        }
        MountKind::Tmpfs {
            size,
            mode: _,
            options: _,
        } => (empty_dir(true, *size), None),
    };
    let mount = show_mount(target, *read_only, subpath);
    Some(Mounted { mount, volume })
}

const fn show_propagation(propagation: Propagation) -> Option<&'static str> {
    match propagation {
        Propagation::Rprivate | Propagation::Private => None,
        Propagation::Rslave | Propagation::Slave => Some("HostToContainer"),
        Propagation::Rshared | Propagation::Shared => Some("Bidirectional"),
    }
}

fn show_device(volume: &VolumeDevice) -> Value {
    let VolumeDevice { kind, device, options } = volume;
    match kind.as_str() {
        _ if volume.is_bind() => json!({"hostPath": {"path": device}}),
        "tmpfs" => empty_dir(true, None),
        "nfs" | "nfs4" => {
            let (host, path) = device.rsplit_once(':').unwrap_or(("", device));
            let address = options.rsplit(',').find_map(|option| option.strip_prefix("addr="));
            json!({"nfs": {"server": address.unwrap_or(host), "path": path}})
        }
        _ if volume.is_shared() => json!({"flexVolume": {"driver": kind, "options": {"device": device}}}),
        _ => json!({"hostPath": {"path": device}}),
    }
}

fn empty_dir(is_in_memory: bool, size: Option<ByteSize>) -> Value {
    let mut volume = json!({"emptyDir": {}});
    set_given(&mut volume, "emptyDir.medium", is_in_memory.then_some("Memory"));
    let limit = size.map(|size| Quantity::from_bytes(size.0).to_string());
    set_given(&mut volume, "emptyDir.sizeLimit", limit);
    volume
}

fn of_project(ProjectMount { delivery, source: _ }: &ProjectMount) -> Option<Mounted> {
    match delivery {
        Delivery::Copy {
            target,
            read_only,
            image: _,
        } => Some(Mounted {
            mount: show_mount(target, *read_only, None),
            volume: empty_dir(false, None),
        }),
        // These are among the container's mounts.
        Delivery::Seed { image: _, volume: _ } | Delivery::Bind { node: _, path: _ } => None,
    }
}

fn of_image(mount: &ImageMount) -> Mounted {
    let ImageMount {
        image,
        target,
        subpath,
        image_digest: _,
    } = mount;
    Mounted {
        mount: show_mount(target, true, subpath.as_deref()),
        volume: json!({"image": {"reference": image}}),
    }
}

fn of_device(device: &DeviceSpec) -> Mounted {
    let DeviceSpec {
        source,
        target,
        permissions,
    } = device;
    Mounted {
        mount: show_mount(target, !permissions.contains('w'), None),
        volume: json!({"hostPath": {"path": source}}),
    }
}

fn of_data(kind: DataKind, mount: &DataMount) -> Mounted {
    let DataMount {
        source,
        target,
        // These select and describe the files of that source.
        id: _,
        uid: _,
        gid: _,
        mode: _,
        items: _,
    } = mount;
    let volume = match kind {
        DataKind::Config => json!({"configMap": {"name": source.as_str()}}),
        DataKind::Secret => json!({"secret": {"secretName": source.as_str()}}),
    };
    let mount = show_mount(target, true, None);
    Mounted { mount, volume }
}

pub(super) fn add_shared_mount(shown: &mut Value, mount: &SharedMount) {
    let SharedMount {
        volume,
        target,
        read_only,
        subpath,
    } = mount;
    let mut mount = show_mount(target, *read_only, subpath.as_deref());
    mount.set("name", format!("shared-{volume}"));
    push(shown, "volumeMounts", mount);
}

pub(super) fn add_shared(pod: &mut Value, volume: &SharedVolume) {
    let SharedVolume {
        name,
        memory,
        size,
        projection,
        csi,
    } = volume;
    let mut shown = match (projection, csi) {
        (Some(Projection { files }), _) => {
            json!({"projected": {"sources": Vec::from_iter(files.iter().map(show_file))}})
        }
        (None, Some(csi)) => show_inline(csi),
        (None, None) => empty_dir(*memory, *size),
    };
    shown.set("name", format!("shared-{name}"));
    push(pod, "spec.volumes", shown);
}

fn show_inline(volume: &CsiInlineVolume) -> Value {
    let CsiInlineVolume {
        driver,
        fs_type,
        attributes,
        is_read_only,
        publish_secret,
    } = volume;
    let mut shown = json!({"csi": {"driver": driver, "readOnly": is_read_only, "volumeAttributes": attributes}});
    shown.set_or_omit("csi.fsType", fs_type.as_str());
    set_given(&mut shown, "csi.nodePublishSecretRef.name", publish_secret.as_deref());
    shown
}

fn show_file(ProjectedFile { path, source, mode: _ }: &ProjectedFile) -> Value {
    match source {
        FileSource::AllKeys(source) | FileSource::Key { source, key: _ } => {
            let (kind, reference) = show_reference(source);
            json!({kind: reference})
        }
        FileSource::Token(TokenProjection { audience, lifetime }) => {
            let seconds = super::seconds(*lifetime);
            json!({"serviceAccountToken": {"path": path, "audience": audience, "expirationSeconds": seconds}})
        }
        FileSource::Field(_) => json!({"downwardAPI": {"items": [{"path": path}]}}),
        FileSource::CaCertificate => json!({"configMap": {"name": "kube-root-ca.crt"}}),
    }
}

/// Returns how the fields of a pod call the kind of a config or secret, and the reference to it.
pub(super) fn show_reference(DataReference { kind, name, optional }: &DataReference) -> (&'static str, Value) {
    let mut reference = json!({"name": name});
    reference.set_or_omit("optional", *optional);
    match kind {
        DataKind::Config => ("configMap", reference),
        DataKind::Secret => ("secret", reference),
    }
}
