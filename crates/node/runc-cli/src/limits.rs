//! Converts `linux.resources` to cgroup limits.

use std::collections::BTreeMap;

use gantry_cgroup::{
    Access, CpuLimits, CpusetLimits, Device, DeviceKind, DevicePolicy, DeviceRule, IoLimits, Limit, Limits,
    MemoryLimits, NetworkLimits, RdmaLimit, Swap,
};

use crate::OciError;
use crate::spec::{BlockIo, Cpu, DeviceRuleSpec, Memory, Resources, ThrottleDevice};

/// Returns the limits of a new container.
pub fn for_container(resources: Option<&Resources>) -> Result<Limits, OciError> {
    let none = Resources::default();
    let resources = resources.unwrap_or(&none);
    Ok(Limits {
        devices: Some(devices(&resources.devices)?),
        ..for_update(resources)?
    })
}

/// Returns the limits to update. Unspecified limits are left unchanged.
pub fn for_update(resources: &Resources) -> Result<Limits, OciError> {
    let cpu = resources.cpu.clone().unwrap_or_default();
    Ok(Limits {
        cpuset: CpusetLimits {
            cpus: cpu.cpus.clone(),
            mems: cpu.mems.clone(),
        },
        cpu: cpu_limits(&cpu)?,
        memory: resources.memory.as_ref().map(memory).unwrap_or_default(),
        // Older callers use 0 for unlimited.
        pids: resources
            .pids
            .as_ref()
            .and_then(|pids| pids.limit)
            .map(|limit| match limit {
                0 => Limit::Unlimited,
                limit => Limit::from_signed(limit),
            }),
        io: resources.block_io.as_ref().map(io).transpose()?.unwrap_or_default(),
        hugetlb: resources
            .hugepage_limits
            .iter()
            .map(|limit| (limit.page_size.clone(), limit.limit))
            .collect(),
        rdma: resources
            .rdma
            .iter()
            .map(|(device, limit)| (device.clone(), rdma(limit)))
            .collect(),
        network: network(resources),
        devices: None,
        unified: resources.unified.clone(),
    })
}

fn rdma(limit: &crate::spec::Rdma) -> RdmaLimit {
    RdmaLimit {
        handles: limit.hca_handles,
        objects: limit.hca_objects,
    }
}

fn network(resources: &Resources) -> NetworkLimits {
    let Some(marks) = &resources.network else {
        return NetworkLimits::default();
    };
    NetworkLimits {
        class_id: marks.class_id,
        priorities: marks
            .priorities
            .iter()
            .map(|priority| (priority.name.clone(), priority.priority))
            .collect(),
    }
}

/// Go programs use 0 for an unset number.
fn non_zero<T: Copy + Default + PartialEq>(number: Option<T>) -> Option<T> {
    number.filter(|number| *number != T::default())
}

fn cpu_limits(cpu: &Cpu) -> Result<CpuLimits, OciError> {
    let idle = match cpu.idle {
        None => None,
        Some(0) => Some(false),
        Some(1) => Some(true),
        Some(other) => {
            let reason = format!("expected 0 or 1, got {other}");
            return Err(OciError::invalid("linux.resources.cpu.idle", reason));
        }
    };
    Ok(CpuLimits {
        shares: non_zero(cpu.shares),
        reserved_permille: None,
        quota_us: non_zero(cpu.quota).map(Limit::from_signed),
        period_us: non_zero(cpu.period),
        burst_us: cpu.burst,
        idle,
        realtime_runtime_us: non_zero(cpu.realtime_runtime),
        realtime_period_us: non_zero(cpu.realtime_period),
    })
}

fn memory(memory: &Memory) -> MemoryLimits {
    let to_limit = |bytes: Option<i64>| non_zero(bytes).map(Limit::from_signed);
    MemoryLimits {
        limit: to_limit(memory.limit),
        reservation: to_limit(memory.reservation),
        swap: to_limit(memory.swap).map(Swap::Total),
        high: None,
        // Set these only if they matter: `oom_kill_disable: false` and no swappiness are every kernel's default.
        swappiness: memory.swappiness,
        oom_kill_disable: memory.disable_oom_killer.filter(|disable| *disable),
        oom_group: None,
        kernel_tcp: to_limit(memory.kernel_tcp),
        check_before_update: memory.check_before_update.unwrap_or(false),
    }
}

fn io(io: &BlockIo) -> Result<IoLimits, OciError> {
    let has_leaf_weight = non_zero(io.leaf_weight).is_some()
        || io
            .weight_device
            .iter()
            .any(|device| non_zero(device.leaf_weight).is_some());
    if has_leaf_weight {
        return Err(OciError::Unsupported {
            property: "linux.resources.blockIO.leafWeight",
            reason: "it applied to the CFQ scheduler, which has been removed from the kernel; use weight",
        });
    }
    let rates = |devices: &[ThrottleDevice]| -> BTreeMap<Device, u64> {
        let number = |device: &ThrottleDevice| Device {
            major: device.major,
            minor: device.minor,
        };
        devices.iter().map(|device| (number(device), device.rate)).collect()
    };
    let weights = io.weight_device.iter().filter_map(|device| {
        let number = Device {
            major: device.major,
            minor: device.minor,
        };
        device.weight.map(|weight| (number, weight))
    });
    Ok(IoLimits {
        weight: io.weight,
        device_weights: weights.collect(),
        read_bps: rates(&io.throttle_read_bps_device),
        write_bps: rates(&io.throttle_write_bps_device),
        read_iops: rates(&io.throttle_read_iops_device),
        write_iops: rates(&io.throttle_write_iops_device),
    })
}

fn devices(rules: &[DeviceRuleSpec]) -> Result<DevicePolicy, OciError> {
    let mut policy = DevicePolicy::nothing();
    for (index, spec) in rules.iter().enumerate() {
        let property = || format!("linux.resources.devices[{index}]");
        let rule = device_rule(spec).map_err(|error| OciError::invalid(property(), error.to_string()))?;
        let outcome = policy.then(rule, spec.allow);
        policy = outcome.map_err(|conflict| OciError::invalid(property(), conflict.to_string()))?;
    }
    // Always allow the default devices, as runc does. If everything is allowed, there is nothing to add.
    for rule in gantry_runtime::default_device_rules() {
        if !policy.allows_by_default() {
            policy = policy.then(rule, true).expect("an allow rule only adds an exception");
        }
    }
    Ok(policy)
}

/// The invalid part of a device rule.
#[derive(Debug, thiserror::Error)]
enum DeviceRuleError {
    #[error("invalid type '{kind}': expected 'a', 'b' or 'c'")]
    Type { kind: String },
    #[error("invalid device number {number}")]
    Number { number: i64 },
    #[error("invalid access '{letters}': expected a combination of 'r', 'w' and 'm'")]
    Access { letters: String },
}

fn device_rule(spec: &DeviceRuleSpec) -> Result<DeviceRule, DeviceRuleError> {
    let kind = match spec.kind.as_deref().unwrap_or("a") {
        "" | "a" => DeviceKind::Any,
        "b" => DeviceKind::Block,
        "c" | "u" => DeviceKind::Character,
        other => {
            return Err(DeviceRuleError::Type {
                kind: other.to_string(),
            });
        }
    };
    let number = |number: Option<i64>| match number {
        None | Some(-1) => Ok(None),
        Some(number) => u32::try_from(number)
            .map(Some)
            .map_err(|_| DeviceRuleError::Number { number }),
    };
    let letters = spec
        .access
        .as_deref()
        .filter(|letters| !letters.is_empty())
        .unwrap_or("rwm");
    Ok(DeviceRule {
        kind,
        major: number(spec.major)?,
        minor: number(spec.minor)?,
        access: Access::parse(letters).ok_or_else(|| DeviceRuleError::Access {
            letters: letters.to_string(),
        })?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resources(text: &str) -> Resources {
        serde_json::from_str(text).expect("valid")
    }

    #[test]
    fn minus_one_and_zero_keep_their_special_meanings() {
        let limits = for_update(&resources(
            r#"{"cpu":{"shares":0,"quota":-1,"period":50000,"idle":1},"memory":{"limit":1048576,"swap":-1,"disableOOMKiller":false},
                "pids":{"limit":0},"hugepageLimits":[{"pageSize":"2MB","limit":4}],"devices":null}"#,
        ))
        .expect("planning succeeds");
        assert_eq!((limits.cpu.shares, limits.cpu.quota_us), (None, Some(Limit::Unlimited)));
        assert_eq!((limits.cpu.period_us, limits.cpu.idle), (Some(50_000), Some(true)));
        assert_eq!(limits.memory.limit, Some(Limit::Max(1 << 20)));
        assert_eq!(limits.memory.swap, Some(Swap::Total(Limit::Unlimited)));
        assert_eq!(limits.memory.oom_kill_disable, None);
        assert_eq!(limits.pids, Some(Limit::Unlimited));
        assert_eq!(limits.hugetlb.get("2MB"), Some(&4));
        assert_eq!(limits.devices, None);
    }

    #[test]
    fn docker_device_rules_deny_all_but_the_defaults() {
        let text = r#"{"devices":[{"allow":false,"access":"rwm"},{"allow":true,"type":"c","major":10,"minor":200,"access":"rwm"},
            {"allow":false,"type":"c","major":10,"minor":229,"access":"rwm"}]}"#;
        let policy = for_container(Some(&resources(text)))
            .expect("planning succeeds")
            .devices
            .expect("a policy");
        assert!(!policy.allows_by_default());
        let rules: Vec<String> = policy.exceptions().map(|rule| rule.to_string()).collect();
        assert!(
            rules.contains(&"c 10:200 rwm".to_string()) && rules.contains(&"c 136:* rwm".to_string()),
            "{rules:?}"
        );
        assert!(!rules.iter().any(|rule| rule.contains("10:229")), "{rules:?}");
        let open = for_container(Some(&resources(r#"{"devices":[{"allow":true}]}"#))).expect("planning succeeds");
        assert_eq!(open.devices, Some(DevicePolicy::everything()));
    }

    #[test]
    fn invalid_values_name_their_property() {
        let wrong = resources(r#"{"devices":[{"allow":true},{"allow":true,"type":"x"}]}"#);
        let text = for_container(Some(&wrong)).expect_err("no such type").to_string();
        assert!(
            text.contains("linux.resources.devices[1]") && text.contains("'x'"),
            "{text}"
        );
        let leaf = resources(r#"{"blockIO":{"leafWeight":10}}"#);
        assert!(for_update(&leaf).is_err());
    }
}
