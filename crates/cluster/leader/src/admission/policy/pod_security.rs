//! Finds the settings of a service that a Pod Security level forbids.
//!
//! **Invariant:** spec structs are destructured without `..` and enums are matched without a wildcard, so a new field or variant does
//! not compile until it is handled here. Bind a field to `_` only if no value of it gives access to the host or to another namespace's data.
//! Out of scope: ports, networks, ingress hosts, file shares, priorities and process limits (`reserved`).

use gantry_model::Name;
use gantry_model::resource::PodSecurityLevel;
use gantry_model::spec::{
    BackupPolicy, BlockIo, Container, ContainerSpec, DataMount, Delivery, ExecHook, HealthCheck, Hook, Hooks, HttpGet,
    Join, JoinKind, JoinSource, LogLimits, Mount, MountKind, NamespaceMode, Placement, PortMode, Probe, ProbeAction,
    ProjectMount, ReplicaTemplate, Resources, ServiceSpec, SharedMount, SharedVolume, Ulimit, User, UserNamespace,
    VOLUME_SLOT, VolumePolicy,
};
use gantry_state::State;

use super::{ownership, reserved};

/// The capabilities that the Kubernetes baseline level lets a container add.
const BASELINE_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// The sysctls that Kubernetes considers safe.
const SAFE_SYSCTLS: &[&str] = &[
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// Describes each setting of `spec` that `level` forbids in `namespace`.
pub(super) fn violations(state: &State, namespace: &Name, spec: &ServiceSpec, level: PodSecurityLevel) -> Vec<String> {
    let is_restricted = match level {
        PodSecurityLevel::Privileged => return Vec::new(),
        PodSecurityLevel::Baseline => false,
        PodSecurityLevel::Restricted => true,
    };
    let mut checker = Checker {
        state,
        namespace,
        is_restricted,
        container: None,
        found: Vec::new(),
    };
    checker.service(spec);
    checker.found
}

struct Checker<'a> {
    state: &'a State,
    namespace: &'a Name,
    is_restricted: bool,
    /// The container that is being checked, unless it is the first.
    container: Option<&'a Name>,
    found: Vec<String>,
}

impl<'a> Checker<'a> {
    fn reject(&mut self, setting: String) {
        self.found.push(match self.container {
            Some(name) => format!("{setting} in container {name}"),
            None => setting,
        });
    }

    fn reject_if(&mut self, is_violated: bool, setting: &str) {
        if is_violated {
            self.reject(setting.to_string());
        }
    }

    fn service(&mut self, spec: &'a ServiceSpec) {
        let ServiceSpec {
            template,
            placement,
            ports,
            external_volumes,
            volume_policies,
            host_network,
            // `reserved` checks these.
            networks: _,
            ingress: _,
            // These decide when and how many replicas run, which quotas limit.
            mode: _,
            restart: _,
            update: _,
            rollback: _,
            depends_on: _,
            restart_generation: _,
            revisions_kept: _,
            job: _,
            cron: _,
            autoscale: _,
            demand: _,
            stateful: _,
            // It names secrets of the service's own namespace; `pulls::keep_tags` restricts the policy.
            image_pull: _,
            // These describe the service or affect only connections to it.
            endpoint_mode: _,
            balance: _,
            expose: _,
            policy: _,
            labels: _,
            source: _,
            confidential: _,
            // It decides when replicas start and stop, and how long their own data is kept.
            behavior: _,
        } = spec;
        self.reject_if(*host_network, "host network");
        Self::placement(placement);
        for port in ports {
            match port.mode {
                PortMode::Host => self.reject(format!("host-mode port {port}")),
                PortMode::Ingress => {}
            }
        }
        for volume in external_volumes.iter() {
            self.reject(format!("external volume '{volume}'"));
        }
        for policy in volume_policies.iter() {
            self.volume_policy(policy);
        }
        self.template(template);
    }

    fn volume_policy(&mut self, policy: &VolumePolicy) {
        let VolumePolicy {
            backup,
            // Validation requires a mount of the volume, which is checked itself.
            volume: _,
            size: _,
            standby: _,
            class: _,
            needs_no_copy: _,
        } = policy;
        let Some(
            backup @ BackupPolicy {
                // Checked through `directory`.
                to: _,
                // Admission resolves it within the namespace.
                secret: _,
                schedule: _,
                keep: _,
                // These run with the privileges of their container.
                before: _,
                after: _,
            },
        ) = backup
        else {
            return;
        };
        // The node writes to it as root.
        if let Some(directory) = backup.directory() {
            self.reject(format!("backup to host path {directory}"));
        }
    }

    fn template(&mut self, template: &'a ReplicaTemplate) {
        let ReplicaTemplate {
            containers,
            init_containers,
            volumes,
            // Selectors match only within the namespace.
            labels: _,
            // It only delays the replica's own stop, as its grace period does.
            drain_timeout: _,
            // It is not applied to host paths or devices.
            fs_group: _,
            runtime: _,
            // Only its amounts of CPU and memory apply.
            resources: _,
            // They only keep traffic from the replica.
            readiness_gates: _,
            // Names and accounts are those of the namespace.
            identity: _,
            // Its commands run as the container's own processes do.
            replication: _,
        } = template;
        // A shared volume starts empty and belongs to one replica. References are resolved within the namespace.
        for SharedVolume {
            name: _,
            memory: _,
            size: _,
            projection: _,
            csi: _,
        } in volumes.iter()
        {}
        for (index, container) in containers.iter().chain(init_containers).enumerate() {
            let Container {
                name,
                spec,
                resources,
                probes,
                hooks,
                shared_mounts,
                joins,
                ports: _,
                sidecar: _,
                runs_once: _,
                // It moves no tag, and uses the credentials of the service.
                pulls_at_start: _,
                keeps_unhealthy: _,
                start_after: _,
                starts_before_ready: _,
                restart_condition: _,
                restarts_on: _,
                // The node creates the file for the container.
                termination_message: _,
            } = container;
            self.container = (index > 0).then_some(name);
            self.container(spec);
            self.resources(resources);
            for SharedMount {
                volume: _,
                target: _,
                read_only: _,
                // It cannot leave its volume.
                subpath: _,
            } in shared_mounts.iter()
            {}
            for join in joins.iter() {
                self.join(join);
            }
            for (_, probe) in probes.iter() {
                self.probe(probe);
            }
            let Hooks { post_start, pre_stop } = &**hooks;
            for hook in post_start.iter().chain(pre_stop) {
                self.hook(hook);
            }
        }
    }

    /// The processes of another service may have host access, but its anonymous volumes are data of the namespace. An agent joins
    /// its network only if that is a replica's own, as it is for a further container of that service.
    fn join(&mut self, join: &Join) {
        let Join { source, kind } = join;
        match source {
            JoinSource::Container(_) => {}
            JoinSource::Service {
                service: _,
                container: _,
            } if kind.is_volumes() || *kind == JoinKind::Network => {}
            JoinSource::Service { .. } | JoinSource::Standalone(_) => self.reject(join.to_string()),
        }
    }

    /// A probe runs with the privileges of its container, or connects to its replica.
    fn probe(&mut self, probe: &Probe) {
        let Probe {
            action,
            initial_delay: _,
            period: _,
            timeout: _,
            success_threshold: _,
            failure_threshold: _,
            stop_grace: _,
        } = probe;
        match action {
            ProbeAction::Http(request) => self.request(request),
            ProbeAction::Tcp { host, port: _ } => self.host(host.as_deref()),
            ProbeAction::Exec(_) | ProbeAction::Fail(_) | ProbeAction::Grpc { port: _, service: _ } => {}
        }
    }

    fn request(&mut self, request: &HttpGet) {
        let HttpGet {
            host,
            port: _,
            path: _,
            tls: _,
            headers: _,
            // A redirect cannot change the host.
            follows_redirects: _,
            ignores_status: _,
        } = request;
        self.host(host.as_deref());
    }

    /// Forbidden as in Kubernetes 1.34. The node resolves the name, and may connect from its own network.
    fn host(&mut self, host: Option<&str>) {
        if let Some(host) = host {
            self.reject(format!("probe or hook with host '{host}'"));
        }
    }

    fn hook(&mut self, hook: &Hook) {
        match hook {
            Hook::Exec(ExecHook {
                user,
                privileged,
                command: _,
                working_dir: _,
                environment: _,
            }) => {
                self.reject_if(*privileged, "privileged hook");
                let may_be_root = user.as_ref().is_some_and(|user| !is_non_root(user));
                self.reject_if(
                    self.is_restricted && may_be_root,
                    "hook without a numeric non-root user",
                );
            }
            Hook::Http(request) => self.request(request),
            Hook::Sleep(_) | Hook::Fail(_) => {}
        }
    }

    fn placement(placement: &Placement) {
        let Placement {
            // `reserved` checks these.
            priority: _,
            label_affinity: _,
            // `claims` checks these at every level.
            file_shares: _,
            attached_volumes: _,
            claim_access: _,
            // Only quotas read these.
            priority_class: _,
            names_other_namespaces: _,
            // These choose among nodes and preempt nothing.
            constraints: _,
            preferences: _,
            max_replicas_per_node: _,
            strategy: _,
            rebalance: _,
            safe_to_move: _,
            affinities: _,
            service_affinity: _,
            tolerations: _,
            volumes: _,
            image_volumes: _,
            max_unavailable: _,
            disruption_group: _,
            alternatives: _,
            label_spread: _,
            never_preempts: _,
            scheduling_gates: _,
            gang: _,
            scheduler: _,
            slot_offset: _,
            ignores_cordon: _,
            shared_budgets: _,
        } = placement;
    }

    fn container(&mut self, container: &ContainerSpec) {
        let ContainerSpec {
            privileged,
            seccomp_unconfined,
            seccomp_profile,
            apparmor_profile,
            system_paths_unconfined,
            user,
            run_as_non_root,
            no_new_privileges,
            cap_add,
            cap_drop,
            pid,
            ipc,
            uts,
            cgroup,
            userns,
            mounts,
            project_mounts,
            configs,
            secrets,
            devices,
            cdi_devices,
            device_cgroup_rules,
            sysctls,
            ulimits,
            oom_score_adj,
            healthcheck,
            log,
            // Any image in the cluster may be run or mounted.
            image: _,
            image_digest: _,
            image_mounts: _,
            // These are resolved within the namespace.
            environment: _,
            env_from: _,
            service_links: _,
            // These apply to mounts that are checked themselves, and a subpath cannot leave its volume.
            expansion: _,
            create_subpaths: _,
            // Only a host path has submounts, and it is checked whether it is read-only or not.
            non_recursive_read_only: _,
            // These take effect only inside the container.
            entrypoint: _,
            command: _,
            run_as_group: _,
            group_add: _,
            working_dir: _,
            hostname: _,
            domainname: _,
            init: _,
            read_only: _,
            tty: _,
            stdin_open: _,
            labels: _,
            stop_signal: _,
            stop_grace_period: _,
            extra_hosts: _,
            dns_policy: _,
            dns: _,
            dns_search: _,
            dns_opt: _,
            shm_size: _,
            writable_layer: _,
            writable_layer_limit: _,
        } = container;
        let LogLimits {
            size_max: _,
            files_max: _,
            driver,
        } = &**log;
        // The node sends the lines as root and from its own network, under any tag.
        self.reject_if(driver.is_some(), "log driver");
        self.reject_if(*privileged, "privileged");
        self.reject_if(*seccomp_unconfined, "unconfined seccomp");
        // As in Kubernetes, the administrator of a node is responsible for its profiles.
        let is_custom = seccomp_profile.is_some() && container.node_seccomp_profile().is_none();
        self.reject_if(is_custom, "custom seccomp profile");
        self.reject_if(apparmor_profile.is_some(), "custom AppArmor profile");
        self.reject_if(*system_paths_unconfined, "unmasked system paths");
        self.reject_if(!devices.is_empty(), "devices");
        self.reject_if(!cdi_devices.is_empty(), "CDI devices");
        self.reject_if(!device_cgroup_rules.is_empty(), "device cgroup rules");
        self.reject_if(oom_score_adj.is_some_and(|score| score < 0), "negative OOM score");
        self.capabilities(cap_add, cap_drop);
        if self.is_restricted {
            let is_safe = user.as_deref().map_or(*run_as_non_root, is_non_root);
            self.reject_if(!is_safe, "no numeric non-root user");
            self.reject_if(!no_new_privileges, "missing no-new-privileges");
        }
        for (kind, mode) in [("PID", pid), ("IPC", ipc), ("UTS", uts), ("cgroup", cgroup)] {
            self.namespace_mode(kind, mode);
        }
        match userns {
            // This overrides an agent's `--userns auto`.
            UserNamespace::Node => self.reject("host user namespace".to_string()),
            UserNamespace::Default | UserNamespace::Auto { size: _ } => {}
        }
        for name in sysctls.keys().filter(|name| !SAFE_SYSCTLS.contains(&name.as_str())) {
            self.reject(format!("sysctl {name}"));
        }
        for (name, Ulimit { soft, hard }) in ulimits.iter() {
            // Both default to 0. A higher limit lets a process raise its scheduling priority.
            let name = name.to_ascii_lowercase();
            let is_raised = *soft != 0 || *hard != 0;
            self.reject_if(is_raised && name.ends_with("rtprio"), "ulimit rtprio");
            self.reject_if(is_raised && name.ends_with("nice"), "ulimit nice");
        }
        for mount in mounts {
            self.mount(mount);
        }
        for mount in project_mounts.iter() {
            self.project_mount(mount);
        }
        // Admission resolves configs and secrets within the namespace.
        for DataMount {
            source: _,
            id: _,
            target: _,
            uid: _,
            gid: _,
            mode: _,
            items: _,
        } in configs.iter().chain(secrets)
        {}
        // A health check runs with the privileges of its container.
        let (None
        | Some(HealthCheck {
            test: _,
            interval: _,
            timeout: _,
            retries: _,
            start_period: _,
            start_interval: _,
        })) = healthcheck.as_deref();
    }

    fn capabilities(&mut self, added: &[String], dropped: &[String]) {
        let allowed: &[&str] = if self.is_restricted {
            &["NET_BIND_SERVICE"]
        } else {
            BASELINE_CAPABILITIES
        };
        for name in added.iter().map(|name| capability(name)) {
            if !allowed.contains(&name.as_str()) {
                self.reject(format!("capability {name}"));
            }
        }
        let drops_all = dropped.iter().any(|name| capability(name) == "ALL");
        self.reject_if(self.is_restricted && !drops_all, "missing cap_drop ALL");
    }

    fn namespace_mode(&mut self, kind: &str, mode: &NamespaceMode) {
        match mode {
            NamespaceMode::Host => self.reject(format!("host {kind} namespace")),
            NamespaceMode::Container(other) => self.reject(format!("{kind} namespace of container '{other}'")),
            NamespaceMode::Private | NamespaceMode::Shareable | NamespaceMode::None => {}
        }
    }

    fn mount(&mut self, mount: &Mount) {
        let Mount {
            kind,
            target: _,
            read_only: _,
        } = mount;
        match kind {
            // The agent mounts a socket of its own instead, whatever the other fields are.
            MountKind::Bind { .. } if mount.is_docker_socket() => {}
            MountKind::Bind {
                source,
                create_host_path: _,
                propagation: _,
                subpath: _,
                path_type: _,
            } => self.reject(format!("bind mount of {source}")),
            MountKind::Volume {
                name,
                node_name,
                subpath,
                device,
                no_copy: _,
            } => {
                // As in Kubernetes, only `restricted` forbids the share of a file server.
                if let Some(device) = device
                    && (self.is_restricted || !reserved::is_file_share(device))
                {
                    self.reject(format!("volume with device '{}'", device.device));
                }
                self.volume(name.as_ref(), node_name.as_deref());
                self.templates(node_name.iter().chain(subpath));
            }
            MountKind::Tmpfs {
                options,
                size: _,
                mode: _,
            } => {
                for option in options.iter().filter(|option| MountKind::tmpfs(option).is_err()) {
                    self.reject(format!("tmpfs option '{option}'"));
                }
            }
        }
    }

    /// Agents expand templates after this check, and a label can expand to any path.
    fn templates<'b>(&mut self, paths: impl Iterator<Item = &'b String>) {
        for text in paths.filter(|text| text.replace(VOLUME_SLOT, "0").contains("{{")) {
            self.reject(format!("template in volume path '{text}'"));
        }
    }

    fn volume(&mut self, key: Option<&Name>, node_name: Option<&str>) {
        if let Some(volume) = ownership::volume_name(self.namespace, key, node_name)
            && !ownership::owns_volume(self.state, self.namespace, &volume)
        {
            self.reject(format!("volume '{volume}' outside the namespace"));
        }
    }

    fn project_mount(&mut self, mount: &ProjectMount) {
        let ProjectMount { delivery, source: _ } = mount;
        match delivery {
            Delivery::Bind { path, node: _ } => self.reject(format!("project directory {path} of a node")),
            Delivery::Copy {
                image: _,
                target: _,
                read_only: _,
            } => {}
            Delivery::Seed { image: _, volume } => self.volume(Some(volume), None),
        }
    }

    fn resources(&mut self, resources: &Resources) {
        let Resources {
            cpu_rt_runtime_us,
            cpu_rt_period_us,
            oom_kill_disable,
            block_io,
            // `reserved` checks it.
            pids_limit: _,
            // These limit the container, or reserve what nodes offer to every service.
            cpu_limit: _,
            memory_limit: _,
            cpu_reservation: _,
            memory_reservation: _,
            generic_reservations: _,
            device_permille: _,
            cpu_shares: _,
            cpuset_cpus: _,
            cpuset_mems: _,
            cpu_period_us: _,
            memory_swap_limit: _,
            memory_swappiness: _,
            hugetlb_limits: _,
        } = resources;
        self.reject_if(
            cpu_rt_runtime_us.is_some() || cpu_rt_period_us.is_some(),
            "real-time CPU",
        );
        self.reject_if(*oom_kill_disable, "disabled OOM killer");
        // Throttling a device gives no access to it.
        let BlockIo {
            weight: _,
            device_weight,
            device_read_bps,
            device_write_bps,
            device_read_iops,
            device_write_iops,
        } = &**block_io;
        let rates = [device_read_bps, device_write_bps, device_read_iops, device_write_iops];
        for path in rates
            .into_iter()
            .flat_map(|rate| rate.keys())
            .chain(device_weight.keys())
        {
            // Whether `/DIRECTORY/../dev/sda` resolves would reveal whether the directory exists.
            if !path.starts_with("/dev/") || path.split('/').any(|part| part == "..") {
                self.reject(format!("block I/O device '{path}' outside /dev"));
            }
        }
    }
}

/// Normalizes a capability name as the runtime does.
fn capability(name: &str) -> String {
    let upper = name.to_ascii_uppercase();
    upper.strip_prefix("CAP_").unwrap_or(&upper).to_string()
}

/// Only a numeric id is known not to be root, since an image can map any name to 0.
fn is_non_root(User { user, group: _ }: &User) -> bool {
    user.parse::<i32>().is_ok_and(|id| id > 0)
}
