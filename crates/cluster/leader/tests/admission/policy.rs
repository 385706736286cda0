//! Pod Security levels and reserved settings.

mod volumes;

use gantry_leader::admission::policy::{check_write, raise_levels, reset_level};
use gantry_model::object::Replica;
use gantry_model::resource::{Kind, NamespaceSpec, PodSecurityLevel, Resource, ResourceKey, Spec};
use gantry_model::spec::{
    Container, Delivery, ExecHook, Hook, Join, JoinKind, JoinSource, NamespaceMode, ProjectMount, Ulimit, User,
    UserNamespace,
};

use super::*;

const ADMIN: bool = true;
const EDITOR: bool = false;

impl Cluster {
    fn configure(&mut self, pod_security: Option<PodSecurityLevel>) {
        let resource = Resource::new(
            None,
            name("shop"),
            Spec::Namespace(NamespaceSpec {
                pod_security,
                ..NamespaceSpec::default()
            }),
        );
        self.commit(&Transaction::new(Timestamp(1), vec![Op::put(resource)]));
    }

    fn checked(&self, application: &Application, has_host_access: bool) -> Result<Transaction, ApiError> {
        let decision = admission::apply(&self.state, &self.env, application, false);
        let mut decision = decision.expect("it is valid");
        if has_host_access {
            raise_levels(&self.state, &self.env, &mut decision)?;
        }
        check_write(&self.state, &mut decision.transaction, has_host_access).map(|()| decision.transaction)
    }

    fn level(&self) -> Option<PodSecurityLevel> {
        self.state.namespace(&name("shop"))?.pod_security
    }

    /// Returns the checked transaction that changes the level of a namespace that has settings.
    fn level_change(&self, pod_security: Option<PodSecurityLevel>) -> Result<Transaction, ApiError> {
        let settings = NamespaceSpec {
            pod_security,
            ..NamespaceSpec::default()
        };
        let resource = Resource::new(None, name("shop"), Spec::Namespace(settings));
        let mut transaction = admission::resources::update(&self.state, &self.env, &resource, 0)?.transaction;
        check_write(&self.state, &mut transaction, ADMIN).map(|()| transaction)
    }

    fn complete_rollout(&mut self, service: &str) {
        self.edit(service, |stored| {
            stored.rollout.as_mut().expect("an update").state = RolloutState::Completed
        });
    }

    fn pause_rollback(&mut self, service: &str) {
        let decision = admission::rollback(&self.state, &self.env, &self.service(service), 0);
        self.commit(&decision.expect("it has an earlier revision").transaction);
        self.control_rollout(service, RolloutAction::Pause)
            .expect("the rollback is running");
    }

    fn write(&mut self, service: &str, spec: ServiceSpec, has_host_access: bool) -> Result<(), ApiError> {
        let transaction = self.checked(&application(&[(service, spec)]), has_host_access)?;
        self.commit(&transaction);
        Ok(())
    }
}

fn with(edit: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    let mut spec = spec();
    edit(&mut spec);
    spec
}

fn privileged() -> ServiceSpec {
    with(|spec| spec.template.containers[0].spec.privileged = true)
}

fn mounting(volume: &str) -> ServiceSpec {
    let kind = MountKind::Volume {
        name: Some(name("data")),
        node_name: Some(volume.to_string()),
        no_copy: false,
        subpath: None,
        device: None,
    };
    with(|spec| {
        spec.template.containers[0].spec.mounts.push(Mount {
            target: "/data".to_string(),
            read_only: false,
            kind,
        })
    })
}

fn scaled(replicas: u32) -> ServiceSpec {
    with(|spec| spec.mode = Mode::Replicated { replicas })
}

#[track_caller]
fn assert_fails(result: Result<(), ApiError>, code: ErrorCode, text: &str) {
    let error = result.expect_err(text);
    assert!(error.code == code && error.reason.contains(text), "{error}");
}

#[test]
fn host_access_exists_only_in_a_privileged_namespace() {
    let sidecar = Container {
        name: name("proxy"),
        sidecar: true,
        ..privileged().template.first().clone()
    };
    let hook = Hook::Exec(ExecHook {
        command: vec!["true".to_string()],
        privileged: true,
        ..ExecHook::default()
    });
    for (spec, text) in [
        (privileged(), "privileged"),
        (
            with(|spec| spec.template.first_mut().hooks.pre_stop.push(hook)),
            "privileged hook",
        ),
        (
            with(|spec| spec.template.init_containers.push(sidecar)),
            "privileged in container proxy",
        ),
        (with(|spec| spec.host_network = true), "host network"),
        (
            with(|spec| *spec.template.containers[0].spec.pid = NamespaceMode::Host),
            "host PID namespace",
        ),
        (
            with(|spec| spec.template.containers[0].spec.userns = UserNamespace::Node),
            "host user namespace",
        ),
        (
            with(|spec| {
                spec.template.containers[0]
                    .spec
                    .cap_add
                    .push("cap_sys_admin".to_string())
            }),
            "capability SYS_ADMIN",
        ),
        (mounting("bank_data"), "outside the namespace"),
        (mounting("shop_{{.Service.Name}}"), "template"),
    ] {
        let mut cluster = Cluster::new();
        assert_fails(cluster.write("web", spec.clone(), EDITOR), ErrorCode::Denied, text);
        cluster.write("web", spec.clone(), ADMIN).expect("no level is set");
        assert_eq!(cluster.level(), Some(PodSecurityLevel::Privileged), "{text}");

        let mut cluster = Cluster::new();
        cluster.configure(Some(PodSecurityLevel::Baseline));
        assert_fails(cluster.write("web", spec, ADMIN), ErrorCode::Denied, text);
    }
}

#[test]
fn baseline_rejects_a_raised_nice_limit_but_not_memlock() {
    let limited = |name: &str, limit: i64| {
        with(|spec| {
            spec.template.containers[0].spec.ulimits = [(
                name.to_string(),
                Ulimit {
                    soft: limit,
                    hard: limit,
                },
            )]
            .into()
        })
    };
    let mut cluster = Cluster::new();
    for limit in [40, -1] {
        assert_fails(
            cluster.write("web", limited("nice", limit), EDITOR),
            ErrorCode::Denied,
            "ulimit nice",
        );
    }
    cluster
        .write("web", limited("nice", 0), EDITOR)
        .expect("it is the default");
    cluster
        .write("db", limited("memlock", -1), EDITOR)
        .expect("locked memory is charged to the cgroup");
}

#[test]
fn configured_level_applies_to_admins() {
    let mut cluster = Cluster::new();
    cluster.write("old", spec(), ADMIN).expect("no level is set");
    cluster.configure(Some(PodSecurityLevel::Restricted));
    assert_fails(cluster.write("web", spec(), ADMIN), ErrorCode::Denied, "non-root");
    cluster.write("old", scaled(0), ADMIN).expect("it adds no violation");
    cluster
        .write("old", scaled(2), EDITOR)
        .expect("its template is unchanged");
    let changed = with(|spec| spec.template.containers[0].spec.read_only = true);
    assert_fails(cluster.write("old", changed, EDITOR), ErrorCode::Denied, "non-root");
    let confined = with(|spec| {
        spec.template.containers[0].spec.user = Some(Box::new(User {
            user: "1000".to_string(),
            group: None,
        }));
        spec.template.containers[0].spec.no_new_privileges = true;
        spec.template.containers[0].spec.cap_drop.push("ALL".to_string());
    });
    cluster.write("web", confined, EDITOR).expect("it meets the level");
}

#[test]
fn a_namespace_stays_privileged_until_no_revision_with_host_access_can_run() {
    let mut cluster = Cluster::new();
    cluster.write("agent", privileged(), ADMIN).expect("no level is set");
    let key = ResourceKey::new(Kind::Namespace, "", "shop");
    let reset = |cluster: &Cluster| reset_level(&cluster.state, &cluster.env, cluster.state.resource(&key)?);
    let assert_privileged = |cluster: &Cluster| {
        assert_eq!(reset(cluster), None);
        for level in [
            None,
            Some(PodSecurityLevel::Baseline),
            Some(PodSecurityLevel::Restricted),
        ] {
            let changed = cluster.level_change(level).map(drop);
            assert_fails(changed, ErrorCode::Denied, "while service shop/agent has host access");
        }
        let mut deletion = admission::resources::delete(&cluster.state, &cluster.env, &key, 0).expect("it is stored");
        let deleted = check_write(&cluster.state, &mut deletion.transaction, ADMIN);
        assert_fails(deleted, ErrorCode::Denied, "must remain privileged");
    };
    assert_privileged(&cluster);
    cluster.write("agent", spec(), ADMIN).expect("it is valid");
    // A failed update would roll back to the first revision.
    assert_privileged(&cluster);
    cluster.complete_rollout("agent");

    // A paused rollback fills new slots with the revision that it leaves.
    cluster.write("agent", privileged(), ADMIN).expect("it is privileged");
    cluster.complete_rollout("agent");
    cluster.pause_rollback("agent");
    assert_privileged(&cluster);

    cluster.complete_rollout("agent");
    let transaction = reset(&cluster).expect("nothing has host access");
    cluster.commit(&transaction);
    assert_eq!(cluster.state.resource(&key), None);
    assert_fails(
        cluster.write("agent", privileged(), EDITOR),
        ErrorCode::Denied,
        "baseline",
    );
}

#[test]
fn a_stricter_level_conflicts_with_concurrent_host_access() {
    for is_level_first in [true, false] {
        let mut cluster = Cluster::new();
        cluster.configure(Some(PodSecurityLevel::Privileged));
        let level = cluster.level_change(Some(PodSecurityLevel::Baseline));
        let service = cluster.checked(&application(&[("agent", privileged())]), EDITOR);
        let mut transactions = [service.expect("it is privileged"), level.expect("it is empty")];
        if is_level_first {
            transactions.reverse();
        }
        cluster.commit(&transactions[0]);
        let (outcome, _) = cluster.state.apply(cluster.state.revision() + 1, 1, &transactions[1]);
        assert!(matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
    }
}

#[test]
fn an_editor_keeps_a_reserved_setting_but_cannot_add_one() {
    let publishing = |port: u16, read_only: bool| {
        let ports = serde_json::json!([{ "target": 80, "published": port, "protocol": "tcp", "mode": "ingress" }]);
        with(|spec| {
            spec.ports = serde_json::from_value(ports).expect("valid ports");
            spec.template.containers[0].spec.read_only = read_only;
        })
    };
    let mut cluster = Cluster::new();
    let preempting = with(|spec| spec.placement.priority = 1);
    assert_fails(
        cluster.write("web", preempting, EDITOR),
        ErrorCode::Denied,
        "priority 1",
    );
    assert_fails(
        cluster.write("web", publishing(80, false), EDITOR),
        ErrorCode::Denied,
        "below 1024",
    );
    cluster
        .write("web", publishing(80, false), ADMIN)
        .expect("an admin assigns it");
    assert_eq!(cluster.level(), None);
    cluster
        .write("web", publishing(80, true), EDITOR)
        .expect("it has the port");
    assert_fails(
        cluster.write("web", publishing(22, true), EDITOR),
        ErrorCode::Denied,
        "port 22",
    );
}

#[test]
fn an_admin_assigns_a_file_share_without_making_the_namespace_privileged() {
    let sharing = |source: &str, options: &str, replicas: u32| {
        let mut spec = mounting("shop_data");
        spec.mode = Mode::Replicated { replicas };
        if let MountKind::Volume { device, .. } = &mut spec.template.containers[0].spec.mounts[0].kind {
            let share = serde_json::json!({"type": "nfs", "device": source, "o": options});
            *device = serde_json::from_value(share).expect("a valid device");
        }
        spec
    };
    let server = "addr=192.0.2.1";
    let mut cluster = Cluster::new();
    assert_fails(
        cluster.write("web", sharing(":/shop", server, 1), EDITOR),
        ErrorCode::Denied,
        "nfs share",
    );
    cluster
        .write("web", sharing(":/shop", server, 1), ADMIN)
        .expect("an admin assigns it");
    assert_eq!(cluster.level(), None);
    cluster
        .write("web", sharing(":/shop", server, 2), EDITOR)
        .expect("it has the share");
    for (source, options, text) in [
        (":/bank", server, "nfs share"),
        (":/shop", "addr=192.0.2.2", "nfs share"),
        ("/srv", "bind", "level baseline"),
    ] {
        assert_fails(
            cluster.write("web", sharing(source, options, 2), EDITOR),
            ErrorCode::Denied,
            text,
        );
    }

    let mut confined = sharing(":/shop", server, 2);
    if let MountKind::Volume { subpath, .. } = &mut confined.template.containers[0].spec.mounts[0].kind {
        *subpath = Some("uploads".to_string());
    }
    cluster.write("web", confined, ADMIN).expect("an admin assigns it");
    let widened = cluster.write("web", sharing(":/shop", server, 2), EDITOR);
    assert_fails(widened, ErrorCode::Denied, "nfs share");
}

#[test]
fn stop_timeout_is_bounded() {
    let mut cluster = Cluster::new();
    cluster.write("web", spec(), EDITOR).expect("it is valid");
    let shop = name("shop");
    let names = [name("web")];
    let scope = DeleteScope::Named(names.to_vec());
    let deletion = admission::delete(&cluster.state, &cluster.env, &shop, &scope).expect("it exists");
    cluster.commit(&deletion.transaction);
    let set = |seconds: u32| {
        let mut decision = admission::suspend::stop(&cluster.state, &cluster.env, &shop, &[]).expect("it is empty");
        admission::suspend::set_stop_timeout(&cluster.state, &mut decision, &shop, &names, Some(seconds));
        check_write(&cluster.state, &mut decision.transaction, ADMIN)
    };
    assert_fails(set(u32::MAX), ErrorCode::Invalid, "must be at most");
    set(0).expect("it is within the limit");
}

pub(super) fn joining(service: &str, kind: JoinKind) -> ServiceSpec {
    let source = JoinSource::Service {
        service: name(service),
        container: name("main"),
    };
    let started = gantry_model::spec::Dependency {
        condition: gantry_model::spec::DependencyCondition::Started,
        restart: false,
        required: false,
    };
    with(|spec| {
        spec.template.first_mut().joins.push(Join { source, kind });
        spec.depends_on.insert(name(service), started);
    })
}

#[test]
fn baseline_shares_only_volumes_with_another_service() {
    let mut cluster = Cluster::new();
    cluster.write("app", spec(), EDITOR).expect("it is not privileged");
    let volumes = joining("app", JoinKind::Volumes);
    cluster
        .write("web", volumes, EDITOR)
        .expect("they are data of the namespace");
    let denied = cluster.write("web", joining("app", JoinKind::Pid), EDITOR);
    assert_fails(denied, ErrorCode::Denied, "PID namespace of service 'app'");
}

#[test]
fn volume_of_a_longer_namespace_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.apply(&Application {
        namespace: name("shop_eu"),
        ..application(&[("web", spec())])
    });
    let seeding = with(|spec| {
        spec.template.containers[0].spec.project_mounts.push(ProjectMount {
            source: "./data".to_string(),
            delivery: Delivery::Seed {
                image: format!("sha256:{}", "1".repeat(64)),
                volume: name("eu_data"),
            },
        })
    });
    for spec in [mounting("shop_eu_data"), seeding] {
        assert_fails(
            cluster.write("web", spec, EDITOR),
            ErrorCode::Denied,
            "outside the namespace",
        );
    }
}

#[test]
fn host_that_a_rollout_retains_belongs_to_its_namespace() {
    let routing = |path: &str| {
        let host = "bank.test".parse().expect("a host");
        let path = path.parse().expect("a path");
        with(|spec| spec.ingress.push(IngressRule::new(host, path, Some(80))))
    };
    let mut cluster = Cluster::new();
    let unrouted = with(|spec| spec.template.containers[0].spec.read_only = true);
    for spec in [routing("/login"), unrouted] {
        cluster.apply(&Application {
            namespace: name("bank"),
            ..application(&[("web", spec)])
        });
    }
    assert_fails(
        cluster.write("web", routing("/"), EDITOR),
        ErrorCode::Denied,
        "of another namespace",
    );
}

#[test]
fn the_regular_expressions_of_a_namespace_share_one_limit() {
    const RULES: usize = 256;
    let routing = |host: &str, repetitions: usize| {
        let rule = |number| {
            let path = format!("~/{number}/[a-z]{{{repetitions}}}").parse().expect("a path");
            IngressRule::new(host.parse().expect("a host"), path, Some(80))
        };
        with(|spec| spec.ingress = (0..RULES).map(rule).collect())
    };
    let mut cluster = Cluster::new();
    cluster
        .write("a", routing("a.test", 800), EDITOR)
        .expect("it is within the limit");
    let refused = cluster.write("b", routing("b.test", 800), EDITOR);
    assert_fails(refused, ErrorCode::Exhausted, "may compile to 64 MiB");
    cluster
        .write("b", routing("b.test", 2), EDITOR)
        .expect("as many small ones fit");
    let grown = cluster.write("b", routing("b.test", 800), EDITOR);
    assert_fails(grown, ErrorCode::Exhausted, "may compile to 64 MiB");
}

#[test]
fn editor_cannot_store_unlimited_configs() {
    let with_config = |index: u32| {
        let config = DataSpec {
            content: Some(Bytes64(vec![0; 1000 << 10])),
            shared_name: None,
            labels: BTreeMap::new(),
        };
        let mut application = application(&[("web", spec())]);
        application.configs.insert(name(&format!("c{index}")), config);
        application
    };
    let mut cluster = Cluster::new();
    for index in 0..65 {
        let transaction = cluster.checked(&with_config(index), EDITOR).expect("it fits");
        cluster.commit(&transaction);
    }
    let last = with_config(65);
    assert_fails(
        cluster.checked(&last, EDITOR).map(drop),
        ErrorCode::Exhausted,
        "configs and secrets",
    );
    cluster.checked(&last, ADMIN).expect("admins are exempt");
}

#[test]
fn unnamed_network_belongs_to_the_namespace() {
    let attached = with(|spec| spec.networks = [(name("back"), NetworkAttachment::default())].into());
    let mut application = application(&[("web", attached)]);
    application.networks.insert(name("back"), NetworkSpec::default());
    let mut cluster = Cluster::new();
    cluster.apply(&application);
    assert!(cluster.service("web").networks.contains_key("shop_back"));
}

#[test]
fn baseline_limits_block_io_only_for_paths_in_dev() {
    let throttling = |path: &str| {
        with(|spec| {
            let block_io = &mut spec.template.first_mut().resources.block_io;
            block_io.device_read_bps.insert(path.to_string(), 1 << 20);
        })
    };
    let mut cluster = Cluster::new();
    assert_fails(
        cluster.write("web", throttling("/root/.ssh"), EDITOR),
        ErrorCode::Denied,
        "outside /dev",
    );
    cluster
        .write("web", throttling("/dev/sda"), EDITOR)
        .expect("it is in /dev");
}

#[test]
fn slot_cannot_be_part_of_the_namespace_in_a_volume_name() {
    let mut cluster = Cluster::new();
    for volume in ["shop_{{.Task.Slot}}_data", "shop_eu{{.Task.Slot}}_data"] {
        assert_fails(
            cluster.write("web", mounting(volume), EDITOR),
            ErrorCode::Denied,
            "outside the namespace",
        );
    }
    cluster
        .write("web", mounting("shop_my_data.{{.Task.Slot}}"), EDITOR)
        .expect("the slot is in the key");
}

#[test]
fn later_namespace_does_not_share_a_volume_by_accident() {
    let mut cluster = Cluster::new();
    cluster
        .write("web", mounting("shop_eu_data"), EDITOR)
        .expect("shop_eu does not exist");
    cluster
        .write("each", mounting("shop_{{.Task.Slot}}"), EDITOR)
        .expect("the slot is the key");
    let later = |volume: &str| Application {
        namespace: name("shop_eu"),
        ..application(&[("db", mounting(volume))])
    };
    assert_fails(
        cluster.checked(&later("shop_eu_data"), ADMIN).map(drop),
        ErrorCode::Denied,
        "in use by namespace shop",
    );
    cluster.checked(&later("shop_eu_other"), ADMIN).expect("it is unused");
}

#[test]
fn later_namespace_does_not_share_a_network_by_accident() {
    let attached = |namespace: &str, key: &str| {
        let spec = with(|spec| spec.networks = [(name(key), NetworkAttachment::default())].into());
        let mut application = application(&[("web", spec)]);
        application.namespace = name(namespace);
        application.networks.insert(name(key), NetworkSpec::default());
        application
    };
    let mut cluster = Cluster::new();
    let transaction = cluster.checked(&attached("shop", "eu_back"), EDITOR);
    cluster.commit(&transaction.expect("shop_eu does not exist"));
    assert_fails(
        cluster.checked(&attached("shop_eu", "back"), ADMIN).map(drop),
        ErrorCode::Denied,
        "network 'shop_eu_back' is in use by namespace shop",
    );
    let unused = cluster.checked(&attached("shop_eu", "front"), ADMIN);
    unused.expect("it is unused");
}

#[test]
fn an_editors_build_gets_host_access_only_with_an_explicit_level() {
    let image = "gantry.local/shop/web:latest";
    let mut cluster = Cluster::new();
    let mut tag = gantry_model::object::TagRecord::clone(cluster.state.tag(IMAGE).unwrap());
    tag.reference = image.to_string();
    cluster.commit(&Transaction::new(
        Timestamp(1),
        vec![Op::put(gantry_state::Object::Tag(tag))],
    ));
    let mut web = spec();
    web.template.first_mut().spec.image = image.to_string();
    let options = web.image_pull.images.entry(image.to_string()).or_default();
    options.policy = gantry_model::container::PullPolicy::Build;
    cluster.write("web", web.clone(), EDITOR).unwrap();
    web.host_network = true;
    assert_fails(
        cluster.write("web", web.clone(), ADMIN),
        ErrorCode::Denied,
        "an editor may have built",
    );
    cluster.configure(Some(PodSecurityLevel::Privileged));
    cluster.write("web", web, ADMIN).unwrap();
}
