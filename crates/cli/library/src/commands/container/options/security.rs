//! Capability, seccomp and device options.

use clap::Args;
use gantry_model::ApiError;
use gantry_model::spec::{ContainerSpec, DeviceSpec};

use crate::failure::file_error;
use crate::values::invalid;

/// The Container Device Interface (CDI) kind of GPUs.
const GPU_CLASS: &str = "nvidia.com/gpu";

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
        self.security_opt.iter().try_for_each(|text| security(container, text))
    }
}

fn capability(name: &str) -> String {
    let upper = name.to_ascii_uppercase();
    upper.strip_prefix("CAP_").unwrap_or(&upper).to_string()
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

fn gpus(text: &str) -> Result<Vec<String>, ApiError> {
    let plain = text.trim_matches('"');
    if plain == "all" {
        return Ok(vec![format!("{GPU_CLASS}=all")]);
    }
    if let Ok(count @ 1..) = plain.parse::<u32>() {
        return Ok((0..count).map(|index| format!("{GPU_CLASS}={index}")).collect());
    }
    match plain.strip_prefix("device=") {
        Some(ids) if !ids.is_empty() => Ok(ids.split(',').map(|id| format!("{GPU_CLASS}={id}")).collect()),
        _ => Err(invalid(
            "--gpus",
            text,
            "invalid GPU request",
            "use all, a count, or device=ID,ID",
        )),
    }
}

fn security(container: &mut ContainerSpec, text: &str) -> Result<(), ApiError> {
    let (key, value) = text.split_once(['=', ':']).unwrap_or((text, ""));
    match (key, value) {
        ("no-new-privileges", "" | "true") => container.no_new_privileges = true,
        ("no-new-privileges", "false") => container.no_new_privileges = false,
        ("seccomp", "unconfined") => container.seccomp_unconfined = true,
        ("seccomp", path) if !path.is_empty() => {
            let path = std::path::Path::new(path);
            let profile = std::fs::read_to_string(path).map_err(|error| file_error("read", path, &error))?;
            if let Err(error) = serde_json::from_str::<serde_json::Value>(&profile) {
                let reason = format!("invalid JSON in the seccomp profile: {error}");
                return Err(invalid(
                    "--security-opt",
                    text,
                    reason,
                    "use a seccomp profile in Docker's format",
                ));
            }
            container.seccomp_profile = Some(profile);
        }
        ("apparmor", profile) if !profile.is_empty() => container.apparmor_profile = Some(profile.to_string()),
        // SELinux labels are accepted and ignored.
        ("label", _) => {}
        ("systempaths", "unconfined") => container.system_paths_unconfined = true,
        _ => {
            let hint =
                "use no-new-privileges, seccomp=FILE, seccomp=unconfined, apparmor=PROFILE or systempaths=unconfined";
            return Err(invalid("--security-opt", text, "invalid security option", hint));
        }
    }
    Ok(())
}
