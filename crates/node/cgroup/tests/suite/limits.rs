//! Tests every limit on real cgroups, in this host's layout. Missing controllers are reported as skipped.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::{Fixture, some_disk};
use gantry_cgroup::{
    CgroupError, Controller, CpuLimits, CpusetLimits, Device, DevicePolicy, DeviceRule, Group, IoLimits, Limit, Limits,
    MemoryLimits, NetworkLimits, RdmaLimit, Swap, node_cpu,
};
use gantry_env::{Env, System};
use gantry_model::spec::Resources;
use gantry_model::{ByteSize, MilliCpu};

const MIB: u64 = 1 << 20;

#[test]
fn cpu_weight_quota_and_burst() {
    let Some(fixture) = Fixture::new("cpu", &[Controller::Cpu]) else {
        return;
    };
    let limits = Limits {
        cpu: CpuLimits {
            shares: Some(1024),
            burst_us: Some(10_000),
            ..CpuLimits::at_most(MilliCpu(250))
        },
        ..Limits::default()
    };
    let group = fixture.create("one", &limits);
    fixture.expect("one", ("cpu/cpu.shares", "1024"), ("cpu.weight", "100"));
    fixture.expect("one", ("cpu/cpu.cfs_quota_us", "25000"), ("cpu.max", "25000 100000"));
    fixture.expect("one", ("cpu/cpu.cfs_burst_us", "10000"), ("cpu.max.burst", "10000"));

    // A quota below the old burst and a shorter period; everything else is unchanged.
    let cpu = CpuLimits {
        quota_us: Some(Limit::Max(5_000)),
        period_us: Some(50_000),
        burst_us: Some(0),
        ..CpuLimits::default()
    };
    group
        .update(&Limits {
            cpu,
            ..Limits::default()
        })
        .expect("updates");
    fixture.expect("one", ("cpu/cpu.cfs_quota_us", "5000"), ("cpu.max", "5000 50000"));
    fixture.expect("one", ("cpu/cpu.shares", "1024"), ("cpu.weight", "100"));

    let cpu = CpuLimits {
        quota_us: Some(Limit::Unlimited),
        idle: Some(true),
        shares: Some(512),
        ..CpuLimits::default()
    };
    group
        .update(&Limits {
            cpu,
            ..Limits::default()
        })
        .expect("updates");
    fixture.expect("one", ("cpu/cpu.cfs_quota_us", "-1"), ("cpu.max", "max 50000"));
    fixture.expect("one", ("cpu/cpu.idle", "1"), ("cpu.idle", "1"));
    let cpu = CpuLimits {
        idle: Some(false),
        shares: Some(2048),
        ..CpuLimits::default()
    };
    group
        .update(&Limits {
            cpu,
            ..Limits::default()
        })
        .expect("updates");
    fixture.expect("one", ("cpu/cpu.shares", "2048"), ("cpu.weight", "174"));
}

#[test]
fn quota_grows_and_shrinks_under_a_limited_parent() {
    let Some(fixture) = Fixture::new("ratio", &[Controller::Cpu]) else {
        return;
    };
    let quota = |quota_us, period_us| Limits {
        cpu: CpuLimits {
            quota_us: Some(Limit::Max(quota_us)),
            period_us: Some(period_us),
            ..CpuLimits::default()
        },
        ..Limits::default()
    };
    let group = fixture.create("outer/one", &quota(50_000, 100_000));
    fixture
        .group("outer")
        .update(&quota(50_000, 100_000))
        .expect("limits the parent");
    // Half a CPU both times. Either write on its own would briefly exceed the parent's quota.
    group.update(&quota(5_000, 10_000)).expect("shrinks");
    group.update(&quota(50_000, 100_000)).expect("grows");
    let refused = group.update(&quota(90_000, 100_000));
    if fixture.layout.is_v2() {
        refused.expect("v2 caps the quota at the parent's");
    } else {
        let text = refused.expect_err("more than the parent has").to_string();
        assert!(
            text.contains("cpu.cfs_quota_us") && text.contains("parent cgroup's share"),
            "{text}"
        );
    }
}

#[test]
fn realtime_budget_is_granted_via_ancestors_or_unsupported() {
    let Some(fixture) = Fixture::new("rt", &[Controller::Cpu]) else {
        return;
    };
    let limits = Limits {
        cpu: CpuLimits {
            realtime_runtime_us: Some(1_000),
            realtime_period_us: Some(1_000_000),
            ..CpuLimits::default()
        },
        ..Limits::default()
    };
    match fixture.try_create("one", &limits) {
        Ok(_) => {
            fixture.expect("one", ("cpu/cpu.rt_runtime_us", "1000"), ("", ""));
            fixture.create("two", &limits);
        }
        Err(CgroupError::Unsupported { controller: "cpu", .. }) => {}
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn cpuset_is_inherited_and_can_be_set() {
    let Some(fixture) = Fixture::new("cpuset", &[Controller::Cpuset]) else {
        return;
    };
    let all = fixture.create("all", &Limits::default());
    all.add(std::process::id())
        .expect("a process can join with the inherited cpuset");
    fixture.leave();
    let limits = Limits {
        cpuset: CpusetLimits {
            cpus: Some("0".to_string()),
            mems: Some("0".to_string()),
        },
        ..Limits::default()
    };
    fixture.create("one", &limits);
    fixture.expect("one", ("cpuset/cpuset.cpus", "0"), ("cpuset.cpus", "0"));
    fixture.expect("one", ("cpuset/cpuset.mems", "0"), ("cpuset.mems", "0"));
    let invalid = Limits {
        cpuset: CpusetLimits {
            cpus: Some("1000000".to_string()),
            mems: None,
        },
        ..Limits::default()
    };
    let text = fixture
        .try_create("two", &invalid)
        .expect_err("no such CPU")
        .to_string();
    assert!(
        text.contains("cpuset.cpus") && text.contains("'1000000'") && text.contains("online"),
        "{text}"
    );
}

#[test]
fn memory_and_swap_follow_docker_semantics() {
    let Some(fixture) = Fixture::new("memory", &[Controller::Memory]) else {
        return;
    };
    let memory = MemoryLimits {
        limit: Some(Limit::Max(64 * MIB)),
        reservation: Some(Limit::Max(32 * MIB)),
        swap: Some(Swap::Total(Limit::Max(96 * MIB))),
        ..MemoryLimits::default()
    };
    let group = fixture.create(
        "one",
        &Limits {
            memory,
            ..Limits::default()
        },
    );
    let bytes = |mib: u64| (mib * MIB).to_string();
    fixture.expect(
        "one",
        ("memory/memory.limit_in_bytes", &bytes(64)),
        ("memory.max", &bytes(64)),
    );
    fixture.expect(
        "one",
        ("memory/memory.memsw.limit_in_bytes", &bytes(96)),
        ("memory.swap.max", &bytes(32)),
    );

    // Grow past the old total, then shrink below it: each direction needs a different order of writes.
    for (limit, total) in [(256, 512), (16, 32), (64, 64)] {
        let memory = MemoryLimits {
            limit: Some(Limit::Max(limit * MIB)),
            swap: Some(Swap::Total(Limit::Max(total * MIB))),
            ..MemoryLimits::default()
        };
        group
            .update(&Limits {
                memory,
                ..Limits::default()
            })
            .expect("updates");
        fixture.expect(
            "one",
            ("memory/memory.limit_in_bytes", &bytes(limit)),
            ("memory.max", &bytes(limit)),
        );
        let swap = bytes(total - limit);
        fixture.expect(
            "one",
            ("memory/memory.memsw.limit_in_bytes", &bytes(total)),
            ("memory.swap.max", &swap),
        );
    }
    let stats = group.stats().expect("stats").memory;
    assert_eq!(stats.limit, Some(ByteSize(64 * MIB)));

    let memory = MemoryLimits {
        limit: Some(Limit::Unlimited),
        ..MemoryLimits::default()
    };
    group
        .update(&Limits {
            memory,
            ..Limits::default()
        })
        .expect("updates");
    let stats = group.stats().expect("stats").memory;
    assert_eq!(
        (stats.limit, stats.swap_limit),
        (None, None),
        "unlimited memory also lifts the swap limit"
    );
}

#[test]
fn memory_reservation_is_set() {
    let Some(fixture) = Fixture::new("reservation", &[Controller::Memory]) else {
        return;
    };
    let memory = MemoryLimits {
        limit: Some(Limit::Max(64 * MIB)),
        reservation: Some(Limit::Max(32 * MIB)),
        ..MemoryLimits::default()
    };
    let _group = fixture.create(
        "one",
        &Limits {
            memory,
            ..Limits::default()
        },
    );
    if !fixture.keeps_reservations() {
        eprintln!("SKIP: this kernel ignores memory soft limits");
        return;
    }
    let bytes = (32 * MIB).to_string();
    fixture.expect(
        "one",
        ("memory/memory.soft_limit_in_bytes", &bytes),
        ("memory.low", &bytes),
    );
}

#[test]
fn swap_only_update_uses_the_current_memory_limit() {
    let Some(fixture) = Fixture::new("swap", &[Controller::Memory]) else {
        return;
    };
    let group = fixture.create(
        "one",
        &Limits {
            memory: MemoryLimits::at_most(ByteSize(64 * MIB)),
            ..Limits::default()
        },
    );
    let bytes = |mib: u64| (mib * MIB).to_string();
    fixture.expect(
        "one",
        ("memory/memory.memsw.limit_in_bytes", &bytes(128)),
        ("memory.swap.max", &bytes(64)),
    );
    let swap = |total| Limits {
        memory: MemoryLimits {
            swap: Some(Swap::Total(total)),
            ..MemoryLimits::default()
        },
        ..Limits::default()
    };
    group.update(&swap(Limit::Max(80 * MIB))).expect("updates");
    fixture.expect(
        "one",
        ("memory/memory.memsw.limit_in_bytes", &bytes(80)),
        ("memory.swap.max", &bytes(16)),
    );
    group.update(&swap(Limit::Unlimited)).expect("updates");
    assert_eq!(group.stats().expect("stats").memory.swap_limit, None);
    let text = group
        .update(&swap(Limit::Max(MIB)))
        .expect_err("below memory")
        .to_string();
    assert!(text.contains("memory") && text.contains("memory+swap"), "{text}");
}

#[test]
fn memory_settings_of_the_other_version_are_unsupported() {
    let Some(fixture) = Fixture::new("lacks", &[Controller::Memory]) else {
        return;
    };
    let of_v1 = MemoryLimits {
        swappiness: Some(10),
        oom_kill_disable: Some(true),
        ..MemoryLimits::default()
    };
    let of_v2 = MemoryLimits {
        high: Some(Limit::Max(32 * MIB)),
        oom_group: Some(true),
        ..MemoryLimits::default()
    };
    let is_v1 = fixture.is_v1(Controller::Memory);
    let (taken, refused) = if is_v1 { (of_v1, of_v2) } else { (of_v2, of_v1) };
    let group = fixture.create(
        "one",
        &Limits {
            memory: taken,
            ..Limits::default()
        },
    );
    if is_v1 {
        fixture.expect("one", ("memory/memory.swappiness", "10"), ("", ""));
        assert!(
            fixture
                .read("one", "memory/memory.oom_control", "")
                .starts_with("oom_kill_disable 1")
        );
    } else {
        fixture.expect("one", ("", ""), ("memory.oom.group", "1"));
        fixture.expect("one", ("", ""), ("memory.high", &(32 * MIB).to_string()));
    }
    let error = group
        .update(&Limits {
            memory: refused,
            ..Limits::default()
        })
        .expect_err("not in this version");
    assert!(
        matches!(
            error,
            CgroupError::Unsupported {
                controller: "memory",
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn pids_limit_is_set_and_lifted() {
    let Some(fixture) = Fixture::new("pids", &[Controller::Pids]) else {
        return;
    };
    let limit = |limit| Limits {
        pids: Some(limit),
        ..Limits::default()
    };
    let group = fixture.create("one", &limit(Limit::Max(7)));
    assert_eq!(group.stats().expect("stats").pids.limit, Some(7));
    group.update(&limit(Limit::Unlimited)).expect("lifts");
    assert_eq!(group.stats().expect("stats").pids.limit, None);
}

#[test]
fn io_weight_and_rate_limits() {
    let Some(fixture) = Fixture::new("io", &[Controller::Io]) else {
        return;
    };
    let Some(disk) = some_disk() else {
        eprintln!("SKIP: no block device to limit");
        return;
    };
    let io = IoLimits {
        read_bps: BTreeMap::from([(disk, 10 * MIB)]),
        write_iops: BTreeMap::from([(disk, 50)]),
        ..IoLimits::default()
    };
    let group = fixture.create(
        "one",
        &Limits {
            io,
            ..Limits::default()
        },
    );
    let v2 = format!("{disk} rbps={} wbps=max riops=max wiops=50", 10 * MIB);
    fixture.expect(
        "one",
        ("blkio/blkio.throttle.read_bps_device", &format!("{disk} {}", 10 * MIB)),
        ("io.max", &v2),
    );
    fixture.expect(
        "one",
        ("blkio/blkio.throttle.write_iops_device", &format!("{disk} 50")),
        ("io.max", &v2),
    );
    let io = IoLimits {
        read_bps: BTreeMap::from([(disk, 0)]),
        write_iops: BTreeMap::from([(disk, 0)]),
        ..IoLimits::default()
    };
    group
        .update(&Limits {
            io,
            ..Limits::default()
        })
        .expect("lifts");
    fixture.expect("one", ("blkio/blkio.throttle.read_bps_device", ""), ("io.max", ""));

    let weight = |weight| Limits {
        io: IoLimits {
            weight: Some(weight),
            ..IoLimits::default()
        },
        ..Limits::default()
    };
    match group.update(&weight(500)) {
        Ok(()) => {
            let text = fixture.read("one", "blkio/blkio.bfq.weight", "io.bfq.weight")
                + &fixture.read("one", "blkio/blkio.weight", "io.weight");
            assert!(text.contains("500") || text.contains("4950"), "{text}");
        }
        Err(error) => assert!(
            matches!(error, CgroupError::Unsupported { controller: "io", .. }),
            "{error}"
        ),
    }
    assert!(matches!(group.update(&weight(5)), Err(CgroupError::Invalid { .. })));
    let nowhere = IoLimits {
        read_bps: BTreeMap::from([(Device { major: 4000, minor: 1 }, 1)]),
        ..IoLimits::default()
    };
    let text = group
        .update(&Limits {
            io: nowhere,
            ..Limits::default()
        })
        .expect_err("no such disk")
        .to_string();
    assert!(
        text.contains("4000:1") && text.contains("no such block device"),
        "{text}"
    );
}

/// The environment variable with the file that the child of [`time_to_read`] reads.
const READER_VARIABLE: &str = "GANTRY_TEST_READER";

/// Measures how long a process in the cgroup takes to read a file with direct I/O.
fn time_to_read(group: &Group, file: &Path) -> Duration {
    let mut child = Command::new(std::env::current_exe().expect("test program"))
        .args(["--ignored", "--exact", "limits::helper_reads_a_file"])
        .env(READER_VARIABLE, file)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .spawn()
        .expect("spawns");
    group.add(child.id()).expect("joins");
    let start = System.monotonic();
    std::io::Write::write_all(&mut child.stdin.take().expect("piped"), b"go\n").expect("writes");
    assert!(child.wait().expect("exits").success(), "direct reads work here");
    System.monotonic().saturating_sub(start).to_std()
}

#[test]
#[ignore = "not a test: another test runs it as a child process"]
fn helper_reads_a_file() {
    const CHUNK: usize = 64 << 10;
    const ALIGNMENT: usize = 4096;
    let Some(path) = std::env::var_os(READER_VARIABLE) else {
        return;
    };
    std::io::stdin()
        .read_line(&mut String::new())
        .expect("the start signal");
    let flags = nix::libc::O_DIRECT;
    let mut file = std::fs::File::options()
        .read(true)
        .custom_flags(flags)
        .open(path)
        .expect("opens");
    let mut buffer = vec![0; CHUNK + ALIGNMENT];
    let offset = buffer.as_ptr().align_offset(ALIGNMENT);
    while file.read(&mut buffer[offset..offset + CHUNK]).expect("reads") > 0 {}
}

#[test]
fn read_rate_limit_is_enforced() {
    let Some(fixture) = Fixture::new("io-rate", &[Controller::Io]) else {
        return;
    };
    let dir = tempfile::tempdir_in("/var/tmp").expect("a temp dir");
    let file = dir.path().join("file");
    std::fs::write(&file, vec![7; 4 * MIB as usize]).expect("file");
    std::fs::File::open(&file)
        .and_then(|file| file.sync_all())
        .expect("synced");
    let number = std::fs::metadata(&file).expect("file").dev();
    let disk = Device {
        major: nix::sys::stat::major(number) as u32,
        minor: nix::sys::stat::minor(number) as u32,
    };
    let limited = Limits {
        io: IoLimits {
            read_bps: BTreeMap::from([(disk, 2 * MIB)]),
            ..IoLimits::default()
        },
        ..Limits::default()
    };
    let group = match fixture.try_create("one", &limited) {
        Ok(group) => group,
        // The file is on a partition or an in-memory file system.
        Err(error) => {
            eprintln!(
                "SKIP: {} is not on a device that can be limited: {error}",
                dir.path().display()
            );
            return;
        }
    };
    // Two seconds' worth of data; the kernel grants the first slice immediately.
    let taken = time_to_read(&group, &file);
    assert!(taken >= Duration::from_secs(1), "4 MiB at 2 MiB/s in {taken:?}");
}

#[test]
fn huge_pages_by_size() {
    let Some(fixture) = Fixture::new("hugetlb", &[Controller::HugeTlb]) else {
        return;
    };
    let Some(size) = crate::support::huge_page_size() else {
        eprintln!("SKIP: this machine has no huge pages");
        return;
    };
    let limit = |size: &str| Limits {
        hugetlb: BTreeMap::from([(size.to_string(), 64 * MIB)]),
        ..Limits::default()
    };
    let group = fixture.create("one", &limit(&size));
    let v1 = format!("hugetlb/hugetlb.{size}.limit_in_bytes");
    let v2 = format!("hugetlb.{size}.max");
    fixture.expect("one", (&v1, &(64 * MIB).to_string()), (&v2, &(64 * MIB).to_string()));
    assert!(group.stats().expect("stats").hugetlb.contains_key(&size));
    let unknown = group.update(&limit("3MB")).expect_err("no such size");
    assert!(
        matches!(
            unknown,
            CgroupError::Unsupported {
                controller: "hugetlb",
                ..
            }
        ),
        "{unknown}"
    );
    let invalid = group.update(&limit("../x")).expect_err("not a size");
    assert!(matches!(invalid, CgroupError::Invalid { .. }), "{invalid}");
}

#[test]
fn update_extends_a_running_cgroup_to_a_new_hierarchy() {
    let Some(fixture) = Fixture::new("late", &[Controller::HugeTlb]) else {
        return;
    };
    let Some(size) = crate::support::huge_page_size() else {
        eprintln!("SKIP: this machine has no huge pages");
        return;
    };
    let group = fixture.create("one", &Limits::default());
    let mut sleeper = crate::support::sleeper();
    group.add(sleeper.id()).expect("joins");
    let limits = Limits {
        hugetlb: BTreeMap::from([(size, 64 * MIB)]),
        ..Limits::default()
    };
    group.update(&limits).expect("updates");
    let joined = std::fs::read_to_string(format!("/proc/{}/cgroup", sleeper.id())).expect("its cgroups");
    let is_member = joined
        .lines()
        .filter(|line| line.starts_with("0::") || line.contains(":hugetlb:"))
        .any(|line| line.ends_with("/one"));
    assert!(is_member, "{joined}");
    group.kill_all().expect("kills");
    sleeper.wait().expect("exits");
}

fn assert_missing_controller_is_named(controller: Controller, limits: &Limits) {
    let Some(fixture) = Fixture::new(&format!("absent-{}", controller as u8), &[]) else {
        return;
    };
    let group = fixture.create("one", &Limits::default());
    if fixture.has(controller) {
        eprintln!("SKIP: this machine has the {} controller", controller.name());
        return;
    }
    let text = group.update(limits).expect_err("not available").to_string();
    assert!(text.contains(controller.name()), "{text}");
}

#[test]
fn missing_rdma_controller_is_named_in_the_error() {
    let rdma = Limits {
        rdma: BTreeMap::from([(
            "mlx5_0".to_string(),
            RdmaLimit {
                handles: Some(1),
                objects: None,
            },
        )]),
        ..Limits::default()
    };
    assert_missing_controller_is_named(Controller::Rdma, &rdma);
}

#[test]
fn missing_net_cls_controller_is_named_in_the_error() {
    let class = Limits {
        network: NetworkLimits {
            class_id: Some(0x0010_0001),
            priorities: BTreeMap::new(),
        },
        ..Limits::default()
    };
    assert_missing_controller_is_named(Controller::NetClass, &class);
}

#[test]
fn raw_v2_files_are_written_by_name() {
    let Some(fixture) = Fixture::new("unified", &[]) else {
        return;
    };
    let file = |name: &str, value: &str| Limits {
        unified: BTreeMap::from([(name.to_string(), value.to_string())]),
        ..Limits::default()
    };
    if !fixture.has_unified() {
        let error = fixture
            .try_create("one", &file("cgroup.max.depth", "3"))
            .expect_err("not mounted");
        assert!(matches!(error, CgroupError::Unsupported { .. }), "{error}");
        return;
    }
    let group = fixture.create("one", &file("cgroup.max.depth", "3"));
    assert_eq!(fixture.read_unified("one", "cgroup.max.depth"), "3");
    let unknown = group.update(&file("nothing.like.this", "1")).expect_err("no such file");
    assert!(matches!(unknown, CgroupError::Unsupported { .. }), "{unknown}");
    let escaping = group.update(&file("../cgroup.procs", "1")).expect_err("not a name");
    assert!(matches!(escaping, CgroupError::Invalid { .. }), "{escaping}");
}

#[test]
fn device_policy_can_be_updated() {
    let Some(fixture) = Fixture::new("devices", &[Controller::Devices]) else {
        return;
    };
    let only = |rules: &[&str]| {
        let rules: Vec<DeviceRule> = rules.iter().filter_map(|text| DeviceRule::parse(text)).collect();
        Limits {
            devices: Some(DevicePolicy::only(&rules)),
            ..Limits::default()
        }
    };
    let group = fixture.create("one", &only(&["c 1:3 rwm"]));
    let can_read = |device: &str| crate::support::can_read_within(&group, device);
    assert!(can_read("/dev/null"));
    assert!(!can_read("/dev/zero"));
    group.update(&only(&["c 1:3 rwm", "c 1:5 r"])).expect("allows one more");
    assert!(can_read("/dev/null") && can_read("/dev/zero"));
    group.update(&only(&["c 1:5 r"])).expect("denies one");
    assert!(!can_read("/dev/null") && can_read("/dev/zero"));
    let all_but = DevicePolicy::everything()
        .then(DeviceRule::parse("c 1:5 r").expect("rule"), false)
        .expect("no conflict");
    let limits = Limits {
        devices: Some(all_but),
        ..Limits::default()
    };
    group.update(&limits).expect("switches to allow by default");
    assert!(can_read("/dev/null") && !can_read("/dev/zero"));
    let open = Limits {
        devices: Some(DevicePolicy::everything()),
        ..Limits::default()
    };
    group.update(&open).expect("allows all");
    assert!(can_read("/dev/null") && can_read("/dev/zero"));
}

#[test]
fn a_reservation_raises_the_cpu_weight_in_proportion() {
    let Some(fixture) = Fixture::new("reserved", &[Controller::Cpu]) else {
        return;
    };
    let half = MilliCpu(node_cpu().0 / 2);
    for (name, cpu_shares, shares, weight) in [
        ("compose", None, "51712", "5050"),
        ("pod", Some(half.to_shares()), "51712", "5050"),
        ("explicit", Some(2), "2", "1"),
    ] {
        let resources = Resources {
            cpu_reservation: half,
            cpu_shares,
            ..Resources::default()
        };
        fixture.create(name, &Limits::of(&resources).expect("there are no devices"));
        fixture.expect(name, ("cpu/cpu.shares", shares), ("cpu.weight", weight));
    }
}

#[test]
fn the_parent_is_protected_by_the_sum_of_the_memory_reservations() {
    let Some(fixture) = Fixture::new("protected", &[Controller::Memory]) else {
        return;
    };
    let groups = [("one", 8), ("two", 16)].map(|(name, mib)| {
        let mut limits = Limits::default();
        limits.memory.reservation = Some(Limit::Max(mib * MIB));
        fixture.create(name, &limits)
    });
    let parent = Group::at(&fixture.layout, "", &fixture.parent);
    for (group, mib) in groups.iter().zip([24, 16]) {
        parent.protect_reservations().expect("the parent exists");
        // In v1, a soft limit does not depend on that of the parent.
        if !fixture.is_v1(Controller::Memory) {
            assert_eq!(fixture.read_unified("", "memory.low"), (mib * MIB).to_string());
        }
        group.remove().expect("it is empty");
    }
}
