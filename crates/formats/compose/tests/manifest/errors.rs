//! Invalid manifests and their diagnostics, one line per error.

use gantry_compose::render;

/// Loads a manifest and compares all its diagnostics.
fn check(text: &str, expected: &[&str]) {
    let loaded = super::common::load_texts(&[text]);
    let lines: Vec<String> = loaded.diagnostics.iter().map(super::common::line).collect();
    assert_eq!(lines, expected, "in:\n{text}");
    assert_eq!(loaded.application.is_none(), loaded.has_errors(), "in:\n{text}");
}

/// Checks the diagnostic for one field of service `a`, which is on line 3.
fn field(field: &str, expected: &str) {
    let text = format!("services:\n  a:\n    {{image: i, {field}}}\n  b: {{image: i}}\nvolumes: {{data: }}\n");
    check(&text, &[expected]);
}

#[test]
fn invalid_yaml_is_rejected() {
    check("", &["error 1:1: the file is empty"]);
    check("# only a comment\n", &["error 1:1: the file is empty"]);
    check("- a\n", &["error 1:1: a manifest must be a mapping, found a list"]);
    check("text", &["error 1:1: a manifest must be a mapping, found a scalar"]);
    check(
        &"---\n{}\n".repeat(101),
        &["error 202:1: the file has more than 100 documents"],
    );
    check(
        "services:\n  a:\n    image: x\n    image: y\n  a: {image: z}\n",
        &[
            "error 4:5: duplicate key 'image' (first defined on line 3)",
            "error 5:3: duplicate key 'a' (first defined on line 2)",
        ],
    );
    check(
        "services: {a: *nowhere}",
        &[
            "error 1:15: unknown anchor 'nowhere' (define it earlier in the same file, or quote the value if it is a string)",
        ],
    );
    check(
        "services: &s {a: *s}",
        &["error 1:18: the alias refers to a value that contains it"],
    );
    check(
        "services: {[a]: b}",
        &["error 1:12: a key must be a string, found a list (quote it to use it as a string)"],
    );
    check(
        "services: {a: {<<: text}}",
        &[
            "error 1:20: a merge key requires a mapping or a list of mappings (use `<<: *anchor` with an anchor on a mapping)",
        ],
    );
    check(
        "services: {a: !custom {image: x}}",
        &[
            "warning 1:23: the unknown tag has no effect (use !reset or !override, or quote a string that starts with '!')",
        ],
    );
}

#[test]
fn malformed_yaml_points_at_the_line() {
    for (text, line) in [
        ("services:\n  a:\n\t  image: x\n", 3),
        ("services:\n  a: [b\n", 2),
        ("services:\n  a: \"open\n", 2),
        ("services:\n  a: b: c\n", 2),
        ("services:\n  a:\n   image: x\n  b: y\n z: 1\n", 5),
    ] {
        let loaded = super::common::load_texts(&[text]);
        assert_eq!(loaded.diagnostics.len(), 1, "{text}");
        let span = loaded.diagnostics[0].span.expect("a span");
        assert_eq!(span.line, line, "{text}: {}", loaded.diagnostics[0].message);
    }
}

#[test]
fn unknown_keys_are_rejected() {
    check(
        "services:\n  a:\n    imgae: x\n",
        &[
            "error 2:3 services.a: 'image' is missing",
            "error 3:5 services.a.imgae: unknown key 'imgae' (did you mean 'image'?)",
        ],
    );
    check(
        "service: {}\nservices: {a: {image: x}}\n",
        &["error 1:1 service: unknown key 'service' (did you mean 'services'?)"],
    );
    check(
        "x-gantry: {autoscale: 1}\nservices: {a: {image: x, x-gantry: {y: 1}}}\n",
        &[
            "error 1:12 x-gantry.autoscale: unknown key 'autoscale' (valid keys: placement, traefik_labels, traefik_tls, traefik_file, project_paths)",
            "error 2:37 services.a.x-gantry.y: unknown key 'y' (valid keys: init, sidecars, probes, shared_volumes, shared_mounts, placement, reserve, \
             disruption, rollout, job, cron, stateful, policy, autoscale, sleep_after, max_concurrency, queue, ingress, \
             traefik_labels, balance, drain_timeout, follow, kubernetes_store)",
        ],
    );
    field(
        "deploy: {replica: 1}",
        "error 3:25 services.a.deploy.replica: unknown key 'replica' (did you mean 'replicas'?)",
    );
    check(
        "services: {a: {build: {contxt: .}}}",
        &["error 1:24 services.a.build.contxt: unknown key 'contxt' (did you mean 'context'?)"],
    );
}

#[test]
fn wrong_node_types_are_rejected() {
    check(
        "services: []",
        &["error 1:1 services: expected a mapping, found a list"],
    );
    check(
        "services: {a: }",
        &["error 1:12 services.a: expected a mapping, found null"],
    );
    check(
        "services: {}",
        &["warning 1:1 services: no service is active (define a service, or activate a profile with --profile)"],
    );
    check(
        "services: {a: {image: i, profiles: [off]}}",
        &["warning 1:1 services: no service is active (define a service, or activate a profile with --profile)"],
    );
    check(
        "version: '3'",
        &["warning 1:1: no services defined (define at least one service under 'services:')"],
    );
    field(
        "ports: 80",
        "error 3:23 services.a.ports: expected a list, found a scalar",
    );
    field(
        "restart: [always]",
        "error 3:16 services.a.restart: expected a scalar, found a list",
    );
    field(
        "environment: x",
        "error 3:29 services.a.environment: expected a mapping or a list of KEY=value, found a scalar",
    );
}

#[test]
fn invalid_values_are_rejected() {
    for (text, expected) in [
        (
            "tty: maybe",
            "error 3:21 services.a.tty: invalid boolean 'maybe': expected true or false",
        ),
        (
            "command: \"'open\"",
            "error 3:25 services.a.command: failed to parse the command: unterminated single quote (use the list form)",
        ),
        (
            "user: 'a:b:c'",
            "error 3:22 services.a.user: invalid user 'a:b:c' (use USER or USER:GROUP, as names or numeric IDs)",
        ),
        (
            "working_dir: src",
            "error 3:29 services.a.working_dir: 'src' must be an absolute path",
        ),
        (
            "hostname: a_b..c",
            "error 3:26 services.a.hostname: invalid host name 'a_b..c'",
        ),
        (
            "stop_signal: SIGFOO",
            "error 3:29 services.a.stop_signal: invalid signal 'SIGFOO' (use a name such as SIGTERM or a number)",
        ),
        (
            "stop_grace_period: 10",
            "error 3:35 services.a.stop_grace_period: invalid duration '10': expected numbers with us, ms, s, m or h, such as 1m30s",
        ),
        (
            "shm_size: big",
            "error 3:26 services.a.shm_size: invalid byte size 'big': expected a number with b, k, m, g or t, such as 64m",
        ),
        (
            "oom_score_adj: 1001",
            "error 3:31 services.a.oom_score_adj: invalid value '1001': expected an integer from -1000 to 1000",
        ),
        (
            "restart: sometimes",
            "error 3:25 services.a.restart: invalid restart policy 'sometimes' (use no, always, unless-stopped, \
             on-failure or on-failure:N)",
        ),
        (
            "restart: 'always:3'",
            "error 3:25 services.a.restart: invalid restart policy 'always:3' (only on-failure accepts a retry count)",
        ),
        ("dns: x", "error 3:21 services.a.dns: invalid IP address syntax"),
        (
            "extra_hosts: [a]",
            "error 3:30 services.a.extra_hosts[0]: invalid host mapping 'a' (use NAME:ADDRESS, such as db:10.0.0.5)",
        ),
        (
            "extra_hosts: {a: b}",
            "error 3:33 services.a.extra_hosts.a: invalid address 'b': expected an IP address or 'host-gateway'",
        ),
        (
            "ulimits: {nofiles: 1}",
            "error 3:26 services.a.ulimits.nofiles: unknown ulimit 'nofiles' (use one of: as, core, cpu, data, \
             fsize, locks, memlock, msgqueue, nice, nofile, nproc, rss, rtprio, rttime, sigpending, stack)",
        ),
        (
            "ulimits: {nofile: {soft: 2, hard: 1}}",
            "error 3:26 services.a.ulimits.nofile: the soft limit 2 is above the hard limit 1",
        ),
        ("sysctls: [a]", "error 3:16 services.a.sysctls: 'a' has no value"),
        (
            "cap_add: [NET-ADMIN]",
            "error 3:26 services.a.cap_add[0]: invalid capability 'NET-ADMIN'",
        ),
        (
            "security_opt: [x]",
            "error 3:31 services.a.security_opt[0]: invalid security option 'x' (use no-new-privileges, \
             seccomp:FILE, seccomp:unconfined, apparmor:PROFILE or systempaths=unconfined)",
        ),
        (
            "pull_policy: sometimes",
            "error 3:29 services.a.pull_policy: invalid pull policy 'sometimes' (use missing, always, never, build, \
             daily, weekly or every_DURATION, such as every_12h)",
        ),
        (
            "devices: [sda]",
            "error 3:26 services.a.devices[0]: invalid device (use /dev/NAME[:/dev/INSIDE[:rwm]], or a CDI name \
             such as vendor.com/class=name)",
        ),
        (
            "device_cgroup_rules: ['x 1:2 r']",
            "error 3:38 services.a.device_cgroup_rules[0]: invalid device rule 'x 1:2 r' (use TYPE MAJOR:MINOR \
             PERMISSIONS, such as c 42:* rmw)",
        ),
        (
            "cpuset: 3-1",
            "error 3:24 services.a.cpuset: invalid CPU list '3-1' (use a list such as 0-3,7)",
        ),
        (
            "memswap_limit: 1g",
            "error 3:31 services.a.memswap_limit: requires a memory limit (set mem_limit or deploy.resources.limits.memory)",
        ),
        (
            "userns_mode: keep-id",
            "error 3:29 services.a.userns_mode: invalid user namespace mode 'keep-id' (use host, auto, or auto:size=65536)",
        ),
        (
            "security_opt: ['seccomp:gone.json']",
            "error 3:31 services.a.security_opt[0]: failed to read '/srv/shop/gone.json': entity not found",
        ),
        (
            "build: {network: shop}",
            "error 3:33 services.a.build.network: builds cannot join the network 'shop' (use default, host or none; \
             cluster networks are only available to services)",
        ),
        (
            "platform: windows/amd64",
            "error 3:26 services.a.platform: platform 'windows/amd64' is not supported (use linux/ARCHITECTURE, such as linux/amd64)",
        ),
        (
            "env_file: gone.env",
            "error 3:26 services.a.env_file: failed to read '/srv/shop/gone.env': entity not found",
        ),
        (
            "healthcheck: {test: [curl, x]}",
            "error 3:30 services.a.healthcheck.test: invalid health check test (use [CMD, program, argument…], \
             [CMD-SHELL, line] or [NONE])",
        ),
        (
            "command: '${X:?give it}'",
            "error 3:25 services.a.command: required variable 'X' is not set: give it",
        ),
        (
            "command: 'a ${ b'",
            "error 3:25 services.a.command: invalid variable reference '${ b' (use $$ for a literal $)",
        ),
    ] {
        field(text, expected);
    }
}

#[test]
fn invalid_ports_are_rejected() {
    for (port, expected) in [
        (
            "0",
            "invalid port '0': expected a port from 1 to 65535 or a range of ports",
        ),
        (
            "65536",
            "invalid port '65536': expected a port from 1 to 65535 or a range of ports",
        ),
        (
            "'80:0'",
            "invalid port '0': expected a port from 1 to 65535 or a range of ports",
        ),
        (
            "'x:80'",
            "invalid port 'x': expected a port from 1 to 65535 or a range of ports",
        ),
        (
            "'5-4'",
            "invalid port '5-4': expected a port from 1 to 65535 or a range of ports",
        ),
        ("'1.2.3:80:80'", "invalid IP address '1.2.3'"),
    ] {
        let help = "use [ADDRESS:][PUBLISHED:]TARGET[/tcp|udp], such as 8080:80";
        field(
            &format!("ports: [{port}]"),
            &format!("error 3:24 services.a.ports[0]: {expected} ({help})"),
        );
    }
    field(
        "ports: ['1-3:80-81']",
        "error 3:24 services.a.ports[0]: 3 published ports do not match 2 target ports (use ranges of the same \
         length, or a single target port)",
    );
    field(
        "ports: [{published: 80}]",
        "error 3:24 services.a.ports[0]: 'target' is missing",
    );
    field(
        "ports: [{target: 80, published: 65536}]",
        "error 3:48 services.a.ports[0].published: invalid port '65536': expected a port from 1 to 65535 or a range of ports",
    );
}

#[test]
fn conflicting_published_ports_are_rejected() {
    let two = |left: &str, right: &str| {
        let text = format!("services:\n  a: {{image: i, ports: [{left}]}}\n  b: {{image: i, ports: [{right}]}}\n");
        super::common::load_texts(&[&text])
            .diagnostics
            .iter()
            .map(super::common::line)
            .collect::<Vec<_>>()
    };
    for (left, right) in [
        ("'80:80'", "'80:81'"),
        ("'80:80'", "'127.0.0.1:80:81'"),
        ("'0.0.0.0:80:80'", "'127.0.0.1:80:81'"),
        ("'80:80'", "{target: 80, published: 80, mode: host}"),
        ("'79-81:79-81'", "'80:1'"),
    ] {
        assert_eq!(
            two(left, right),
            ["error 3:25 services.b.ports[0]: port 80/tcp is already published by service 'a'"],
            "{left} {right}"
        );
    }
    for (left, right) in [
        ("'80:80'", "'80:80/udp'"),
        ("'127.0.0.2:80:80'", "'127.0.0.1:80:80'"),
        (
            "{target: 80, published: 80, mode: host}",
            "{target: 80, published: 80, mode: host}",
        ),
        ("80", "80"),
    ] {
        assert_eq!(two(left, right), [""; 0], "{left} {right}");
    }
    field(
        "ports: ['80:80', '80:81']",
        "error 3:33 services.a.ports[1]: port 80/tcp is already published by service 'a'",
    );
}

#[test]
fn invalid_mounts_are_rejected() {
    for (volume, expected) in [
        ("'dta:/x'", "volume 'dta' is not declared (did you mean 'data'?)"),
        (
            "'other:/x'",
            "volume 'other' is not declared (declare it under 'volumes:' at the top level)",
        ),
        (
            "'${EMPTY}:/x'",
            "the source before ':' is empty (check for an unset variable)",
        ),
        ("'data:x'", "target 'x' must be an absolute path other than /"),
        ("'data:/'", "target '/' must be an absolute path other than /"),
        (
            "'a:b:c:d'",
            "invalid volume 'a:b:c:d' (use [SOURCE:]TARGET[:OPTIONS], such as ./data:/data:ro)",
        ),
        (
            "'a/b:/x'",
            "invalid name 'a/b': expected 1 to 63 characters of a-z, A-Z, 0-9, '_', '.', '-', starting with a \
             letter or digit (use './a/b' to refer to a directory)",
        ),
        ("{type: bind, target: /x}", "'source' is required for a bind mount"),
        ("{source: data, target: /x}", "'type' and 'target' are required"),
    ] {
        field(
            &format!("volumes: [{volume}]"),
            &format!("error 3:26 services.a.volumes[0]: {expected}"),
        );
    }
    field(
        "volumes: [/x, 'data:/x/']",
        "warning 3:26 services.a.volumes: the entry has no effect: the one on line 3 has the same target",
    );
    field(
        "tmpfs: ['/x:exce']",
        "error 3:24 services.a.tmpfs[0]: invalid tmpfs option 'exce' (use size=64m, mode=1777, ro, exec, suid, dev, \
         noatime, uid=, gid= or nr_inodes=)",
    );
    field(
        "volumes: [{type: volume, source: data, target: /x, volume: {subpath: ../up}}]",
        "error 3:85 services.a.volumes[0].volume.subpath: '../up' must be a path inside the volume",
    );
}

#[test]
fn undefined_references_are_rejected() {
    field(
        "networks: [frnt]",
        "error 3:27 services.a.networks[0]: network 'frnt' is not declared (declare it under 'networks:' at the top level)",
    );
    field(
        "configs: [c]",
        "error 3:26 services.a.configs[0]: config 'c' is not declared (declare it under 'configs:' at the top level)",
    );
    field(
        "secrets: [{source: s}]",
        "error 3:35 services.a.secrets[0].source: secret 's' is not declared (declare it under 'secrets:' at the top level)",
    );
    field(
        "depends_on: [bb]",
        "error 3:29 services.a.depends_on[0]: service 'bb' not found (did you mean 'b'?)",
    );
    field(
        "extends: c",
        "error 3:25 services.a.extends: cannot extend service 'c': not found (a service of another file needs 'file')",
    );
    field(
        "extends: {service: b, file: x.yaml}",
        "error 3:16 services.a.extends: failed to read '/srv/shop/x.yaml': entity not found",
    );
    check(
        "services:\n  a: {image: i, depends_on: [b]}\n  b: {image: i, profiles: [off]}\n",
        &[
            "error 2:30 services.a.depends_on[0]: service 'b' is not in an active profile (activate one of its \
             profiles, or set required: false)",
        ],
    );
}

#[test]
fn cycles_are_reported() {
    check(
        "services:\n  a: {image: i, depends_on: [b, d]}\n  b: {image: i, depends_on: {c: }}\n  c: {image: i, depends_on: [b]}\n  d: {image: i}\n",
        &["error 3:30 services.b.depends_on.c: services depend on each other in a cycle: b → c → b"],
    );
    check(
        "services: {a: {image: i, depends_on: [a]}}",
        &["error 1:39 services.a.depends_on[0]: services depend on each other in a cycle: a → a"],
    );
    check(
        "services:\n  a: {image: i, extends: b}\n  b: {image: i, extends: a}\n",
        &["error 2:3 services.a: 'extends' has a cycle or is nested more than 16 deep"],
    );
}

#[test]
fn unsatisfiable_conditions_are_rejected() {
    check(
        "services:\n  a: {image: i, depends_on: {b: {condition: service_healthy}, c: {condition: service_completed_successfully}}}\n  b: {image: i, healthcheck: {disable: true}}\n  c: {image: i, restart: always}\n",
        &[
            "error 2:30 services.a.depends_on.b: service 'b' cannot become healthy because its health check is disabled",
            "warning 2:63 services.a.depends_on.c: service 'c' is restarted only on failure, or it would never \
             complete (set restart: on-failure on that service)",
        ],
    );
}

#[test]
fn conflicting_resources_are_rejected() {
    for (text, expected) in [
        (
            "mem_limit: 5m",
            "error 3:27 services.a.mem_limit: the memory limit of 5 MiB is below the minimum of 6 MiB (raise the \
             limit; a container cannot start with less)",
        ),
        (
            "deploy: {resources: {limits: {memory: 64m}, reservations: {memory: 65m}}}",
            "error 3:54 services.a.deploy.resources.limits.memory: the memory reservation of 65 MiB is above the limit of 64 MiB",
        ),
        (
            "mem_limit: 64m, deploy: {resources: {limits: {memory: 65m}}}",
            "error 3:70 services.a.deploy.resources.limits.memory: conflicts with the equivalent service-level key \
             (remove cpus, mem_limit, mem_reservation or pids_limit)",
        ),
        (
            "deploy: {resources: {reservations: {devices: [{capabilities: [tpu]}]}}}",
            "error 3:62 services.a.deploy.resources.reservations.devices[0]: unsupported device capabilities: tpu \
             (use gpu, or list CDI device names in device_ids)",
        ),
    ] {
        field(text, expected);
    }
}

#[test]
fn invalid_deploy_settings_are_rejected() {
    for (deploy, expected) in [
        (
            "mode: globl",
            "error 3:31 services.a.deploy.mode: unknown value 'globl' (did you mean 'global'?)",
        ),
        (
            "placement: {constraints: [node.role=manager]}",
            "error 3:51 services.a.deploy.placement.constraints[0]: invalid constraint 'node.role=manager': \
             expected ATTRIBUTE==VALUE or ATTRIBUTE!=VALUE",
        ),
        (
            "placement: {preferences: [{spread: rack}]}",
            "error 3:60 services.a.deploy.placement.preferences[0].spread: invalid node attribute 'rack': expected \
             node.id, node.hostname, node.ip, node.role, node.platform.os, node.platform.arch, node.kernel, \
             node.labels.KEY or engine.labels.KEY",
        ),
        (
            "update_config: {max_failure_ratio: 1.5}",
            "error 3:60 services.a.deploy.update_config.max_failure_ratio: invalid ratio '1.5': expected a number from 0 to 1",
        ),
        (
            "update_config: {order: start}",
            "error 3:48 services.a.deploy.update_config.order: unknown value 'start' (use one of: stop-first, start-first)",
        ),
        (
            "mode: replicated-job, restart_policy: {condition: any}",
            "error 2:3 services.a: a job cannot be restarted after it succeeds (use restart_policy.condition on-failure or none)",
        ),
    ] {
        field(&format!("deploy: {{{deploy}}}"), expected);
    }
    field(
        "scale: 2, deploy: {replicas: 3}",
        "error 3:23 services.a.scale: scale 2 differs from deploy.replicas 3",
    );
}

#[test]
fn settings_that_protect_the_workload_are_not_ignored() {
    field(
        "runtime: runsc",
        "error 3:25 services.a.runtime: runtime 'runsc' is not supported (remove it to use the built-in runtime, which \
         isolates containers as runc does)",
    );
    field(
        "volumes: [{type: bind, source: /, target: /x, bind: {recursive: disabled}}]",
        "error 3:80 services.a.volumes[0].bind.recursive: 'disabled' is not supported: the container would see the \
         submounts (remove it, or mount a directory without submounts)",
    );
}

#[test]
fn configs_and_secrets_need_exactly_one_source() {
    let top = |body: &str| format!("services: {{a: {{image: i, secrets: [s]}}}}\nsecrets:\n  s: {{{body}}}\n");
    for (body, expected) in [
        (
            "",
            "error 3:3 secrets.s: the secret has no content (specify one of: file, content, environment, external)",
        ),
        (
            "file: a, content: b",
            "error 3:3 secrets.s: the secret has more than one content source",
        ),
        (
            "file: a",
            "error 3:13 secrets.s.file: failed to read '/srv/shop/a': entity not found",
        ),
        (
            "environment: NOPE",
            "error 3:20 secrets.s.environment: variable 'NOPE' is not set",
        ),
    ] {
        check(&top(body), &[expected]);
    }
}

#[test]
fn secret_content_is_never_shown() {
    let content = "hunter2".repeat(160_000);
    let text = format!("services: {{a: {{image: i, secrets: [s]}}}}\nsecrets:\n  s:\n    content: {content}\n");
    let loaded = super::common::load_texts(&[&text]);
    assert_eq!(
        loaded.diagnostics.iter().map(super::common::line).collect::<Vec<_>>(),
        [
            "error 3:3 secrets.s: the secret is 1120000 bytes, which exceeds the limit of 1048576 (put large files \
             into the image or a volume)"
        ]
    );
    let source = gantry_compose::Source {
        name: "compose.yaml".to_string(),
        text,
    };
    assert!(!render(&loaded.diagnostics, &[source], true).contains("hunter2"));
}

#[test]
fn invalid_names_are_rejected() {
    check(
        "name: Ä\nservices: {a: {image: i}}\n",
        &[
            "error 1:7 name: invalid project name 'Ä' (use at most 63 characters from a-z, 0-9, '_' and '-', starting with a letter or digit)",
        ],
    );
    let rule = "expected 1 to 63 characters of a-z, A-Z, 0-9, '_', '.', '-', starting with a letter or digit";
    check(
        "services: {a+: {image: i}, b: {image: i}}",
        &[&format!("error 1:12 services.a+: invalid name 'a+': {rule}")],
    );
    check(
        "services: {b: {image: i}}\nvolumes: {'a b': }\nnetworks: {+: }\n",
        &[
            &format!("error 2:11 volumes[\"a b\"]: invalid name 'a b': {rule}"),
            &format!("error 3:12 networks.+: invalid name '+': {rule}"),
        ],
    );
}

#[test]
fn diagnostics_serialize_to_json() {
    let loaded = super::common::load_texts(&["services: {a: {imgae: x, image: i}}"]);
    let json = serde_json::to_value(&loaded.diagnostics).expect("diagnostics serialise");
    let expected = serde_json::json!([{
        "severity": "error",
        "source": "compose.yaml",
        "span": {"line": 1, "column": 16, "end_line": 1, "end_column": 21},
        "path": "services.a.imgae",
        "message": "unknown key 'imgae'",
        "help": "did you mean 'image'?",
    }]);
    assert_eq!(json, expected);
}

#[test]
fn invalid_placement_rules_are_rejected() {
    let rule = |text: &str, expected: &str| field(&format!("x-gantry: {{placement: {{{text}}}}}"), expected);
    rule(
        "strategy: pack",
        "error 3:49 services.a.x-gantry.placement.strategy: invalid strategy 'pack': expected binpack or spread",
    );
    rule(
        "priority: 1001",
        "error 3:49 services.a.x-gantry.placement.priority: invalid value '1001': expected an integer from -1000 to 1000",
    );
    rule(
        "service_affinity: [{service: missing, rule: anti_affinity}]",
        "error 3:68 services.a.x-gantry.placement.service_affinity[0].service: service 'missing' not found",
    );
    rule(
        "service_affinity: [{service: a, rule: anti_affinity}]",
        "error 3:68 services.a.x-gantry.placement.service_affinity[0].service: a service cannot have an affinity \
         rule for itself (use max_replicas_per_node, or spread with max_skew)",
    );
    rule(
        "affinities: [{constraint: node.labels.a==b}]",
        "error 3:52 services.a.x-gantry.placement.affinities[0]: 'constraint' and 'weight' are required",
    );
    rule(
        "spread: [{by: node.labels.zone, max_skew: 0}]",
        "error 3:81 services.a.x-gantry.placement.spread[0].max_skew: invalid value '0': expected an integer from 1 to 4294967295",
    );
    rule(
        "tolerations: [some]",
        "error 3:53 services.a.x-gantry.placement.tolerations[0]: unknown value 'some' (use one of: all)",
    );
    field(
        "x-gantry: {reserve: {memory: 5}}",
        "error 3:37 services.a.x-gantry.reserve.memory: 'memory' cannot be reserved here (use deploy.resources.reservations)",
    );
}
