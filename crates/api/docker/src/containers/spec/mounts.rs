//! Bind mounts, volumes, tmpfs and mounts of images.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::container::RunSpec;
use gantry_model::spec::{ImageMount, Mount, MountKind, Propagation, TMPFS_HINT};
use gantry_proto::api::CreateVolumeRequest;

use crate::containers::fields::Fields;
use crate::error::Result;
use crate::options::mounts::{bind_kind, is_volume_name, parse_propagation, tmpfs, volume, volume_kind, volumes_from};

const ONLY_LOCAL: &str = "only the driver local is available; mount the file system with its options, or on the node";

/// Sets the mounts, and returns the volumes that have labels or options.
pub(super) fn apply(
    config: &mut Fields<'_>,
    host: &mut Fields<'_>,
    spec: &mut RunSpec,
) -> Result<Vec<CreateVolumeRequest>> {
    host.refuse("VolumeDriver", &["local"], ONLY_LOCAL)?;
    spec.volumes_from = host.parse_each("VolumesFrom", volumes_from)?;
    let mut mounts = host.parse_each("Binds", volume)?;
    let mut volumes = Vec::new();
    for mut fields in host.objects("Mounts")? {
        match fields.take::<String>("Type")?.as_str() {
            "image" => spec.container.image_mounts.push(image(&mut fields)?),
            kind => mounts.push(mount(kind, &mut fields, &mut volumes)?),
        }
    }
    for (target, options) in host.take::<BTreeMap<String, String>>("Tmpfs")? {
        mounts.push(tmpfs(&format!("{target}:{options}"))?);
    }
    let normalize = |target: &str| target.trim_end_matches('/').to_string();
    let mut targets: BTreeSet<String> = mounts.iter().map(|mount| normalize(&mount.target)).collect();
    targets.extend(spec.container.image_mounts.iter().map(|mount| normalize(&mount.target)));
    let mut anonymous = config.object("Volumes")?;
    for target in anonymous.names() {
        anonymous.skip(&[&target]);
        if targets.insert(normalize(&target)) {
            mounts.push(Mount {
                target,
                read_only: false,
                kind: volume_kind(None, false, None),
            });
        }
    }
    spec.container.mounts = mounts;
    Ok(volumes)
}

fn image(fields: &mut Fields<'_>) -> Result<ImageMount> {
    let Some(image) = fields.optional("Source")? else {
        return Err(fields.invalid("Source", "is required for a mount of an image"));
    };
    // As in Docker, it is always read-only.
    fields.skip(&["ReadOnly", "Consistency"]);
    Ok(ImageMount {
        image,
        image_digest: None,
        target: fields.take("Target")?,
        subpath: fields.object("ImageOptions")?.optional("Subpath")?,
    })
}

fn mount(kind: &str, fields: &mut Fields<'_>, volumes: &mut Vec<CreateVolumeRequest>) -> Result<Mount> {
    let source: Option<String> = fields.optional("Source")?;
    let mut read_only: bool = fields.take("ReadOnly")?;
    let kind = match (kind, source) {
        ("bind", Some(source)) => bind(source, &mut fields.object("BindOptions")?)?,
        ("bind", None) => return Err(fields.invalid("Source", "is required for a bind mount")),
        ("volume", Some(name)) if !is_volume_name(&name) => {
            return Err(fields.invalid("Source", &format!("invalid volume name '{name}'")));
        }
        ("volume", name) => named_volume(name, &mut fields.object("VolumeOptions")?, volumes)?,
        ("tmpfs", None) => {
            let (kind, is_read_only) = memory(&mut fields.object("TmpfsOptions")?)?;
            read_only |= is_read_only;
            kind
        }
        ("tmpfs", Some(_)) => return Err(fields.invalid("Source", "a tmpfs mount cannot have a source")),
        (other, _) => {
            return Err(fields.invalid("Type", &format!("expected bind, volume, tmpfs or image, not '{other}'")));
        }
    };
    // Only Docker Desktop has a use for it.
    fields.skip(&["Consistency"]);
    Ok(Mount {
        target: fields.take("Target")?,
        read_only,
        kind,
    })
}

fn bind(source: String, options: &mut Fields<'_>) -> Result<MountKind> {
    options.refuse(
        "NonRecursive",
        &[],
        "a bind mount always includes the mounts below its source",
    )?;
    // A read-only mount is always recursive.
    options.skip(&["ReadOnlyForceRecursive"]);
    let propagation = match options.optional::<String>("Propagation")? {
        Some(word) => {
            parse_propagation(&word).ok_or_else(|| options.invalid("Propagation", "invalid propagation mode"))?
        }
        None => Propagation::default(),
    };
    Ok(bind_kind(source, options.take("CreateMountpoint")?, propagation))
}

fn named_volume(
    name: Option<String>,
    options: &mut Fields<'_>,
    volumes: &mut Vec<CreateVolumeRequest>,
) -> Result<MountKind> {
    let kind = volume_kind(name.as_deref(), options.take("NoCopy")?, options.optional("Subpath")?);
    let mut driver = options.object("DriverConfig")?;
    driver.refuse("Name", &["local"], ONLY_LOCAL)?;
    let Some(name) = name else {
        driver.refuse("Options", &[], "requires a named volume")?;
        return Ok(kind);
    };
    let request = CreateVolumeRequest {
        name,
        labels: options.take("Labels")?,
        options: driver.take("Options")?,
    };
    if !request.labels.is_empty() || !request.options.is_empty() {
        volumes.push(request);
    }
    Ok(kind)
}

/// Returns a tmpfs, and whether its options make it read-only.
fn memory(options: &mut Fields<'_>) -> Result<(MountKind, bool)> {
    let pairs: Vec<Vec<String>> = options.take("Options")?;
    let mut words: Vec<String> = pairs.iter().map(|pair| pair.join("=")).collect();
    words.extend(options.optional::<u64>("SizeBytes")?.map(|size| format!("size={size}")));
    words.extend(
        options
            .optional::<u32>("Mode")?
            .map(|mode| format!("mode={:o}", mode & 0o7777)),
    );
    MountKind::tmpfs(&words.join(",")).map_err(|reason| options.invalid("Options", &format!("{reason}; {TMPFS_HINT}")))
}
