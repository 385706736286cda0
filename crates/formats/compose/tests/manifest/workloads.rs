//! Rollouts, jobs, cron jobs and stateful services in `x-gantry`.

use gantry_model::spec::{
    Balance, CanaryStep, Concurrency, Mode, MountKind, PROGRESS_DEADLINE, RolloutStrategy, ScaleTarget, ServiceSpec,
    StartOrder, Stateful, VolumeRule,
};
use gantry_model::{ByteSize, DurationMs};

use super::common::{line, load_texts};

/// Returns the only service of a valid manifest.
fn service(fields: &str) -> ServiceSpec {
    let text = format!(
        "services:\n  a:\n    image: i\n    {}\n",
        fields.replace('\n', "\n    ")
    );
    let loaded = load_texts(&[&text]);
    assert!(!loaded.has_errors(), "{text}{:?}", loaded.diagnostics);
    let application = loaded.application.expect("valid");
    application.services.into_values().next().expect("one")
}

/// Returns the first diagnostic for a service with these fields, without its position.
fn first_diagnostic(fields: &str) -> String {
    let text = format!(
        "services:\n  a:\n    image: i\n    {}\n",
        fields.replace('\n', "\n    ")
    );
    let loaded = load_texts(&[&text]);
    let first = loaded.diagnostics.first().map(line).unwrap_or_default();
    first
        .split_once("a.")
        .map_or(first.clone(), |(_, rest)| rest.to_string())
}

#[test]
fn a_rollout_has_stages_batches_and_a_deadline() {
    let plain = service("deploy: {replicas: 2}");
    assert_eq!(plain.update.progress_deadline(), PROGRESS_DEADLINE);
    let canary = service(
        "x-gantry:\n  rollout: {batch: 25%, progress_deadline: 2m, canary: [{percent: 10, hold: 5m}, {percent: 50}]}",
    );
    assert_eq!(canary.update.batches().expect("batches").batch_percent, Some(25));
    assert_eq!(canary.update.progress_deadline(), DurationMs::secs(120));
    let steps = vec![
        CanaryStep {
            percent: 10,
            hold: Some(DurationMs::secs(300)),
        },
        CanaryStep {
            percent: 50,
            hold: None,
        },
    ];
    assert_eq!(*canary.update.strategy(), RolloutStrategy::Canary { steps });
    let blue_green = service("x-gantry: {rollout: {batch: 3, blue_green: {}}}").update;
    let blue_green = blue_green.batches().expect("batches");
    assert_eq!((blue_green.parallelism, blue_green.batch_percent), (3, None));
    assert_eq!(blue_green.strategy, RolloutStrategy::BlueGreen { hold: None });
}

#[test]
fn autoscale_bounds_and_targets_are_read() {
    let scaled = service(
        "deploy: {replicas: 9, resources: {reservations: {cpus: '0.5'}}}\nx-gantry:\n  autoscale: {min: 2, max: 6, cpu: 70%, memory: 300m, schedule: [{from: '0 8 * * mon-fri', time_zone: Europe/Berlin, min: 4, max: 8}]}",
    );
    assert_eq!(scaled.mode, Mode::Replicated { replicas: 6 }, "within the bounds");
    let autoscale = scaled.autoscale.expect("autoscaling is configured");
    assert_eq!((autoscale.min, autoscale.max), (2, 6));
    assert_eq!(autoscale.cpu, Some(ScaleTarget::Percent(70)));
    assert_eq!(autoscale.memory, Some(ScaleTarget::Each(ByteSize::mib(300))));
    let [day] = autoscale.schedule.as_slice() else {
        panic!("{autoscale:?}")
    };
    assert_eq!(
        (day.from.to_string().as_str(), day.time_zone.as_str()),
        ("0 8 * * mon-fri", "Europe/Berlin")
    );
    assert_eq!((day.min, day.max), (4, 8));
    for (fields, message) in [
        (
            "x-gantry: {autoscale: {max: 3}}",
            "x-gantry.autoscale: no scaling target or schedule specified",
        ),
        (
            "x-gantry: {autoscale: {max: 3, requests_per_second: 100}}",
            "x-gantry.autoscale.requests_per_second: only requests through the ingress are counted",
        ),
        (
            "x-gantry: {autoscale: {cpu: 70%}}",
            "x-gantry.autoscale: 'max' is missing",
        ),
        (
            "x-gantry: {autoscale: {min: 4, max: 3, cpu: '0.5'}}",
            "x-gantry.autoscale.max: max 3 is less than min 4",
        ),
        (
            "x-gantry: {autoscale: {max: 3, cpu: 70%}}",
            "x-gantry.autoscale.cpu: a percentage target requires a resource reservation",
        ),
        (
            "x-gantry: {autoscale: {max: 3, cpu: lots}}",
            "x-gantry.autoscale.cpu: invalid target 'lots': expected a percentage",
        ),
        (
            "deploy: {mode: global}\nx-gantry: {autoscale: {max: 3, cpu: '1'}}",
            "x-gantry.autoscale: only replicated services can be autoscaled",
        ),
    ] {
        let found = first_diagnostic(fields);
        assert!(found.starts_with(message), "{fields}: {found}");
    }
}

#[test]
fn sleep_and_limits_on_requests_are_read() {
    let spec = service(
        "x-gantry: {ingress: {host: a.test, port: 80}, sleep_after: 15m, max_concurrency: 8, queue: {size: 5, timeout: 2s}}",
    );
    assert_eq!(spec.sleep_after(), Some(DurationMs::secs(900)));
    assert_eq!(
        (spec.demand.max_concurrency, spec.demand.queue_size),
        (Some(8), Some(5))
    );
    assert_eq!(spec.demand.queue_timeout, Some(DurationMs::secs(2)));
    let to_zero = service("x-gantry: {autoscale: {min: 0, max: 3, cpu: 0.5}}");
    assert_eq!(to_zero.sleep_after(), Some(DurationMs::secs(300)));
}

#[test]
fn settings_for_demand_that_cannot_work_are_rejected() {
    for (fields, message) in [
        ("x-gantry: {sleep_after: 0s}", "x-gantry.sleep_after: invalid value 0s"),
        (
            "x-gantry: {autoscale: {max: 3, cpu: 70}}",
            "x-gantry.autoscale.cpu: this is 70 cores per replica",
        ),
        (
            "x-gantry: {autoscale: {max: 2, concurrency: 1}}",
            "x-gantry.autoscale.concurrency: the service has no port",
        ),
        (
            "x-gantry: {autoscale: {max: 2, metric: {service: queue, exec: [length], per_replica: 1}}}",
            "x-gantry.autoscale.metric.service: undefined service 'queue'",
        ),
        (
            "x-gantry: {autoscale: {max: 2, metric: {service: queue, per_replica: 1}}}",
            "x-gantry.autoscale.metric: expected exactly one of exec, http",
        ),
        (
            "x-gantry: {max_concurrency: 2}",
            "x-gantry.max_concurrency: only requests through the ingress",
        ),
        (
            "x-gantry: {queue: {size: 2}}",
            "x-gantry.queue: no request of this service ever waits",
        ),
        (
            "x-gantry: {sleep_after: 1m, queue: {timeout: 1h}}",
            "x-gantry.queue.timeout: invalid value 1h",
        ),
        (
            "deploy: {mode: global}\nx-gantry: {sleep_after: 1m}",
            "x-gantry.sleep_after: only a replicated service can sleep",
        ),
        (
            "network_mode: host\nx-gantry: {sleep_after: 1m}",
            "x-gantry.sleep_after: the service cannot sleep or scale to zero, because it uses the network of its node",
        ),
        (
            "expose: [80]\ndeploy: {endpoint_mode: dnsrr}\nx-gantry: {autoscale: {min: 0, max: 2, concurrency: 5}}",
            "x-gantry.autoscale.min: the service cannot sleep or scale to zero, because its name resolves to its replicas",
        ),
    ] {
        let found = first_diagnostic(fields);
        assert!(found.starts_with(message), "{fields}: {found}");
    }
}

#[test]
fn a_job_has_limits_and_indexes() {
    let job = service(
        "deploy: {mode: replicated-job, replicas: 2}\nx-gantry:\n  job: {completions: 10, indexed: true, backoff_limit: 6, deadline: 1h, ttl: 1h30m}",
    );
    assert_eq!(
        job.mode,
        Mode::ReplicatedJob {
            completions: 10,
            parallelism: 2
        }
    );
    assert_eq!(job.job.backoff_limit, Some(6));
    assert_eq!(
        (job.job.deadline, job.job.ttl),
        (Some(DurationMs::secs(3600)), Some(DurationMs::secs(5400)))
    );
    let index = job.template.containers[0].spec.environment.text("JOB_COMPLETION_INDEX");
    assert_eq!(index, Some("{{.Task.Index}}"));
}

#[test]
fn cron_has_short_and_long_syntax() {
    let short = service("deploy: {mode: replicated-job}\nx-gantry: {cron: '0 3 * * *'}")
        .cron
        .expect("a cron job");
    assert_eq!(short.schedule.to_string(), "0 3 * * *");
    assert_eq!(
        (short.time_zone.as_str(), short.history_succeeded, short.history_failed),
        ("UTC", 3, 1)
    );
    let long = service(
        "deploy: {mode: replicated-job}\nx-gantry:\n  cron: {schedule: '@daily', time_zone: Europe/Berlin, concurrency: forbid, starting_deadline: 1m, suspend: true, history: {succeeded: 0, failed: 5}}",
    );
    let long = long.cron.expect("a cron job");
    assert_eq!(
        (long.time_zone.as_str(), long.concurrency),
        ("Europe/Berlin", Concurrency::Forbid)
    );
    assert_eq!(
        (long.history_succeeded, long.history_failed, long.suspend),
        (0, 5, true)
    );
    assert_eq!(long.starting_deadline, Some(DurationMs::secs(60)));
}

#[test]
fn stateful_service_has_ordered_slots_with_per_slot_volumes() {
    let loaded = load_texts(&["\
services:
  db: {image: i, volumes: ['data:/data', 'shared:/shared'], x-gantry: {stateful: {exclusive: true}}}
volumes:
  data: {x-gantry: {per_slot: true}}
  shared:
"]);
    assert!(!loaded.has_errors(), "{:?}", loaded.diagnostics);
    let application = loaded.application.expect("valid");
    let db = application.services.values().next().expect("one");
    let stateful = Stateful {
        start: StartOrder::Ordered,
        exclusive: true,
    };
    assert_eq!(db.stateful, Some(stateful));
    assert_eq!(db.placement.volumes, VolumeRule::Stay, "replicas stay with their data");
    let names: Vec<&str> = db.template.containers[0]
        .spec
        .mounts
        .iter()
        .filter_map(|mount| match &mount.kind {
            MountKind::Volume { node_name, .. } => node_name.as_deref(),
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
        })
        .collect();
    assert_eq!(names, ["shop_data.{{.Task.Slot}}", "shop_shared"]);
}

#[test]
fn volume_named_like_a_slot_is_rejected() {
    let diagnostics = |other: &str| {
        let loaded = load_texts(&[&format!(
            "services:\n  db: {{image: i}}\nvolumes:\n  s: {{x-gantry: {{per_slot: true}}}}\n  {other}\n"
        )]);
        let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
        (loaded.has_errors(), lines.join("\n"))
    };
    let (rejected, text) = diagnostics("s.1: {}");
    assert!(rejected && text.contains("slot 1 of per-slot volume 's'"), "{text}");
    for other in [
        "s.old: {}",
        "t.1: {}",
        "s.1: {name: other}",
        "s.1: {x-gantry: {per_slot: true}}",
    ] {
        let (rejected, text) = diagnostics(other);
        assert!(!rejected, "{other}: {text}");
    }
}

#[test]
fn slots_sharing_a_volume_produce_a_warning() {
    let warnings = |volume: &str, deploy: &str| {
        let loaded = load_texts(&[&format!(
            "services:\n  db: {{image: i, volumes: ['data:/data'], deploy: {deploy}, x-gantry: {{stateful: {{}}}}}}\n\
             volumes:\n  data: {volume}\n"
        )]);
        assert!(!loaded.has_errors(), "{:?}", loaded.diagnostics);
        let warnings: Vec<String> = loaded.diagnostics.iter().map(line).collect();
        warnings.join("\n")
    };
    let shared = warnings("{}", "{replicas: 2}");
    assert!(shared.contains("share the files of volume 'data'"), "{shared}");
    for (volume, deploy) in [
        ("{}", "{replicas: 1}"),
        ("{}", "{replicas: 2, placement: {max_replicas_per_node: 1}}"),
        ("{x-gantry: {per_slot: true}}", "{replicas: 2}"),
    ] {
        assert_eq!(warnings(volume, deploy), "", "{volume} {deploy}");
    }
}

#[test]
fn conflicting_settings_are_rejected() {
    for (fields, message) in [
        (
            "x-gantry: {cron: '0 3 * * *'}",
            "x-gantry.cron: only a job can have a cron schedule",
        ),
        (
            "deploy: {mode: replicated-job}\nx-gantry: {cron: '0 3 * *'}",
            "x-gantry.cron: invalid schedule '0 3 * *': expected five fields",
        ),
        (
            "deploy: {mode: replicated-job}\nx-gantry: {cron: {schedule: '@daily', time_zone: Europe/Gotham}}",
            "x-gantry.cron.time_zone: unknown time zone 'Europe/Gotham'",
        ),
        ("x-gantry: {job: {ttl: 1m}}", "x-gantry.job: the service is not a job"),
        (
            "x-gantry: {rollout: {batch: 120%}}",
            "x-gantry.rollout.batch: invalid percentage '120%'",
        ),
        (
            "x-gantry: {rollout: {canary: [{percent: 50}, {percent: 10}]}}",
            "x-gantry.rollout.canary: canary percentages must increase",
        ),
        (
            "x-gantry: {rollout: {canary: [{percent: 50}], blue_green: {}}}",
            "x-gantry.rollout.blue_green: 'canary' and 'blue_green' are mutually exclusive",
        ),
        (
            "deploy: {mode: global}\nx-gantry: {stateful: {}}",
            "x-gantry.stateful: a global service cannot be stateful",
        ),
        (
            "deploy: {update_config: {order: start-first}}\nx-gantry: {stateful: {exclusive: true}}",
            "x-gantry.stateful.exclusive: an exclusive replica",
        ),
        (
            "deploy: {update_config: {order: start-first}}\nx-gantry: {disruption: {group: quorum}}",
            "deploy.update_config.order: a member of a database or of a disruption group never runs beside",
        ),
        (
            "x-gantry: {stateful: {can_stop: [CMD-SHELL, 'true']}}",
            "x-gantry.stateful.can_stop: 'CMD-SHELL' is only understood in the test of a health check",
        ),
        (
            "x-gantry: {stateful: {role: {exec: [CMD, role]}}}",
            "x-gantry.stateful.role.exec: 'CMD' is only understood",
        ),
        (
            "x-gantry: {stateful: {switchover: [demote]}}",
            "x-gantry.stateful.switchover: without roles, no member is the primary",
        ),
        (
            "x-gantry: {stateful: {role: {exec: [role], period: 0s}}}",
            "x-gantry.stateful.role.period: ",
        ),
        (
            "deploy: {mode: global-job}\nx-gantry: {job: {completions: 3}}",
            "x-gantry.job.completions: a global job runs once per node",
        ),
    ] {
        let found = first_diagnostic(fields);
        assert!(found.starts_with(message), "{fields}: {found}");
    }
}

#[test]
fn balance_options_are_read() {
    let balance = |fields| service(fields).balance;
    assert_eq!(balance("tty: true"), Balance::default());
    let sticky = balance("x-gantry: {balance: {sticky: client}}");
    assert!(sticky.sticky && !sticky.near);
    let near = balance("x-gantry: {balance: {prefer: node}}");
    assert!(near.near && !near.sticky && !near.near_zone);
    let near = balance("x-gantry: {balance: {prefer: zone}}");
    assert!(near.near && near.near_zone);
    let found = first_diagnostic("x-gantry: {balance: {prefer: rack}}");
    assert!(found.starts_with("x-gantry.balance.prefer: "), "{found}");
}

#[test]
fn the_limits_and_the_test_of_a_trial_are_checked() {
    let limited = service("x-gantry: {rollout: {trial: {max_error_rate: 0.5%, max_latency: 300ms}}}").update;
    let trial = &limited.batches().expect("batches").trial;
    assert_eq!(
        (trial.max_error_permille, trial.max_latency),
        (Some(5), Some(DurationMs(300)))
    );
    for (settings, expected) in [
        (
            "max_error_rate: 0.02",
            "invalid error rate '0.02': expected 0.1% to 50%",
        ),
        ("max_error_rate: 0%", "invalid error rate '0%'"),
        ("max_latency: 2m", "invalid latency '2m': expected 5ms to 1m"),
        ("test: smoke", "service 'smoke' not found"),
        ("test: a", "service 'a' is not a job"),
    ] {
        let diagnostic = first_diagnostic(&format!("x-gantry: {{rollout: {{trial: {{{settings}}}}}}}"));
        assert!(diagnostic.contains(expected), "{diagnostic}");
    }
}

#[test]
fn a_kubernetes_store_needs_slots_and_the_network_of_the_pods() {
    let stateless = first_diagnostic("x-gantry: {kubernetes_store: true}");
    assert!(stateless.contains("x-gantry.stateful"), "{stateless}");
    let isolated = first_diagnostic("x-gantry: {kubernetes_store: true, stateful: {}}");
    assert!(isolated.contains("cluster.local"), "{isolated}");
    let joined = service("network_mode: cluster.local\nx-gantry: {kubernetes_store: true, stateful: {}}");
    assert!(joined.template.has_kubernetes_store() && joined.template.identity.has_stable_names());
    assert!(
        !service("x-gantry: {kubernetes_store: false}")
            .template
            .has_kubernetes_store()
    );
}

#[test]
fn changing_how_a_service_scales_replaces_no_replica() {
    let forms = [
        "tty: false",
        "scale: 2",
        "deploy: {replicas: 3}",
        "x-gantry: {autoscale: {max: 4, cpu: 0.5}}",
        "deploy: {replicas: 2}\nx-gantry: {autoscale: {max: 9, cpu: 1}}",
    ];
    for before in forms {
        for after in forms {
            assert!(
                !service(before).replaces_replicas(&service(after)),
                "{before} to {after}"
            );
        }
    }
    assert!(service("tty: false").replaces_replicas(&service("restart: always")));
    assert!(service("tty: false").replaces_replicas(&service("scale: 2\ntty: true")));
}
