//! The settings that a container is created with and that can be updated.

use std::collections::BTreeMap;

use gantry_model::ByteSize;
use gantry_model::limits::PIDS_UNLIMITED;
use gantry_model::spec::{BlockIo, Resources, RestartPolicy, SwapLimit};
use serde::de::DeserializeOwned;

use crate::containers::fields::Fields;
use crate::error::Result;
use crate::options;
use crate::render::cpu_limit;

/// Returns the restart policy if there is one, and whether an explicit stop persists.
pub(in crate::containers) fn restart(host: &mut Fields<'_>) -> Result<Option<(RestartPolicy, bool)>> {
    let mut policy = host.object("RestartPolicy")?;
    let text = match (
        policy.optional::<String>("Name")?,
        policy.take::<i64>("MaximumRetryCount")?,
    ) {
        (None, _) => return Ok(None),
        (Some(name), 0) => name,
        (Some(name), count) => format!("{name}:{count}"),
    };
    Ok(Some(options::restart(&text)?))
}

/// Returns the limits. The node checks their ranges.
pub(in crate::containers) fn limits(host: &mut Fields<'_>) -> Result<Resources> {
    let nano_cpus: u64 = host.take("NanoCpus")?;
    let quota: i64 = host.take("CpuQuota")?;
    let cpu_period_us = host.optional("CpuPeriod")?;
    if nano_cpus > 0 && quota > 0 {
        return Err(host.invalid("NanoCpus", "conflicts with CpuQuota"));
    }
    let swappiness: Option<i8> = host.take("MemorySwappiness")?;
    let pids: Option<i64> = host.take("PidsLimit")?;
    let swap: Option<i64> = host.optional("MemorySwap")?;
    let block_io = BlockIo {
        weight: host.optional("BlkioWeight")?,
        device_weight: per_device(host, "BlkioWeightDevice", "Weight")?,
        device_read_bps: per_device(host, "BlkioDeviceReadBps", "Rate")?,
        device_write_bps: per_device(host, "BlkioDeviceWriteBps", "Rate")?,
        device_read_iops: per_device(host, "BlkioDeviceReadIOps", "Rate")?,
        device_write_iops: per_device(host, "BlkioDeviceWriteIOps", "Rate")?,
    };
    // Negative numbers mean no limit.
    Ok(Resources {
        cpu_limit: cpu_limit(nano_cpus, quota, cpu_period_us),
        cpu_period_us,
        cpu_shares: host.optional("CpuShares")?,
        cpuset_cpus: host.optional("CpusetCpus")?,
        cpuset_mems: host.optional("CpusetMems")?,
        cpu_rt_runtime_us: host.optional("CpuRealtimeRuntime")?,
        cpu_rt_period_us: host.optional("CpuRealtimePeriod")?,
        memory_limit: host.optional("Memory")?,
        memory_reservation: host.take("MemoryReservation")?,
        memory_swap_limit: swap
            .map(|total| u64::try_from(total).map_or(SwapLimit::Unlimited, |total| SwapLimit::Total(ByteSize(total)))),
        memory_swappiness: swappiness.and_then(|percent| u8::try_from(percent).ok()),
        oom_kill_disable: host.take("OomKillDisable")?,
        pids_limit: pids
            .filter(|count| *count != 0)
            .map(|count| u32::try_from(count).unwrap_or(PIDS_UNLIMITED)),
        block_io: block_io.into(),
        ..Resources::default()
    })
}

fn per_device<T: DeserializeOwned + Default>(
    host: &mut Fields<'_>,
    name: &str,
    value: &str,
) -> Result<BTreeMap<String, T>> {
    let devices = host.objects(name)?.into_iter();
    devices
        .map(|mut device| Ok((device.take("Path")?, device.take(value)?)))
        .collect()
}
