//! The hugetlb controller: huge page limits and usage by page size.

use std::collections::BTreeMap;

use crate::CgroupError;
use crate::error::{Setting, read_optional_number, write, write_setting};
use crate::path::CgroupPath;

/// Usage of huge pages of one size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HugePageStats {
    /// Bytes in use.
    pub usage: u64,
    /// Peak usage in bytes (v1 only).
    pub peak: Option<u64>,
    /// Number of times the limit was hit.
    pub limit_hits: u64,
}

fn is_size(text: &str) -> bool {
    let digits = text.chars().take_while(char::is_ascii_digit).count();
    digits > 0 && matches!(&text[digits..], "KB" | "MB" | "GB")
}

pub(crate) fn apply(cgroup: &CgroupPath, limits: &BTreeMap<String, u64>) -> Result<(), CgroupError> {
    for (size, limit) in limits {
        if !is_size(size) {
            return Err(CgroupError::Invalid {
                controller: "hugetlb",
                setting: "page size",
                value: size.clone(),
                reason: "expected a size such as 2MB or 1GB".to_string(),
            });
        }
        let (limit_file, reserve_file) = match cgroup {
            CgroupPath::V2(_) => (format!("hugetlb.{size}.max"), format!("hugetlb.{size}.rsvd.max")),
            CgroupPath::V1(_) => (
                format!("hugetlb.{size}.limit_in_bytes"),
                format!("hugetlb.{size}.rsvd.limit_in_bytes"),
            ),
        };
        let value = limit.to_string();
        let setting = Setting {
            controller: "hugetlb",
            value: &value,
            reason: "this host has no huge pages of that size",
            hint: "see /sys/kernel/mm/hugepages for the supported sizes",
        };
        write_setting(&cgroup.path().join(limit_file), &setting)?;
        // Also limit reservations where the kernel supports it; otherwise a later page fault raises SIGBUS.
        let reserve = cgroup.path().join(reserve_file);
        if reserve.exists() {
            write(&reserve, &value)?;
        }
    }
    Ok(())
}

/// Returns the usage by page size, as spelled in the cgroup's file names.
pub(crate) fn stats(cgroup: &CgroupPath) -> Result<BTreeMap<String, HugePageStats>, CgroupError> {
    let limit_suffix = match cgroup {
        CgroupPath::V2(_) => ".max",
        CgroupPath::V1(_) => ".limit_in_bytes",
    };
    let mut found = BTreeMap::new();
    let entries = std::fs::read_dir(cgroup.path()).into_iter().flatten().flatten();
    for entry in entries {
        let name = entry.file_name();
        let size = name
            .to_str()
            .and_then(|name| name.strip_prefix("hugetlb.")?.strip_suffix(limit_suffix));
        let Some(size) = size.filter(|size| is_size(size)) else {
            continue;
        };
        found.insert(size.to_string(), stats_for_size(cgroup, size)?);
    }
    Ok(found)
}

fn stats_for_size(cgroup: &CgroupPath, size: &str) -> Result<HugePageStats, CgroupError> {
    let number = |suffix: &str| read_optional_number(&cgroup.path().join(format!("hugetlb.{size}.{suffix}")));
    Ok(match cgroup {
        CgroupPath::V2(group) => {
            let events = crate::error::read_optional(&group.join(format!("hugetlb.{size}.events")))?;
            HugePageStats {
                usage: number("current")?.unwrap_or(0),
                peak: None,
                limit_hits: crate::error::parse_keyed(&events.unwrap_or_default(), "max"),
            }
        }
        CgroupPath::V1(_) => HugePageStats {
            usage: number("usage_in_bytes")?.unwrap_or(0),
            peak: number("max_usage_in_bytes")?,
            limit_hits: number("failcnt")?.unwrap_or(0),
        },
    })
}
