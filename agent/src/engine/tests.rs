//! Tests of standalone containers against fake drivers.

use std::sync::Arc;

use gantry_docker::filter::ContainerFilters;
use gantry_env::System;
use gantry_model::container::{Container, ContainerStatus, NetworkMembership, NetworkMode, RunSpec};
use gantry_model::spec::{PortMode, PortSpec, Protocol, Resources, RestartCondition, RestartPolicy, SwapLimit};
use gantry_model::{ByteSize, DurationMs, ErrorCode, MilliCpu, ReplicaId};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::command::{ContainerUpdate, Stop};
use super::store::RecordStore;
use super::testing::run_spec;
use super::{Engine, EngineDrivers, WaitCondition};
use crate::data_dir::Disk;
use crate::drivers::Images;
use crate::host::clock::Clock;
use crate::node::context::Shared;
use crate::node::lease::Lease;
use crate::node::outbox::StatusOutbox;
use crate::testing::machine::FakeHost;
use crate::testing::until;

/// The disk and fake drivers, which outlive agents.
struct Fixture {
    data: TempDir,
    run: TempDir,
    machine: FakeHost,
}

/// One run of an agent.
struct Agent {
    engine: Engine,
    machine: FakeHost,
    shutdown: CancellationToken,
}

impl Fixture {
    fn new() -> Self {
        Self {
            data: tempfile::tempdir().expect("a temp dir"),
            run: tempfile::tempdir().expect("a temp dir"),
            machine: FakeHost::new(),
        }
    }

    async fn start(&self) -> Agent {
        let shared = Arc::new(Shared {
            kubelet_dirs: crate::kubelet_dirs::KubeletDirs::private(self.data.path()),
            drivers: self.machine.drivers(),
            outbox: StatusOutbox::default(),
            disk: Disk::open(self.data.path(), self.run.path(), Default::default())
                .expect("the previous agent has exited"),
            clock: Clock::new(Arc::new(System)),
            cluster_view: Default::default(),
            ingress: Default::default(),
            connection_demand: Default::default(),
            trials: Default::default(),
            lease: Lease::open(self.run.path()),
            dynamic_info: Default::default(),
            evictions: Default::default(),
            node_shutdown: Default::default(),
            one_offs: Default::default(),
            demand: Default::default(),
            requests: tokio::sync::broadcast::Sender::new(crate::limits::REPLICA_REQUESTS_MAX),
            pod_data: Default::default(),
            pod_tokens: Default::default(),
            docker_sockets: Default::default(),
            volume_moves: Default::default(),
            volume_gate: Default::default(),
            csi: Default::default(),
            has_session: Default::default(),
            session_server: Default::default(),
            standalone: Default::default(),
            versions: Default::default(),
        });
        let machine = EngineDrivers {
            runtime: Arc::new(self.machine.clone()),
            bridge: Arc::new(self.machine.clone()),
            store: RecordStore::open(self.data.path()).expect("opened"),
            docker: Default::default(),
        };
        let shutdown = CancellationToken::new();
        let node = "alpha".to_string();
        let host = "alpha.local".to_string();
        let engine = Engine::open(shared, machine, Arc::new(System), node, host, shutdown.clone()).await;
        Agent {
            engine: engine.expect("opened"),
            machine: self.machine.clone(),
            shutdown,
        }
    }
}

impl Agent {
    async fn create(&self, spec: RunSpec) -> ReplicaId {
        self.try_create(spec).await.expect("created")
    }

    async fn try_create(&self, spec: RunSpec) -> Result<ReplicaId, gantry_model::ApiError> {
        let image = self
            .machine
            .ensure("", &spec.container)
            .await
            .expect("the image exists");
        self.engine.create(spec, image).await.map(|(id, _)| id)
    }

    async fn start(&self, name: &str) -> Result<(), gantry_model::ApiError> {
        let (id, entry) = self.engine.find(name)?;
        self.engine.start(id, &entry, None).await
    }

    async fn run(&self, spec: RunSpec) -> ReplicaId {
        let image = self
            .machine
            .ensure("", &spec.container)
            .await
            .expect("the image exists");
        let container = self.engine.run(spec, image).await.expect("created");
        assert_eq!(container.state.error, "", "started");
        container.id
    }

    fn container(&self, name: &str) -> Container {
        self.engine.inspect(name).expect("the container exists")
    }

    async fn until_status(&self, name: &str, status: ContainerStatus) {
        let what = format!("{name} is {}", status.as_str());
        until(&what, || {
            self.engine
                .inspect(name)
                .is_ok_and(|inspected| inspected.state.status == status)
        })
        .await;
    }

    async fn until_gone(&self, name: &str) {
        until(&format!("{name} is gone"), || self.engine.inspect(name).is_err()).await;
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.engine.finished().await;
    }
}

fn port(published: Option<u16>) -> PortSpec {
    PortSpec {
        target: 80,
        published,
        published_last: None,
        protocol: Protocol::Tcp,
        mode: PortMode::Host,
        host_ip: None,
        interface: None,
        name: None,
    }
}

fn restarting(name: &str, condition: RestartCondition) -> RunSpec {
    RunSpec {
        restart: RestartPolicy {
            condition,
            ..RestartPolicy::default()
        },
        ..run_spec(name)
    }
}

#[tokio::test]
async fn starting_record_wins_until_the_main_record_catches_up() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    let id = agent.create(run_spec("web")).await;
    agent.stop().await;
    let store = RecordStore::open(fixture.data.path()).expect("opened");
    let found = || store.load().expect("readable").pop().and_then(|(_, record)| record);
    let created = found().expect("the record exists");
    let mut starting = created.clone();
    super::testing::begin(&mut starting);
    store.save_starting(&starting).expect("written");
    assert_eq!(
        found().as_ref(),
        Some(&starting),
        "an agent killed now may have started the container"
    );

    let mut running = starting.clone();
    super::testing::started(&mut running);
    store.save(&running).expect("written");
    assert_eq!(found().as_ref(), Some(&running));
    let torn = store.container(id).join("starting.json");
    assert!(torn.exists());
    std::fs::write(torn, "{").expect("written");
    assert_eq!(found(), Some(running), "a power loss may corrupt the starting record");
}

#[tokio::test]
async fn create_start_stop_restart_and_remove() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    let spec = RunSpec {
        ports: vec![port(None)],
        ..run_spec("web")
    };
    let id = agent.create(spec).await;
    assert_eq!(agent.container("web").state.status, ContainerStatus::Created);
    assert_eq!(agent.machine.state().launches, 0);
    agent.start("web").await.expect("started");
    agent.start("web").await.expect("already running");
    let inspected = agent.container("web");
    assert_eq!(inspected.state.status, ContainerStatus::Running);
    assert!(
        inspected.address.is_some() && inspected.ports[0].published.is_some(),
        "{inspected:?}"
    );
    assert_eq!(agent.machine.state().published.len(), 1);

    let stopped = agent
        .engine
        .stop(&id.to_string()[..6], Stop::default(), false)
        .await
        .expect("stopped");
    assert_eq!(
        (stopped.state.status, stopped.state.exit_code),
        (ContainerStatus::Exited, Some(143))
    );
    assert_eq!(
        (stopped.address, stopped.ports.len()),
        (None, 0),
        "its address and ports are released"
    );
    assert!(agent.machine.state().bridged.is_empty() && agent.machine.state().published.is_empty());

    let again = agent
        .engine
        .stop("web", Stop::default(), true)
        .await
        .expect("restarted");
    assert_eq!(again.state.status, ContainerStatus::Running);
    let refused = agent
        .engine
        .remove("web", false, false)
        .await
        .expect_err("still running");
    assert!(
        refused.code == ErrorCode::Conflict && refused.hint.contains("--force"),
        "{refused}"
    );
    agent.engine.remove("web", true, false).await.expect("forced");
    assert!(agent.engine.inspect("web").is_err());
    let state = agent.machine.state();
    assert!(
        state.containers.is_empty() && state.bridged.is_empty(),
        "nothing is left"
    );
    assert!(
        state.volumes_kept.contains(&id),
        "anonymous volumes are kept by default"
    );
    drop(state);
    assert!(!fixture.data.path().join("containers").join(id.to_string()).exists());
}

#[tokio::test]
async fn names_are_unique_generated_and_renamable() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    agent.create(run_spec("web")).await;
    let taken = agent.try_create(run_spec("web")).await.expect_err("taken");
    assert!(
        taken.code == ErrorCode::Conflict && taken.hint.contains("gantry rm web"),
        "{taken}"
    );
    let unnamed = agent
        .create(RunSpec {
            name: None,
            ..run_spec("x")
        })
        .await;
    let name = agent.container(&unnamed.to_string()).name;
    assert!(name.contains('_'), "{name}");
    let renamed = agent.engine.rename("web", "shop").await.expect("renamed");
    assert_eq!(renamed.name, "shop");
    agent.create(run_spec("web")).await;
    assert_eq!(
        agent.engine.rename("web", "shop").await.expect_err("taken").code,
        ErrorCode::Conflict
    );
    for invalid in ["-x", "a", "a b", &ReplicaId(5).to_string()] {
        assert!(agent.try_create(run_spec(invalid)).await.is_err(), "{invalid}");
    }
}

#[tokio::test]
async fn auto_remove_deletes_the_container_and_frees_its_name() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    let spec = RunSpec {
        auto_remove: true,
        ..run_spec("once")
    };
    let id = agent.run(spec.clone()).await;
    let waiting = agent.engine.wait(&id.to_hex(), WaitCondition::Removed).expect("found");
    let next_exit = agent.engine.wait(&id.to_short_hex(), WaitCondition::NextExit);
    agent.machine.exit(id.0, 3);
    assert_eq!(waiting.await.expect("exited").exit_code, Some(3));
    agent.until_gone("once").await;
    let state = next_exit.expect("found").await.expect("exited");
    assert_eq!(state.exit_code, Some(3), "a wait that is polled late misses nothing");
    assert!(agent.machine.state().volumes_removed.contains(&id));
    agent.run(spec.clone()).await;
    let restarted = agent
        .engine
        .stop("once", Stop::default(), true)
        .await
        .expect("restarted");
    assert_eq!(agent.container("once").id, restarted.id, "a restart keeps the name");
    agent.machine.exit(restarted.id.0, 0);
    agent.until_gone("once").await;
    // No caller would retry after a transient kernel error.
    let id = agent.run(spec.clone()).await;
    agent.machine.state().release_failures = 2;
    agent.machine.exit(id.0, 0);
    until("it is removed", || agent.machine.state().containers.is_empty()).await;
    agent.run(spec).await;
    let both = RunSpec {
        auto_remove: true,
        ..restarting("both", RestartCondition::Any)
    };
    assert_eq!(
        agent.try_create(both).await.expect_err("conflicting options").code,
        ErrorCode::Invalid
    );
}

#[tokio::test]
async fn auto_remove_container_is_gone_when_its_failed_start_returns() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    agent.machine.state().launch_fails = Some(127);
    // The retry delays the removal.
    agent.machine.state().release_failures = 1;
    let spec = RunSpec {
        auto_remove: true,
        ..run_spec("once")
    };
    let id = agent.create(spec).await;
    agent.start("once").await.expect_err("the program is missing");
    assert!(agent.engine.inspect(&id.to_string()).is_err());
    assert!(agent.machine.state().volumes_removed.contains(&id));
}

#[tokio::test]
async fn failed_exec_reports_the_docker_exit_status() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    agent.machine.state().launch_fails = Some(127);
    let spec = RunSpec {
        ports: vec![port(Some(8080))],
        ..run_spec("typo")
    };
    let id = agent.create(spec).await;
    let error = agent.start("typo").await.expect_err("the program is missing");
    assert!(error.reason.contains("no such program"), "{error}");
    until("its network is released", || agent.machine.state().bridged.is_empty()).await;
    assert!(agent.machine.state().published.is_empty(), "its port is unpublished");
    let inspected = agent.container("typo");
    assert_eq!(
        (inspected.state.status, inspected.state.exit_code),
        (ContainerStatus::Created, Some(127))
    );
    agent.machine.state().launch_fails = None;
    agent.start("typo").await.expect("the program exists now");
    assert_eq!(agent.container("typo").id, id);
}

#[tokio::test]
async fn restart_policy_applies_until_a_manual_stop() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    let id = agent.run(restarting("loop", RestartCondition::OnFailure)).await;
    for round in 1..=2u32 {
        agent.machine.exit(id.0, 1);
        until("it is restarted", || agent.machine.state().launches == round + 1).await;
        agent.until_status("loop", ContainerStatus::Running).await;
    }
    assert_eq!(agent.container("loop").state.restarts, 2);
    agent.machine.exit(id.0, 1);
    agent.until_status("loop", ContainerStatus::Restarting).await;
    let stopped = agent
        .engine
        .stop("loop", Stop::default(), false)
        .await
        .expect("stopped");
    assert_eq!(stopped.state.status, ContainerStatus::Exited);
    agent.start("loop").await.expect("started");
    agent.engine.kill("loop", nix::libc::SIGKILL).await.expect("killed");
    assert_eq!(agent.container("loop").state.status, ContainerStatus::Exited);
    let dead = agent.engine.kill("loop", 15).await.expect_err("not running");
    assert_eq!(dead.code, ErrorCode::Conflict);
}

#[tokio::test]
async fn ignored_stop_signal_is_followed_by_kill_after_the_grace_period() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    agent.machine.state().ignores_signals = true;
    agent.run(run_spec("stubborn")).await;
    let stop = Stop {
        grace: Some(DurationMs(20)),
        signal: Some(12),
    };
    let stopped = agent.engine.stop("stubborn", stop, false).await.expect("stopped");
    assert_eq!(stopped.state.exit_code, Some(137));
    let inspected = agent.container("stubborn");
    let container = agent.machine.container(inspected.id.0).expect("its state is retained");
    assert_eq!(container.signals, [12]);
}

#[tokio::test]
async fn pause_changes_the_status_and_invalid_transitions_are_rejected() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    agent.run(run_spec("web")).await;
    assert!(agent.engine.freeze("web", false).await.is_err(), "it is not frozen");
    let frozen = agent.engine.freeze("web", true).await.expect("frozen");
    assert_eq!(frozen.state.status, ContainerStatus::Paused);
    assert!(agent.start("web").await.is_err());
    let stopped = agent.engine.stop("web", Stop::default(), false).await.expect("stopped");
    assert_eq!(stopped.state.status, ContainerStatus::Exited);
    assert!(
        agent.machine.state().frozen.is_empty(),
        "it was thawed to handle the signal"
    );
}

#[tokio::test]
async fn next_agent_adopts_running_containers_and_applies_restart_policies() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    let published = RunSpec {
        ports: vec![port(Some(65_001))],
        ..run_spec("kept")
    };
    let kept = agent.run(published).await;
    let lost = agent.run(run_spec("lost")).await;
    let always = agent.run(restarting("always", RestartCondition::Any)).await;
    let unless = RunSpec {
        unless_stopped: true,
        ..restarting("unless", RestartCondition::Any)
    };
    agent.run(unless).await;
    agent
        .engine
        .stop("unless", Stop::default(), false)
        .await
        .expect("stopped");
    let once = agent
        .run(RunSpec {
            auto_remove: true,
            ..run_spec("once")
        })
        .await;
    let address = agent.container("kept").address;
    agent.stop().await;
    // A reboot would remove all containers. Here two vanish and one exits while the agent is down.
    fixture.machine.state().containers.remove(&lost);
    fixture.machine.state().containers.remove(&always);
    fixture.machine.exit(once.0, 0);
    let launches = fixture.machine.state().launches;

    let agent = fixture.start().await;
    until("the always-restart container is started", || {
        fixture.machine.state().launches > launches
    })
    .await;
    agent.until_status("always", ContainerStatus::Running).await;
    agent.until_status("kept", ContainerStatus::Running).await;
    agent.until_status("lost", ContainerStatus::Exited).await;
    agent.until_gone("once").await;
    assert_eq!(agent.container("lost").state.exit_code, Some(255));
    assert_eq!(agent.container("unless").state.status, ContainerStatus::Exited);
    assert_eq!(agent.container("kept").address, address);
    assert_eq!(fixture.machine.state().launches, launches + 1, "only one was started");
    let clash = RunSpec {
        ports: vec![port(Some(65_001))],
        ..run_spec("late")
    };
    agent.create(clash).await;
    let refused = agent.start("late").await.expect_err("the port is taken");
    assert!(refused.reason.contains("container kept"), "{refused}");
    agent.machine.exit(kept.0, 0);
    agent.until_status("kept", ContainerStatus::Exited).await;
    until("the port is free", || agent.machine.state().published.is_empty()).await;
    agent.start("late").await.expect("free");
}

#[tokio::test]
async fn list_is_filtered_and_prune_removes_stopped_containers() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    agent.run(run_spec("up")).await;
    agent.create(run_spec("made")).await;
    let names = |all, filters: &[&str]| {
        let texts: Vec<String> = filters.iter().map(ToString::to_string).collect();
        let created_at = |name: &str| agent.engine.inspect(name).map(|found| found.created_at);
        let filters =
            ContainerFilters::parse(&texts, agent.engine.context().shared.clock.now(), created_at).expect("valid");
        let mut names: Vec<_> = filters
            .select(agent.engine.list(), all)
            .into_iter()
            .map(|inspected| inspected.name)
            .collect();
        names.sort();
        names
    };
    assert_eq!(names(false, &[]), ["up"]);
    assert_eq!(names(true, &[]), ["made", "up"]);
    assert_eq!(names(false, &["status=created"]), ["made"]);
    let removed = agent.engine.prune(&ContainerFilters::default()).await.expect("pruned");
    assert_eq!(removed.len(), 1);
    assert_eq!(names(true, &[]), ["up"]);
}

#[tokio::test]
async fn unknown_networks_and_those_of_stopped_containers_are_rejected() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    let with = |name: &str, network| RunSpec {
        network,
        ..run_spec(name)
    };
    agent
        .create(with(
            "one",
            NetworkMode::Own(vec![NetworkMembership::new("shop_default")]),
        ))
        .await;
    let unknown = agent.start("one").await.expect_err("no server has sent the network");
    assert!(unknown.reason.contains("no server is reachable"), "{unknown}");
    agent
        .create(with("two", NetworkMode::Container("missing".into())))
        .await;
    assert!(agent.start("two").await.is_err());
    agent.create(run_spec("resting")).await;
    agent
        .create(with("three", NetworkMode::Container("resting".into())))
        .await;
    let refused = agent.start("three").await.expect_err("not running");
    assert!(refused.reason.contains("is not running"), "{refused}");
    agent.start("resting").await.expect("started");
    agent.start("three").await.expect("joined");
    assert_eq!(agent.container("three").address, None);
}

#[tokio::test]
async fn container_disconnects_from_and_connects_to_networks() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    let web = RunSpec {
        ports: vec![port(Some(65_002))],
        ..run_spec("web")
    };
    agent.run(web).await;
    let bridge = || NetworkMembership::new("bridge");
    let refused = agent
        .engine
        .connect("web", bridge())
        .await
        .expect_err("already connected");
    assert!(
        refused.reason.contains("is already connected to network bridge"),
        "{refused}"
    );
    let gone = agent.engine.disconnect("web", "bridge".into()).await.expect("left");
    assert_eq!((gone.address, gone.spec.network), (None, NetworkMode::Own(Vec::new())));
    assert!(agent.machine.state().published.is_empty());
    let unknown = agent.engine.disconnect("web", "bridge".into()).await;
    assert_eq!(unknown.expect_err("not connected").code, ErrorCode::NotFound);
    let back = agent.engine.connect("web", bridge()).await.expect("joined");
    assert!(
        back.address.is_some() && back.addresses.contains_key("bridge"),
        "{back:?}"
    );
    assert_eq!(agent.machine.state().published.len(), 1);
    // The second command sees the result of the first.
    let (left, joined) = tokio::join!(
        agent.engine.disconnect("web", "bridge".into()),
        agent.engine.connect("web", bridge())
    );
    assert!(left.is_ok() && joined.is_ok(), "{left:?} {joined:?}");
    assert!(agent.container("web").address.is_some());
    agent.engine.stop("web", Stop::default(), false).await.expect("stopped");
    let stopped = agent
        .engine
        .connect("web", NetworkMembership::new("shop_default"))
        .await
        .expect("recorded");
    assert_eq!(stopped.spec.network.memberships().len(), 2);
    let host = RunSpec {
        network: NetworkMode::Host,
        ..run_spec("host")
    };
    agent.run(host).await;
    assert!(agent.engine.connect("host", bridge()).await.is_err());
}

#[tokio::test]
async fn limits_and_policy_can_be_updated_while_running() {
    let fixture = Fixture::new();
    let agent = fixture.start().await;
    let id = agent.run(run_spec("web")).await;
    let policy = restarting("x", RestartCondition::Any).restart;
    let pids = Resources {
        pids_limit: Some(7),
        memory_limit: Some(ByteSize::mib(64)),
        memory_swap_limit: Some(SwapLimit::Total(ByteSize::mib(64))),
        ..Resources::default()
    };
    let changes = ContainerUpdate {
        resources: Some(pids.clone()),
        restart: Some((policy.clone(), true)),
        ..ContainerUpdate::default()
    };
    let updated = agent.engine.update("web", changes).await.expect("updated");
    assert_eq!((&updated.spec.resources, &updated.spec.restart), (&pids, &policy));
    assert!(updated.spec.unless_stopped);
    assert_eq!(agent.machine.state().limits.get(&id), Some(&pids));

    let limited = |resources| ContainerUpdate {
        resources: Some(resources),
        ..ContainerUpdate::default()
    };
    let cpus = Resources {
        cpu_limit: Some(MilliCpu(500)),
        ..Resources::default()
    };
    let updated = agent.engine.update("web", limited(cpus)).await.expect("updated");
    let both = Resources {
        cpu_limit: Some(MilliCpu(500)),
        ..pids
    };
    assert_eq!(updated.spec.resources, both, "unspecified limits are unchanged");
    assert_eq!(agent.machine.state().limits.get(&id), Some(&both));
    let memory = Resources {
        memory_limit: Some(ByteSize::mib(128)),
        ..Resources::default()
    };
    let refused = agent
        .engine
        .update("web", limited(memory))
        .await
        .expect_err("the swap limit is too low");
    assert!(refused.hint.contains("--memory-swap"), "{refused}");
    assert_eq!(agent.container("web").spec.resources, both);
    let unlimited = ContainerUpdate {
        removes_cpu_limit: true,
        ..ContainerUpdate::default()
    };
    agent.engine.update("web", unlimited).await.expect("updated");
    let expected = Resources {
        cpu_limit: None,
        ..both
    };
    assert_eq!(agent.machine.state().limits.get(&id), Some(&expected));
}
