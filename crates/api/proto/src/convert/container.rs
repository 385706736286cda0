//! Conversions for `container.proto`.

use gantry_model::{DurationMs, spec};

use crate::api;

message! { spec::ContainerSpec => api::ContainerSpec {
    image, image_digest, entrypoint, command, environment, user, group_add, working_dir, hostname, init, read_only,
    tty, stdin_open, privileged, no_new_privileges, seccomp_unconfined, cap_add, cap_drop, labels, mounts,
    project_mounts, configs, secrets, healthcheck, stop_signal, stop_grace_period as stop_grace_period_ms, ulimits,
    sysctls, extra_hosts, dns, dns_search, dns_opt, shm_size as shm_size_bytes, oom_score_adj, domainname, devices,
    cdi_devices, device_cgroup_rules, pid, ipc, uts, cgroup, userns, seccomp_profile, apparmor_profile,
    writable_layer_limit as writable_layer_limit_bytes,
    system_paths_unconfined, log, image_mounts, env_from, service_links, expansion, run_as_group, run_as_non_root,
    create_subpaths, dns_policy, writable_layer,
} }

enumeration! { spec::WritableLayer => api::WritableLayer { Keep, Discard } default Keep }

enumeration! { spec::DnsPolicy => api::DnsPolicy { Inherit, Cluster, Node, None } default Inherit }

enumeration! { spec::HostPathType => api::HostPathType {
    Directory, DirectoryOrCreate, File, FileOrCreate, Socket, CharDevice, BlockDevice,
} }

message! { spec::User => api::ContainerUser { user, group } }

message! { spec::Mount => api::Mount { target, read_only, kind } }

message! { spec::ImageMount => api::ImageMount { image, image_digest, target, subpath } }

message! { spec::ProjectMount => api::ProjectMount { source, delivery } }

message! { spec::DataMount => api::DataMount { source, id, target, uid, gid, mode = 0o444, items } }

oneof! { spec::DataItems => api::DataItems, kind: api::data_items::Kind { Single, Key(key), Directory } default spec::DataItems::Single }

message! { spec::HealthCheck => api::HealthCheck {
    test,
    interval as interval_ms = DurationMs::secs(30),
    timeout as timeout_ms = DurationMs::secs(30),
    retries = 3,
    start_period as start_period_ms,
    start_interval as start_interval_ms = DurationMs::secs(5),
} }

message! { spec::Ulimit => api::Ulimit { soft, hard } }

message! { spec::DeviceSpec => api::DeviceSpec { source, target, permissions } }

oneof! { spec::NamespaceMode => api::NamespaceMode, kind: api::namespace_mode::Kind {
    Private, Shareable, Host, Container(container), None,
} default Self::default() }

oneof! { spec::UserNamespace => api::UserNamespace, kind: api::user_namespace::Kind {
    Default, Node,
    Auto { size } in api::user_namespace::Auto,
} default Self::default() }

message! { spec::LogLimits => api::LogLimits { size_max as size_max_bytes, files_max, driver } }

message! { spec::LogDriver => api::LogDriver { kind, options } }

enumeration! { spec::LogDriverKind => api::LogDriverKind { Journald, Syslog } }

oneof! { spec::MountKind => api::MountKind, kind: api::mount_kind::Kind {
    Bind { source, create_host_path, propagation, subpath, path_type } in api::mount_kind::Bind,
    Volume { name, node_name, no_copy, subpath, device } in api::mount_kind::Volume,
    Tmpfs { size as size_bytes, mode, options } in api::mount_kind::Tmpfs,
} }

oneof! { spec::Delivery => api::Delivery, kind: api::delivery::Kind {
    Copy { image, target, read_only } in api::delivery::Copy,
    Seed { image, volume } in api::delivery::Seed,
    Bind { node, path } in api::delivery::Bind,
} }

oneof! { spec::HealthTest => api::HealthTest, kind: api::health_test::Kind {
    Disabled, Image, Exec(exec), Shell(shell),
} }

enumeration! { spec::Propagation => api::Propagation {
    Rprivate, Private, Rshared, Shared, Rslave, Slave,
} default Rprivate }

message! { spec::VolumeDevice => api::VolumeDevice { kind, device, options } }

message! { spec::Resources => api::ContainerResources {
    cpu_limit as cpu_limit_millis, memory_limit as memory_limit_bytes, pids_limit,
    cpu_reservation as cpu_reservation_millis, memory_reservation as memory_reservation_bytes, generic_reservations,
    cpu_shares, cpuset_cpus, cpuset_mems, cpu_period_us, cpu_rt_runtime_us, cpu_rt_period_us, memory_swap_limit,
    memory_swappiness, oom_kill_disable, block_io, hugetlb_limits as hugetlb_limits_bytes,
} }

message! { spec::GenericResource => api::GenericResource { kind, value } }

oneof! { spec::SwapLimit => api::SwapLimit, kind: api::swap_limit::Kind { Total(total), Unlimited } }

message! { spec::BlockIo => api::BlockIo {
    weight, device_weight, device_read_bps, device_write_bps, device_read_iops, device_write_iops,
} }

message! { spec::RestartPolicy => api::RestartPolicy {
    condition = Self::default().condition,
    delay as delay_ms = Self::default().delay,
    delay_max as delay_max_ms = Self::default().delay_max,
    max_attempts,
    window as window_ms = Self::default().window,
} }

enumeration! { spec::RestartCondition => api::RestartCondition { None, OnFailure, Any } }

message! { spec::PortSpec => api::PortSpec {
    target, published, published_last, protocol, mode, host_ip, interface, name,
} }

enumeration! { spec::Protocol => api::Protocol { Tcp, Udp } default Tcp }

enumeration! { spec::PortMode => api::PortMode { Ingress, Host } default Ingress }

message! { spec::PortMapping => api::PortMapping { name, protocol, port, target, target_name } }
