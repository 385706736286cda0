//! Volumes and their mounts. As in Kubernetes, a volume that no container mounts has no effect, unless it is a claim or an image.

use std::collections::BTreeSet;

use gantry_kube_objects::{FieldError, Json};
use gantry_model::csi::{ClaimAccess, CsiInlineVolume};
use gantry_model::spec::{
    Container, HostPathType, ImageMount, Mount, MountKind, Projection, Propagation, SharedMount, SharedVolume,
    TOKEN_DIRECTORY, TOKEN_SHARED_VOLUME, UNUSED_TARGET_PREFIX, VolumeDevice,
};
use gantry_model::{ByteSize, Name};
use gantry_scheduler::POD_SHM_VOLUME;
use serde_json::{Value, json};

use super::{Translation, absolute, amount, claims, optional_text};
use crate::input::host_path_type;

/// The size of `/dev/shm`, as in containerd.
const SHM_SIZE: ByteSize = ByteSize::mib(64);

/// The native form of a volume.
enum Source {
    /// A shared volume. That of a projection is always mounted read-only.
    Shared {
        name: Name,
        is_projected: bool,
    },
    Host(String, Option<HostPathType>),
    Volume(MountKind),
    Image(String),
}

impl Translation<'_> {
    pub(super) fn mounts(&mut self, path: &str, source: &Value, container: &mut Container) {
        let mounts = source.items("volumeMounts");
        for (index, mount) in mounts.iter().enumerate() {
            let path = format!("{path}.volumeMounts[{index}]");
            let Some((volume, is_read_only)) = self.volume(&path, mount) else {
                continue;
            };
            self.check_propagation(&path, mount, &volume);
            if let Source::Host(host_path, _) = &volume
                && let Some(warning) = super::host_paths::warning(host_path, mount.text("subPath"))
            {
                self.warn(&path, warning);
            }
            if let Some(access) = claim_access(&volume, is_read_only) {
                self.use_claim(&path, access);
            }
            add_mount(mount, volume, is_read_only, container);
        }
        self.block_devices(path, source, container);
        container.spec.non_recursive_read_only = non_recursive_read_only(source, container).into();
        let is_free = |target: &str| {
            let mut targets = mounts.iter().map(|mount| absolute(mount.text("mountPath")));
            targets.all(|used| used.trim_end_matches('/') != target)
        };
        // A volume of the user cannot have a name with a dot.
        let shared = |name: &str, target: &str, read_only| SharedMount {
            volume: Name::new(name).expect("a valid name"),
            target: target.to_string(),
            read_only,
            subpath: None,
        };
        if self.mounts_token && is_free(TOKEN_DIRECTORY) {
            let mount = shared(TOKEN_SHARED_VOLUME, TOKEN_DIRECTORY, true);
            let credentials = Projection::of_credentials(self.input.namespace.as_str());
            self.declare(&mount.volume, true, None, Some(credentials));
            container.shared_mounts.push(mount);
        }
        if !self.pod.is_true("hostIPC") && is_free("/dev/shm") {
            let mount = shared(POD_SHM_VOLUME, "/dev/shm", false);
            self.declare(&mount.volume, true, Some(SHM_SIZE), None);
            container.shared_mounts.push(mount);
        }
    }

    /// Adds the `volumeDevices` of a container, as mounts of claims that are used as block devices.
    fn block_devices(&mut self, path: &str, source: &Value, container: &mut Container) {
        for (index, device) in source.items("volumeDevices").iter().enumerate() {
            let path = format!("{path}.volumeDevices[{index}]");
            let Some((volume, is_read_only)) = self.volume(&path, device) else {
                continue;
            };
            let Some(mut access) = claim_access(&volume, is_read_only) else {
                self.errors
                    .push(FieldError::forbidden(path, "only a claim can be a block device"));
                continue;
            };
            access.is_block = true;
            self.use_claim(&path, access);
            let mount = json!({"mountPath": device.text("devicePath")});
            add_mount(&mount, volume, is_read_only, container);
        }
    }

    /// Notes one use of a claim. A driver publishes it once for the pod, so read-only only if every reference is.
    fn use_claim(&mut self, path: &str, access: ClaimAccess) {
        let known = self
            .claims
            .entry(access.volume.clone())
            .or_insert_with(|| access.clone());
        known.is_read_only &= access.is_read_only;
        if known.is_block != access.is_block {
            let reason = "a claim cannot be in both volumeMounts and volumeDevices: use the one for its volumeMode";
            self.errors.push(FieldError::forbidden(path, reason));
        }
    }

    /// Lists the claims that the containers use otherwise than as writable file systems.
    pub(super) fn list_claim_access(&mut self) {
        for access in self
            .claims
            .values()
            .filter(|access| access.is_block || access.is_read_only)
        {
            self.spec.placement.claim_access.push(access.clone());
        }
    }

    /// Refuses `Bidirectional` on a mount that stays private: other containers would write to the directory below the expected mount.
    fn check_propagation(&mut self, path: &str, mount: &Value, volume: &Source) {
        let is_whole = mount.text("subPath").is_empty() && mount.text("subPathExpr").is_empty();
        if propagation(mount) == Propagation::Rprivate || (is_whole && matches!(volume, Source::Host(..))) {
            return;
        }
        let path = format!("{path}.mountPropagation");
        let reason = "applies only to hostPath volumes that are mounted without a subPath";
        if propagation(mount) == Propagation::Rshared {
            self.errors.push(FieldError::forbidden(path, reason));
        } else {
            self.warn(&path, reason);
        }
    }

    /// Gives the first container the claims and images that no container mounts, at targets that the node skips.
    pub(super) fn keep_unused_volumes(&mut self) {
        let pod = self.pod;
        let containers = pod.items("containers").iter().chain(pod.items("initContainers"));
        let mounts = containers.flat_map(|container| {
            container
                .items("volumeMounts")
                .iter()
                .chain(container.items("volumeDevices"))
        });
        let used: BTreeSet<&str> = mounts.map(|mount| mount.text("name")).collect();
        for (index, volume) in pod.items("volumes").iter().enumerate() {
            let name = volume.text("name");
            if used.contains(name)
                || !["persistentVolumeClaim", "ephemeral", "image"]
                    .iter()
                    .any(|kind| volume.has(kind))
            {
                continue;
            }
            let mount = unused_mount(name);
            let path = format!("{}.volumes[{index}]", self.input.path);
            if let Some((source, is_read_only)) = self.volume(&path, &mount) {
                add_mount(&mount, source, is_read_only, self.spec.template.first_mut());
            }
        }
    }

    /// Declares the shared volume with the `name` of `named`, which the node needs although it may be in no container.
    pub(super) fn declare_unmounted(&mut self, path: &str, named: &Value) {
        self.volume(path, named);
    }

    /// Returns the volume of a mount, and whether the volume itself is read-only.
    fn volume(&mut self, mount_path: &str, mount: &Value) -> Option<(Source, bool)> {
        let name = self.name(mount_path, mount).filter(|_| self.bytes_left.is_some())?;
        if let Some(kind) = claims::of_template(self.input, &name) {
            return Some((Source::Volume(kind), false));
        }
        let mut volumes = self.pod.items("volumes").iter().enumerate();
        let Some((index, volume)) = volumes.find(|(_, volume)| volume.text("name") == name.as_str()) else {
            let error = FieldError::not_found(format!("{mount_path}.name"), mount.at("name"));
            self.errors.push(error);
            return None;
        };
        let path = format!("{}.volumes[{index}]", self.input.path);
        let mut fields = volume.as_object().into_iter().flatten();
        let found = fields.find(|(key, value)| *key != "name" && !value.is_null());
        let (kind, source) = found.map_or(("emptyDir", &Value::Null), |(key, value)| (key.as_str(), value));
        if !self.is_projected(&name) {
            self.spend(mount_path, source.to_string().len())?;
        }
        let native = self.source(&format!("{path}.{kind}"), name, kind, source)?;
        Some((native, source.is_true("readOnly")))
    }

    fn source(&mut self, path: &str, name: Name, kind: &str, source: &Value) -> Option<Source> {
        Some(match kind {
            "ephemeral" => Source::Volume(claims::of_ephemeral(self.input, &name)),
            "emptyDir" => {
                self.empty_dir(path, &name, source);
                let is_projected = false;
                Source::Shared { name, is_projected }
            }
            "configMap" | "secret" | "downwardAPI" | "projected" => {
                if !self.is_projected(&name) {
                    let projection = self.projection(path, kind, source);
                    self.declare(&name, true, None, Some(projection));
                }
                let is_projected = true;
                Source::Shared { name, is_projected }
            }
            "csi" => {
                self.spec.template.declare(&SharedVolume {
                    name: name.clone(),
                    memory: false,
                    size: None,
                    projection: None,
                    csi: Some(Box::new(inline_volume(source))),
                });
                let is_projected = false;
                Source::Shared { name, is_projected }
            }
            "hostPath" => Source::Host(source.text("path").to_string(), host_path_type(source.text("type"))),
            "persistentVolumeClaim" => Source::Volume(claims::of_claim(self.input, &name, source.text("claimName"))),
            "nfs" => Source::Volume(self.nfs(path, name, source)),
            "image" => {
                self.pull_policy(source.text("reference"), source.text("pullPolicy"));
                Source::Image(source.text("reference").to_string())
            }
            _ => {
                let error = FieldError::forbidden(path, "Gantry does not support this type of volume");
                self.errors.push(error);
                return None;
            }
        })
    }

    fn empty_dir(&mut self, path: &str, name: &Name, source: &Value) {
        let size = amount("memory", source.at("sizeLimit")).filter(|size| *size > 0);
        match source.text("medium") {
            "Memory" => return self.declare(name, true, size.map(ByteSize), None),
            "" => {}
            medium if !medium.starts_with("HugePages") => {
                self.warn(
                    &format!("{path}.medium"),
                    "is neither empty nor Memory, so the volume is on the node's disk",
                );
            }
            _ => {
                let error = FieldError::unsupported(format!("{path}.medium"), source.at("medium"), &["", "Memory"]);
                self.errors.push(error);
            }
        }
        self.declare(name, false, size.map(ByteSize), None);
    }

    fn nfs(&mut self, path: &str, name: Name, source: &Value) -> MountKind {
        let server = source.text("server");
        if server.contains(',') {
            let error = FieldError::invalid(format!("{path}.server"), source.at("server"), "must not contain ','");
            self.errors.push(error);
        }
        MountKind::Volume {
            // No claim has a name with capitals.
            node_name: Some(format!("{}_NFS.{}.{name}", self.input.namespace, self.input.name)),
            name: Some(name),
            no_copy: true,
            subpath: None,
            device: Some(Box::new(VolumeDevice {
                kind: "nfs".to_string(),
                device: format!(":{}", source.text("path")),
                options: format!("addr={server},vers=auto"),
            })),
        }
    }

    fn is_projected(&self, name: &Name) -> bool {
        let volume = self.spec.template.volume(name);
        volume.is_some_and(|volume| volume.projection.is_some())
    }

    fn declare(&mut self, name: &Name, memory: bool, size: Option<ByteSize>, projection: Option<Projection>) {
        let volumes = &mut self.spec.template.volumes;
        let name = name.clone();
        if volumes.iter().all(|shared| shared.name != name) {
            volumes.push(SharedVolume {
                name,
                memory,
                size,
                projection,
                csi: None,
            });
        }
    }
}

/// Returns the use of a volume as a file system, if it is a claim.
fn claim_access(volume: &Source, is_read_only: bool) -> Option<ClaimAccess> {
    let Source::Volume(MountKind::Volume {
        node_name,
        device: None,
        ..
    }) = volume
    else {
        return None;
    };
    Some(ClaimAccess {
        volume: node_name.clone()?,
        is_block: false,
        is_read_only,
    })
}

fn inline_volume(source: &Value) -> CsiInlineVolume {
    CsiInlineVolume {
        driver: source.text("driver").to_string(),
        fs_type: source.text("fsType").to_string(),
        attributes: source.string_map("volumeAttributes"),
        is_read_only: source.is_true("readOnly"),
        publish_secret: source.at("nodePublishSecretRef.name").as_str().map(String::from),
    }
}

/// Returns the `VolumeMount` that the first container has for a claim or image that no container mounts.
pub(super) fn unused_mount(name: &str) -> Value {
    json!({"name": name, "mountPath": format!("{UNUSED_TARGET_PREFIX}{name}")})
}

/// Returns the targets of a container's read-only mounts that leave their submounts writable. `native` has its translated mounts.
pub(super) fn non_recursive_read_only(container: &Value, native: &Container) -> Vec<String> {
    let is_read_only = |target: &String| {
        let mut mounts = native.spec.mounts.iter();
        mounts.any(|mount| mount.target == *target && mount.read_only)
    };
    let mounts = container.items("volumeMounts").iter();
    let disabled = mounts.filter(|mount| matches!(mount.text("recursiveReadOnly"), "" | "Disabled"));
    disabled
        .map(|mount| absolute(mount.text("mountPath")))
        .filter(is_read_only)
        .collect()
}

fn add_mount(mount: &Value, source: Source, is_read_only: bool, container: &mut Container) {
    let target = absolute(mount.text("mountPath"));
    let read_only = is_read_only || mount.is_true("readOnly");
    // The node expands variables in every subpath, and `$$` stands for `$`.
    let literal = || Some(optional_text(mount, "subPath")?.replace('$', "$$"));
    let subpath = optional_text(mount, "subPathExpr").or_else(literal);
    let mut kind = match source {
        Source::Shared { name, is_projected } => {
            return container.shared_mounts.push(SharedMount {
                volume: name,
                target,
                read_only: read_only || is_projected,
                subpath,
            });
        }
        Source::Image(image) => {
            return container.spec.image_mounts.push(ImageMount {
                image,
                image_digest: None,
                target,
                subpath,
            });
        }
        Source::Host(source, path_type) => MountKind::Bind {
            source,
            create_host_path: path_type.is_none(),
            propagation: propagation(mount),
            subpath: None,
            path_type,
        },
        Source::Volume(kind) => kind,
    };
    if let Some(part) = kind.subpath_mut() {
        *part = subpath;
    }
    container.spec.mounts.push(Mount {
        target,
        read_only,
        kind,
    });
}

fn propagation(mount: &Value) -> Propagation {
    match mount.text("mountPropagation") {
        "HostToContainer" => Propagation::Rslave,
        "Bidirectional" => Propagation::Rshared,
        _ => Propagation::Rprivate,
    }
}
