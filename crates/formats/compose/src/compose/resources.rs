//! Reservations and limits: `deploy.resources` and the legacy service-level keys.

use gantry_model::limits::PIDS_UNLIMITED;
use gantry_model::spec::{GenericResource, Resources, SwapLimit};
use gantry_model::{ByteSize, MilliCpu, go_duration};

use super::scalar::{boolean, integer, non_empty_text, parsed, scalar, size};
use super::{block_io, devices, keys};
use crate::yaml::cursor::Cursor;

/// Docker's default period for `cpu_quota`, in microseconds.
const CPU_PERIOD_DEFAULT_US: i64 = 100_000;

/// Maximum CPU shares (`MAX_SHARES` in the kernel).
const CPU_SHARES_MAX: i64 = 262_144;

/// Reads all resource settings of a service.
pub(crate) fn resources(service: &Cursor<'_>) -> Resources {
    let mut resources = legacy(service);
    if let Some(deploy) = service.get("deploy")
        && let Some(at) = deploy.get("resources")
    {
        at.check_keys(keys::RESOURCES);
        if let Some(limits) = at.get("limits") {
            limits.check_keys(keys::LIMITS);
            merge_value(&limits, "cpus", cpus, &mut resources.cpu_limit);
            merge_value(&limits, "memory", memory, &mut resources.memory_limit);
            merge_value(&limits, "pids", pids, &mut resources.pids_limit);
        }
        if let Some(reservations) = at.get("reservations") {
            reservations.check_keys(keys::RESERVATIONS);
            let limit = resources.cpu_limit;
            resources.cpu_reservation = reservations
                .read("cpus", |at| cpu_reservation(at, limit))
                .unwrap_or_default();
            let mut memory_reservation = non_zero(resources.memory_reservation);
            merge_value(&reservations, "memory", memory, &mut memory_reservation);
            resources.memory_reservation = memory_reservation.unwrap_or_default();
            resources.generic_reservations = reservations.read_or_default("generic_resources", generic);
        }
    }
    if let Some(gpus) = devices::gpu_reservation(service) {
        let reserved = &mut resources.generic_reservations;
        match reserved.iter_mut().find(|other| other.kind == gpus.kind) {
            Some(other) => other.value = other.value.saturating_add(gpus.value),
            None => reserved.push(gpus),
        }
    }
    resources
}

/// Reads the legacy service-level keys.
fn legacy(service: &Cursor<'_>) -> Resources {
    let quota = service
        .read("cpu_quota", |at| integer(at, -1, i64::MAX / 1000))
        .filter(|quota| *quota > 0);
    let period = service.read("cpu_period", |at| {
        if scalar(at)?.text == "0" {
            None
        } else {
            integer(at, 1000, 1_000_000)
        }
    });
    let from_quota = quota.map(|quota| {
        let milli = quota * 1000 / period.unwrap_or(CPU_PERIOD_DEFAULT_US);
        MilliCpu(milli.max(1).unsigned_abs())
    });
    // −1 uses the node's default.
    let swappiness = service.read("mem_swappiness", |at| integer(at, -1, 100));
    Resources {
        cpu_limit: service.read("cpus", cpus).flatten().or(from_quota),
        memory_limit: service.read("mem_limit", memory).flatten(),
        pids_limit: service.read("pids_limit", pids).flatten(),
        memory_reservation: service.read("mem_reservation", memory).flatten().unwrap_or_default(),
        cpu_shares: service
            .read("cpu_shares", |at| unsigned(at, CPU_SHARES_MAX))
            .filter(|shares| *shares > 0),
        cpuset_cpus: service.read("cpuset", non_empty_text),
        cpu_period_us: period.map(i64::unsigned_abs),
        cpu_rt_runtime_us: service
            .read("cpu_rt_runtime", microseconds)
            .filter(|runtime| *runtime > 0),
        cpu_rt_period_us: service
            .read("cpu_rt_period", microseconds)
            .filter(|period| *period > 0)
            .map(i64::unsigned_abs),
        memory_swap_limit: service.read("memswap_limit", swap),
        memory_swappiness: swappiness.and_then(|value| u8::try_from(value).ok()),
        oom_kill_disable: service.read("oom_kill_disable", boolean).unwrap_or(false),
        block_io: service.read_or_default("blkio_config", block_io::block_io).into(),
        ..Resources::default()
    }
}

/// Reads a value that a legacy key may already have set. As in Compose, both must agree.
fn merge_value<T: PartialEq>(
    at: &Cursor<'_>,
    key: &str,
    reader: impl FnOnce(&Cursor<'_>) -> Option<Option<T>>,
    into: &mut Option<T>,
) {
    let Some(value_at) = at.get(key) else { return };
    let Some(value) = reader(&value_at) else { return };
    if into.is_some() && *into != value {
        value_at.error_with(
            "conflicts with the equivalent service-level key",
            "remove cpus, mem_limit, mem_reservation or pids_limit",
        );
    }
    *into = value;
}

fn unsigned(at: &Cursor<'_>, max: i64) -> Option<u64> {
    integer(at, 0, max).map(i64::unsigned_abs)
}

/// Reads a number of microseconds, or a duration.
fn microseconds(at: &Cursor<'_>) -> Option<i64> {
    let Some(duration) = go_duration::parse(scalar(at)?.text.trim()) else {
        return integer(at, 0, i64::MAX);
    };
    i64::try_from(duration.as_micros()).ok()
}

/// Reads the limit for memory plus swap. −1 is unlimited and 0 is unset.
fn swap(at: &Cursor<'_>) -> Option<SwapLimit> {
    if scalar(at)?.text.trim() == "-1" {
        return Some(SwapLimit::Unlimited);
    }
    size(at).map(SwapLimit::Total)
}

/// Reads a number of CPUs, rounded to thousandths. Zero means unlimited.
fn cpus(at: &Cursor<'_>) -> Option<Option<MilliCpu>> {
    let value = match scalar(at)?.text.trim().parse::<f64>() {
        Ok(cores) if cores > 0.0 && cores.is_finite() => MilliCpu((cores * 1000.0).round().max(1.0) as u64),
        Ok(_) | Err(_) => parsed(at)?,
    };
    Some((value > MilliCpu::ZERO).then_some(value))
}

/// Docker Compose does not use the reservation, so files with one above the limit exist.
fn cpu_reservation(at: &Cursor<'_>, limit: Option<MilliCpu>) -> Option<MilliCpu> {
    let reserved = cpus(at)??;
    let exceeded = limit.filter(|limit| reserved > *limit);
    if let Some(limit) = exceeded {
        at.warn(format!(
            "the reservation of {reserved} cpus is lowered to the limit of {limit}"
        ));
    }
    exceeded.or(Some(reserved))
}

/// −1 and 0 mean unlimited.
fn memory(at: &Cursor<'_>) -> Option<Option<ByteSize>> {
    Some(size(at))
}

fn non_zero(size: ByteSize) -> Option<ByteSize> {
    (size > ByteSize::ZERO).then_some(size)
}

/// −1 means unlimited, and 0 the default.
fn pids(at: &Cursor<'_>) -> Option<Option<u32>> {
    let value = integer(at, -1, i64::from(u32::MAX))?;
    Some(Some(u32::try_from(value).unwrap_or(PIDS_UNLIMITED)).filter(|value| *value > 0))
}

fn generic(at: &Cursor<'_>) -> Vec<GenericResource> {
    let resource = |item: &Cursor<'_>| {
        item.check_keys(keys::GENERIC_RESOURCE);
        let spec = item.require("discrete_resource_spec")?;
        spec.check_keys(keys::DISCRETE_RESOURCE);
        let (Some(kind), Some(value)) = (spec.get("kind"), spec.get("value")) else {
            spec.error("'kind' and 'value' are required");
            return None;
        };
        Some(GenericResource {
            kind: non_empty_text(&kind)?,
            value: integer(&value, 1, i64::MAX)?.unsigned_abs(),
        })
    };
    let mut found: Vec<GenericResource> = Vec::new();
    for item in at.items() {
        let Some(resource) = resource(&item) else { continue };
        if found.iter().any(|other| other.kind == resource.kind) {
            item.error(format!("duplicate reservation '{}'", resource.kind));
            continue;
        }
        found.push(resource);
    }
    found
}
