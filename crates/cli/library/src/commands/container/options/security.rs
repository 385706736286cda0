//! Capability, seccomp and device options.

use clap::Args;
use gantry_docker::options::{capability, gpus, security};
use gantry_model::ApiError;
use gantry_model::spec::{ContainerSpec, DeviceSpec};

use crate::failure::file_error;
use crate::values::invalid;

// Security and device options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Security and devices")]
pub struct SecurityOptions {
    /// Add Linux capabilities (ALL for all)
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop Linux capabilities (ALL for all)
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Give extended privileges: all capabilities and devices, no masked paths and no seccomp filter
    #[arg(long)]
    privileged: bool,
    /// Security options: no-new-privileges, seccomp=FILE, seccomp=unconfined, apparmor=PROFILE, systempaths=unconfined
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Add a host device to the container, by path or CDI name
    #[arg(long, value_name = "PATH[:PATH[:rwm]]")]
    device: Vec<String>,
    /// Add a rule to the cgroup allowed devices list
    #[arg(long, value_name = "RULE")]
    device_cgroup_rule: Vec<String>,
    /// GPU devices to add to the container using CDI: all, a count, or device=ID
    #[arg(long, value_name = "GPUS")]
    gpus: Option<String>,
}

impl SecurityOptions {
    pub(super) fn apply(&self, container: &mut ContainerSpec) -> Result<(), ApiError> {
        container.privileged = self.privileged;
        container.cap_add = self.cap_add.iter().map(|name| capability(name)).collect();
        container.cap_drop = self.cap_drop.iter().map(|name| capability(name)).collect();
        container.device_cgroup_rules = self.device_cgroup_rule.clone().into();
        for text in &self.device {
            match device(text)? {
                Device::Node(device) => container.devices.push(device),
                Device::Cdi(name) => container.cdi_devices.push(name),
            }
        }
        if let Some(text) = &self.gpus {
            container.cdi_devices.extend(gpus(text)?);
        }
        for text in &self.security_opt {
            security(container, &with_profile(text)?)?;
        }
        Ok(())
    }
}

/// Replaces the path in `seccomp=FILE` with the file's content.
fn with_profile(text: &str) -> Result<String, ApiError> {
    match text.split_once(['=', ':']) {
        Some(("seccomp", path)) if !matches!(path, "" | "unconfined" | "builtin") => {
            let path = std::path::Path::new(path);
            let profile = std::fs::read_to_string(path).map_err(|error| file_error("read", path, &error))?;
            Ok(format!("seccomp={profile}"))
        }
        _ => Ok(text.to_string()),
    }
}

enum Device {
    Node(DeviceSpec),
    Cdi(String),
}

fn device(text: &str) -> Result<Device, ApiError> {
    let hint =
        "use /dev/NAME, /dev/NAME:/dev/INSIDE, /dev/NAME:/dev/INSIDE:rwm, or a CDI name such as vendor.com/class=name";
    if !text.starts_with('/') {
        return match text.split_once('=') {
            Some((kind, name)) if kind.contains('/') && !name.is_empty() => Ok(Device::Cdi(text.to_string())),
            _ => Err(invalid(
                "--device",
                text,
                "expected an absolute path or a CDI name",
                hint,
            )),
        };
    }
    let is_permissions = |part: &str| !part.is_empty() && part.chars().all(|letter| "rwm".contains(letter));
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, permissions) = match parts.as_slice() {
        [source] => (*source, *source, "rwm"),
        [source, permissions] if is_permissions(permissions) => (*source, *source, *permissions),
        [source, target] => (*source, *target, "rwm"),
        [source, target, permissions] if is_permissions(permissions) => (*source, *target, *permissions),
        [_, _, permissions] => {
            return Err(invalid(
                "--device",
                text,
                format!("invalid permissions '{permissions}': expected a combination of r, w and m"),
                hint,
            ));
        }
        _ => return Err(invalid("--device", text, "too many colons", hint)),
    };
    if !target.starts_with('/') {
        return Err(invalid(
            "--device",
            text,
            format!("'{target}' must be an absolute path"),
            hint,
        ));
    }
    Ok(Device::Node(DeviceSpec {
        source: source.to_string(),
        target: target.to_string(),
        permissions: permissions.to_string(),
    }))
}
