//! Tests of the translation of containers and volumes. `agent/src/replica` tests what nodes resolve.

use gantry_kube_objects::KubeKind;
use gantry_model::spec::{
    DataKind, EnvValue, FileSource, Hook, MountKind, PodField, ProbeAction, Protocol, RestartCondition, ValueSource,
    WritableLayer,
};
use gantry_model::{ByteSize, MilliCpu};
use serde_json::json;

use super::*;

/// Translates a `PodSpec` whose containers have an image, and returns the errors' paths and the warnings too.
fn run(mut pod: Value, account: &Value) -> (ServiceSpec, Vec<String>, Vec<String>) {
    for list in ["containers", "initContainers"] {
        pod.items_mut(list)
            .iter_mut()
            .for_each(|container| container.set("image", "app"));
    }
    let input = Input {
        namespace: &Name::new("shop").unwrap(),
        resource: ResourceType::named(KubeKind::StatefulSet),
        name: "db",
        template: &json!({"metadata": {"annotations": {"b": "x\"y", "a": "1"}}, "spec": pod}),
        path: "spec",
        naming: PodNaming::Fixed("db".to_string()),
        claim_templates: &[json!({"metadata": {"name": "state"}})],
    };
    let translation = Translation::of(&input, account);
    let errors = translation.errors.into_iter().map(|error| error.field).collect();
    (translation.spec, errors, translation.warnings)
}

fn valid(pod: Value) -> ServiceSpec {
    let (spec, errors, warnings) = run(pod, &Value::Null);
    assert_eq!((errors, warnings), (vec![], vec![]));
    spec.validate().unwrap();
    spec
}

#[test]
fn empty_command_runs_that_of_the_image_and_requests_default_to_limits() {
    let limits = json!({"cpu": "250m", "memory": "64Mi", "ephemeral-storage": "1Gi", "example.com/gpu": "2"});
    let spec = valid(json!({"restartPolicy": "OnFailure", "containers": [
        {"name": "a", "command": [], "args": [], "resources": {"limits": limits, "requests": {"cpu": "0.1"}}},
    ]}));
    let first = spec.template.first();
    assert_eq!((&first.spec.entrypoint, &first.spec.command), (&None, &None));
    assert_eq!(first.spec.stop_grace(), DurationMs::secs(30));
    assert_eq!(spec.reserved(), (MilliCpu(100), ByteSize::mib(64)));
    assert_eq!(
        spec.reserved_generic(),
        [("disk", 1 << 30), ("example.com/gpu", 2)].into()
    );
    assert_eq!(spec.restart.condition, RestartCondition::OnFailure);
    assert_eq!(first.spec.writable_layer, WritableLayer::Discard);
}

#[test]
fn resource_fields_round_up_and_fall_back_to_the_node() {
    let variable = |resource: &str, divisor: &str| json!({"name": "X", "valueFrom": {"resourceFieldRef": {"resource": resource, "divisor": divisor}}});
    let env = [
        variable("limits.cpu", "0"),
        variable("limits.cpu", "1m"),
        variable("limits.memory", "1Mi"),
        variable("requests.memory", "1"),
    ];
    let spec = valid(json!({"containers": [{"name": "a", "env": env, "resources": {"limits": {"cpu": "250m"}}}]}));
    let values: Vec<_> = spec
        .template
        .first()
        .spec
        .environment
        .iter()
        .map(|variable| variable.value.clone())
        .collect();
    let constant = |text: &str| PodField::Constant(text.to_string());
    let expected = [
        constant("1"),
        constant("250"),
        PodField::NodeMemory(1 << 20),
        constant("0"),
    ];
    assert_eq!(values, expected.map(|field| EnvValue::from(ValueSource::Field(field))));
}

#[test]
fn probes_expand_literal_variables_and_hooks_expand_nothing() {
    let exec = json!({"exec": {"command": ["check", "$(A)-$(B)-$(C)"]}});
    let spec = valid(json!({"containers": [{
        "name": "a",
        "env": [{"name": "A", "value": "1"}, {"name": "B", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "ports": [{"name": "web", "containerPort": 8080}],
        "livenessProbe": exec,
        "readinessProbe": {"httpGet": {"port": "web", "path": "is ready"}},
        "lifecycle": {"postStart": exec, "preStop": {"sleep": {"seconds": 2}}},
    }]}));
    let probes = &spec.template.first().probes;
    let hooks = &spec.template.first().hooks;
    let command = ["check", "1--$(C)"].map(String::from).to_vec();
    assert_eq!(probes.liveness.as_ref().unwrap().action, ProbeAction::Exec(command));
    let readiness = &probes.readiness.as_ref().unwrap().action;
    assert!(matches!(readiness, ProbeAction::Http(get) if get.port == 8080 && get.path == "/is%20ready"));
    assert!(matches!(&hooks.post_start[0], Hook::Exec(hook) if hook.command[1] == "$(A)-$(B)-$(C)"));
    assert_eq!(hooks.pre_stop, [Hook::Sleep(DurationMs::secs(2))]);
}

#[test]
fn probes_and_hooks_behave_like_those_of_the_kubelet() {
    let spec = valid(json!({"containers": [{
        "name": "a",
        "livenessProbe": {"tcpSocket": {"host": "db", "port": 80}, "terminationGracePeriodSeconds": 3},
        "lifecycle": {"preStop": {"httpGet": {"host": "192.0.2.1", "port": 80}}},
    }]}));
    let first = spec.template.first();
    let liveness = first.probes.liveness.as_ref().unwrap();
    let host = Some("db".to_string());
    assert_eq!(liveness.action, ProbeAction::Tcp { host, port: 80 });
    assert_eq!(liveness.stop_grace, Some(DurationMs::secs(3)));
    let Hook::Http(request) = &first.hooks.pre_stop[0] else {
        panic!("not a request")
    };
    assert_eq!(request.host.as_deref(), Some("192.0.2.1"));
    assert!(request.follows_redirects && request.ignores_status);
}

#[test]
fn a_probe_for_an_undeclared_port_never_succeeds_and_restarts_nothing() {
    let action = json!({"httpGet": {"port": "absent"}});
    let container =
        json!({"name": "a", "startupProbe": action, "livenessProbe": action, "lifecycle": {"postStart": action}});
    let (spec, errors, warnings) = run(json!({"containers": [container]}), &Value::Null);
    assert_eq!((errors.len(), warnings.len()), (0, 3));
    spec.validate().unwrap();
    let first = spec.template.first();
    let startup = first.probes.startup.as_ref().unwrap();
    assert!(matches!(startup.action, ProbeAction::Fail(_)) && startup.failure_threshold == u32::MAX);
    assert!(first.probes.liveness.is_none() && matches!(first.hooks.post_start[0], Hook::Fail(_)));
}

#[test]
fn a_repeated_port_name_is_the_own_port_for_a_probe_and_the_first_for_a_service() {
    let spec = valid(json!({"containers": [
        {"name": "a", "ports": [{"name": "health", "containerPort": 1}]},
        {"name": "b", "ports": [{"name": "health", "containerPort": 2}], "livenessProbe": {"tcpSocket": {"port": "health"}}},
    ]}));
    let liveness = spec.template.containers[1].probes.liveness.as_ref().unwrap();
    assert_eq!(liveness.action, ProbeAction::Tcp { host: None, port: 2 });
    assert_eq!(spec.template.port_named("health", Protocol::Tcp), Some(1));
}

#[test]
fn ports_of_sidecars_resolve_and_those_of_init_containers_do_not() {
    let spec = valid(json!({"containers": [{"name": "a"}], "initContainers": [
        {"name": "b", "ports": [{"name": "setup", "containerPort": 1}]},
        {"name": "c", "restartPolicy": "Always", "ports": [{"name": "proxy", "containerPort": 2}]},
    ]}));
    let ports = ["setup", "proxy"].map(|name| spec.template.port_named(name, Protocol::Tcp));
    assert_eq!(ports, [None, Some(2)]);
}

#[test]
fn security_context_of_a_container_overrides_that_of_the_pod() {
    let spec = valid(json!({
        "securityContext": {"runAsGroup": 3, "runAsNonRoot": true, "fsGroup": 4, "supplementalGroups": [5]},
        "containers": [{"name": "a", "securityContext": {"runAsUser": 0, "runAsNonRoot": false}}, {"name": "b"}],
    }));
    let first = &spec.template.first().spec;
    let user = first.user.as_deref().unwrap();
    assert_eq!((user.user.as_str(), user.group.as_deref()), ("0", Some("3")));
    assert_eq!(*first.group_add, ["4", "5"]);
    assert_eq!(spec.behavior.adds_image_groups, Some(true));
    assert_eq!((first.run_as_non_root, first.run_as_group), (false, None));
    let second = &spec.template.containers[1].spec;
    assert_eq!((second.run_as_non_root, second.run_as_group), (true, Some(3)));
}

#[test]
fn a_localhost_seccomp_profile_is_a_file_of_the_node() {
    let spec = valid(json!({
        "securityContext": {"seccompProfile": {"type": "Localhost", "localhostProfile": "team/audit.json"}},
        "containers": [{"name": "a"}, {"name": "b", "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}}}],
    }));
    let profiles: Vec<_> = spec.containers().map(|spec| spec.node_seccomp_profile()).collect();
    assert_eq!(profiles, [Some("team/audit.json"), None]);
}

#[test]
fn only_mounted_volumes_are_referenced_and_projections_are_read_only() {
    let spec = valid(json!({
        "automountServiceAccountToken": false,
        "volumes": [
            {"name": "used", "secret": {"secretName": "tls", "defaultMode": 256}},
            {"name": "unused", "configMap": {"name": "missing"}},
            {"name": "info", "downwardAPI": {"items": [{"path": "all", "fieldRef": {"fieldPath": "metadata.annotations"}}]}},
        ],
        "containers": [{"name": "a", "volumeMounts": [
            {"name": "used", "mountPath": "tls", "readOnly": false},
            {"name": "info", "mountPath": "/info"},
        ]}],
    }));
    let referenced: Vec<_> = spec.referenced_data().collect();
    assert_eq!(referenced, [(DataKind::Secret, Name::new("tls").unwrap())]);
    let mount = &spec.template.first().shared_mounts[0];
    assert_eq!((mount.target.as_str(), mount.read_only), ("/tls", true));
    let files: Vec<_> = spec.template.projected_files().collect();
    assert_eq!(files[0].mode, 0o400);
    let initial = [("a", "1"), ("b", "x\"y")].map(|(key, value)| (key.to_string(), value.to_string()));
    let annotations = PodField::Annotations {
        initial: initial.into(),
    };
    assert_eq!(files[1].source, FileSource::Field(annotations));
}

#[test]
fn only_a_subpath_expression_refers_to_variables() {
    let spec = valid(json!({
        "volumes": [{"name": "host", "hostPath": {"path": "/srv"}}, {"name": "tmp", "emptyDir": {}}],
        "containers": [{"name": "a", "volumeMounts": [
            {"name": "host", "mountPath": "/a", "subPathExpr": "$(A)"},
            {"name": "tmp", "mountPath": "/b", "subPath": "$(A)"},
        ]}],
    }));
    let first = spec.template.first();
    assert!(matches!(&first.spec.mounts[0].kind, MountKind::Bind { subpath: Some(path), .. } if path == "$(A)"));
    assert_eq!(first.shared_mounts[0].subpath.as_deref(), Some("$$(A)"));
}

#[test]
fn claim_template_gives_each_slot_a_volume() {
    let spec = valid(json!({
        "volumes": [{"name": "shared", "persistentVolumeClaim": {"claimName": "files", "readOnly": true}}],
        "containers": [{"name": "a", "volumeMounts": [
            {"name": "state", "mountPath": "/state"},
            {"name": "shared", "mountPath": "/shared"},
        ]}],
    }));
    let volumes: Vec<_> = spec.local_volumes(&Name::new("shop").unwrap()).collect();
    assert_eq!(volumes, ["shop_STS.state-db.{{.Task.Slot}}", "shop_PVC.files"]);
    let claim = &spec.template.first().spec.mounts[1];
    assert!(claim.read_only && matches!(claim.kind, MountKind::Volume { no_copy: true, .. }));
}

#[test]
fn service_account_supplies_defaults() {
    let account = json!({"automountServiceAccountToken": false, "imagePullSecrets": [{"name": "shared"}]});
    let outcome = |pod: Value| {
        let spec = run(pod, &account).0;
        (
            !spec.template.tokens().is_empty(),
            spec.image_pull.secrets[0].to_string(),
        )
    };
    let mut pod = json!({"containers": [{"name": "a"}]});
    assert_eq!(outcome(pod.clone()), (false, "shared".to_string()));
    pod.set("automountServiceAccountToken", true);
    pod.set("imagePullSecrets", json!([{"name": "own"}]));
    assert_eq!(outcome(pod), (true, "own".to_string()));
}

#[test]
fn block_devices_and_read_only_references_are_listed() {
    let claim = |name: &str, claim: &str, is_read_only: bool| json!({"name": name, "persistentVolumeClaim": {"claimName": claim, "readOnly": is_read_only}});
    let mounts = ["b", "c", "d"].map(|name| json!({"name": name, "mountPath": name}));
    let mut pod = json!({
        "containers": [{"name": "a", "volumeMounts": mounts, "volumeDevices": [{"name": "a", "devicePath": "/dev/a"}]}],
        "volumes": [claim("a", "raw", false), claim("b", "read", true), claim("c", "both", true), claim("d", "both", false)],
    });
    let spec = valid(pod.clone());
    let expected = json!([
        {"volume": "shop_PVC.raw", "is_block": true, "is_read_only": false},
        {"volume": "shop_PVC.read", "is_block": false, "is_read_only": true},
    ]);
    assert_eq!(json!(spec.placement.claim_access), expected);
    assert_eq!(spec.template.first().spec.mounts.last().unwrap().target, "/dev/a");
    pod["volumes"][0] = claim("a", "both", false);
    assert_eq!(run(pod, &Value::Null).1, ["spec.containers[0].volumeDevices[0]"]);
}

#[test]
fn the_secret_of_an_inline_volume_is_a_reference() {
    let pod = json!({
        "containers": [{"name": "a", "image": "app", "volumeMounts": [{"name": "disk", "mountPath": "/disk"}]}],
        "volumes": [{"name": "disk", "csi": {"driver": "disks", "nodePublishSecretRef": {"name": "key"}}}],
    });
    let object = json!({"metadata": {"namespace": "shop", "name": "a"}});
    let found = references(ResourceType::named(KubeKind::Pod), &object, &pod).unwrap();
    assert!(found.contains(&(DataKind::Secret, "key".to_string())));
}

#[test]
fn an_inline_csi_volume_names_its_driver() {
    let spec = valid(json!({
        "volumes": [{"name": "disk", "csi": {"driver": "disks.example.com"}}],
        "containers": [{"name": "a", "volumeMounts": [{"name": "disk", "mountPath": "/a"}]}],
    }));
    let volume = spec.template.volume(&Name::new("disk").unwrap()).unwrap();
    assert_eq!(volume.csi.as_ref().unwrap().driver, "disks.example.com");
}

#[test]
fn submounts_become_read_only_only_on_request() {
    let mount = |path: &str, mode: Option<&str>| json!({"name": "host", "mountPath": path, "readOnly": true, "recursiveReadOnly": mode});
    let mounts = [
        mount("/a", None),
        mount("/b", Some("Disabled")),
        mount("/c", Some("Enabled")),
        mount("/d", Some("IfPossible")),
    ];
    let spec = valid(json!({
        "volumes": [{"name": "host", "hostPath": {"path": "/srv"}}],
        "containers": [{"name": "a", "volumeMounts": mounts}],
    }));
    assert_eq!(*spec.template.first().spec.non_recursive_read_only, ["/a", "/b"]);
}

#[test]
fn unsupported_values_are_reported_with_their_paths() {
    let pod = json!({
        "volumes": [{"name": "disk", "iscsi": {}}, {"name": "tmp", "emptyDir": {}}],
        "containers": [{
            "name": "a",
            "resources": {"limits": {"hugepages-2Mi": "2Mi"}},
            "startupProbe": {"tcpSocket": {"port": "absent"}},
            "volumeMounts": [{"name": "disk", "mountPath": "/a"}, {"name": "tmp", "mountPath": "/b"}],
        }],
    });
    let (_, errors, warnings) = run(pod, &Value::Null);
    let expected = ["spec.volumes[0].iscsi"];
    assert_eq!(errors, expected);
    assert!(warnings[0].starts_with("spec.containers[0].resources: "));
    assert!(warnings[1].starts_with("spec.containers[0].startupProbe.tcpSocket.port: "));
}

#[test]
fn translation_stops_when_the_copies_of_values_exceed_the_size_of_a_spec() {
    let large = "x".repeat(100_000);
    let field = json!({"name": "A", "path": "a", "fieldRef": {"fieldPath": "metadata.annotations['a']"}});
    let env = vec![json!({"name": "A", "valueFrom": field}); 64];
    let mount = json!({"name": "v", "mountPath": "/v"});
    let mounted = |mut volume: Value, mounts: usize| {
        volume.set("name", "v");
        json!({"containers": [{"name": "a", "volumeMounts": vec![&mount; mounts]}], "volumes": [volume]})
    };
    let probe = json!({"exec": {"command": ["$(A)".repeat(100)]}});
    let probed = json!({"name": "a", "env": [{"name": "A", "value": "x".repeat(1000)}], "livenessProbe": probe});
    let sysctls = json!({"sysctls": [{"name": "a", "value": large}]});
    for pod in [
        json!({"containers": [{"name": "a", "env": env}]}),
        mounted(json!({"downwardAPI": {"items": vec![&field; 64]}}), 1),
        mounted(
            json!({"configMap": {"name": large, "items": vec![json!({"key": "a"}); 64]}}),
            1,
        ),
        mounted(json!({"hostPath": {"path": large}}), 64),
        json!({"containers": vec![probed; 32]}),
        json!({"containers": vec![json!({"name": "a"}); 64], "securityContext": sysctls}),
    ] {
        let input = Input {
            namespace: &Name::new("shop").unwrap(),
            resource: ResourceType::named(KubeKind::Deployment),
            name: "web",
            template: &json!({"metadata": {"annotations": {"a": large}}, "spec": pod}),
            path: "spec",
            naming: PodNaming::Fixed("db".to_string()),
            claim_templates: &[],
        };
        let Translation { spec, errors, .. } = Translation::of(&input, &Value::Null);
        let exceeded = errors.iter().filter(|error| error.message.contains("each reference"));
        assert_eq!(exceeded.count(), 1, "{errors:?}");
        assert!(json!(spec).to_string().len() < 2 * SPEC_BYTES_MAX, "{errors:?}");
    }
}

#[test]
fn an_annotation_sets_the_drain_timeout() {
    let translate = |annotations: Value| {
        let pod = json!({"terminationGracePeriodSeconds": 3600, "containers": [{"name": "a", "image": "app"}]});
        let input = Input {
            namespace: &Name::new("shop").unwrap(),
            resource: ResourceType::named(KubeKind::Deployment),
            name: "web",
            template: &json!({"metadata": {"annotations": annotations}, "spec": pod}),
            path: "spec.template.spec",
            naming: PodNaming::Fixed("db".to_string()),
            claim_templates: &[],
        };
        let translation = Translation::of(&input, &Value::Null);
        match translation.errors.first() {
            Some(error) => error.field.clone(),
            None => translation.spec.template.drain_timeout().to_string(),
        }
    };
    assert_eq!(translate(json!({})), "30s");
    assert_eq!(translate(json!({"gantry.io/drain-timeout": "5m"})), "5m");
    assert_eq!(
        translate(json!({"gantry.io/drain-timeout": "soon"})),
        "spec.template.metadata.annotations[gantry.io/drain-timeout]"
    );
}

#[test]
fn a_tcp_hook_fails() {
    let spec = valid(json!({"containers": [{"name": "a", "lifecycle": {"postStart": {"tcpSocket": {"port": 80}}}}]}));
    let hooks = &spec.template.first().hooks;
    assert!(matches!(hooks.post_start[..], [gantry_model::spec::Hook::Fail(_)]));
}

#[test]
fn resources_of_the_pod_count_instead_of_those_of_its_containers() {
    use gantry_model::resource::Setting;
    let spec = valid(json!({
        "resources": {"limits": {"cpu": "1", "memory": "1Gi"}},
        "containers": [{"name": "a", "resources": {"requests": {"cpu": "100m"}}}, {"name": "b"}],
    }));
    assert_eq!(spec.reserved(), (MilliCpu(100), ByteSize::mib(1024)));
    assert_eq!(Setting::Limit.of_replica(&spec.template, "cpu"), 1000);
    assert!(spec.behavior.containers_share_limits);
}

#[test]
fn restart_policy_and_rules_of_a_container_become_one_set_of_exit_codes() {
    let rule =
        |operator, values: &[i32]| json!({"action": "Restart", "exitCodes": {"operator": operator, "values": values}});
    for (policy, rules, expected) in [
        ("OnFailure", vec![], None),
        ("OnFailure", vec![rule("In", &[42])], None),
        ("Never", vec![], Some((vec![], false))),
        ("Always", vec![rule("NotIn", &[1])], Some((vec![], true))),
        (
            "Never",
            vec![rule("In", &[42, 300]), rule("In", &[7, 42])],
            Some((vec![7, 42], false)),
        ),
        (
            "Never",
            vec![rule("NotIn", &[0, 1, 2]), rule("In", &[1])],
            Some((vec![0, 2], true)),
        ),
    ] {
        let container = json!({"name": "a", "restartPolicy": policy, "restartPolicyRules": rules});
        let spec = valid(json!({"restartPolicy": "OnFailure", "containers": [container]}));
        let found = spec.template.first().restarts_on.clone();
        assert_eq!(found.map(|set| (set.codes, set.is_inverted)), expected, "{container}");
    }
}
