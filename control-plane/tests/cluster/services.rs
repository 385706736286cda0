//! Applying, scaling, updating and deleting applications with fake agents.

use std::collections::BTreeSet;
use std::time::Duration;

use gantry_model::object::{Replica, RolloutState, Service, ServiceStatus};
use gantry_model::spec::{Application, ContainerSpec, Mode, NetworkAttachment, ServiceSpec};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_proto::Convert;
use gantry_proto::api::Kind;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::resources_client::ResourcesClient;
use gantry_proto::api::{
    ApplyReply, ApplyRequest, DeleteServicesRequest, ListRequest, NamedImage, PlanReply, PlanRequest,
    ScaleServiceRequest, SetTagsRequest, UpdateServiceRequest, change,
};
use gantry_rpc::{Idempotency, WithLimits};

use crate::agent::{FakeAgent, IMAGE, IMAGE_DIGEST};
use crate::servers::{Cluster, DEADLINE};

fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

pub fn application(replicas: u32, image: &str) -> Application {
    let spec: ServiceSpec = serde_json::from_value(serde_json::json!({
        "mode": Mode::Replicated { replicas },
        "template": { "containers": [{ "name": "main", "spec": ContainerSpec { image: image.into(), ..ContainerSpec::default() } }] },
        "networks": { "default": NetworkAttachment { network: "shop_default".into(), ..Default::default() } },
        "ports": [{ "target": 80, "published": 8080, "protocol": "tcp", "mode": "ingress" }],
    }))
    .expect("a valid spec");
    Application {
        namespace: name("shop"),
        services: [(name("web"), spec)].into(),
        networks: Default::default(),
        volumes: Default::default(),
        configs: Default::default(),
        secrets: Default::default(),
        keep_replicas: Default::default(),
        unselected: Default::default(),
    }
}

pub fn request(application: &Application) -> ApplyRequest {
    ApplyRequest {
        application: Some(application.to_proto()),
        ..ApplyRequest::default()
    }
}

impl Cluster {
    pub async fn apply(&self, application: &Application) -> Result<ApplyReply, ApiError> {
        let request = request(application);
        self.pool
            .call(Idempotency::Idempotent, |channel| {
                let request = request.clone();
                async move { ClusterClient::new(channel).with_limits().apply(request).await }
            })
            .await
    }

    async fn replicas(&self) -> Vec<Replica> {
        let decode = |spec| match spec {
            Spec::Replica(message) => Replica::from_proto(message).expect("a valid replica"),
            other => panic!("{other:?} is not a replica"),
        };
        self.list(Kind::Replica).await.into_iter().map(decode).collect()
    }

    async fn service(&self) -> Option<Service> {
        match self.list(Kind::Service).await.into_iter().next()? {
            Spec::Service(message) => Some(Service::from_proto(message).expect("a valid service")),
            other => panic!("{other:?} is not a service"),
        }
    }

    pub async fn ready(&self, wanted: usize) -> Vec<Replica> {
        let mut last = Vec::new();
        let waited = tokio::time::timeout(DEADLINE, async {
            loop {
                last = self.replicas().await;
                let ready = last.iter().filter(|replica| replica.is_endpoint()).count();
                if ready == wanted && last.iter().filter(|replica| replica.is_active()).count() == wanted {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        assert!(
            waited.await.is_ok(),
            "{wanted} replicas should be ready, but: {last:#?}"
        );
        last
    }
}

pub async fn with_agents(servers: usize, agents: usize) -> (Cluster, Vec<FakeAgent>) {
    let cluster = Cluster::start(servers).await;
    let addresses: Vec<String> = cluster
        .servers
        .iter()
        .map(|server| server.address.to_string())
        .collect();
    let mut started = Vec::new();
    for index in 0..agents {
        let token = cluster.report.agent_token.clone();
        started.push(FakeAgent::start(addresses.clone(), &token, &format!("node{index}")).await);
    }
    let nodes = u32::try_from(agents).expect("a few agents");
    cluster.until(|status| status.nodes_ready == nodes).await;
    let image = tokio::time::timeout(DEADLINE, async {
        let tag = NamedImage {
            reference: IMAGE.into(),
            digest: IMAGE_DIGEST.into(),
        };
        let request = SetTagsRequest {
            tags: vec![tag],
            only_new: false,
            pulled: None,
        };
        let set_tags = |channel| {
            let request = request.clone();
            async move { ClusterClient::new(channel).with_limits().set_tags(request).await }
        };
        while cluster.pool.call(Idempotency::Idempotent, &set_tags).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    image.await.expect("the agents report their image");
    (cluster, started)
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_is_idempotent_and_scaling_keeps_the_revision() {
    let (cluster, agents) = with_agents(1, 2).await;
    let reply = cluster.apply(&application(3, "app:v1")).await.expect("apply succeeds");
    assert_eq!(reply.changes[0].action(), change::Action::Create);
    let replicas = cluster.ready(3).await;
    let nodes: BTreeSet<_> = replicas.iter().filter_map(|replica| replica.node).collect();
    assert_eq!(nodes.len(), 2, "both nodes are used");

    let again = cluster.apply(&application(3, "app:v1")).await.expect("apply succeeds");
    assert_eq!(again.changes[0].action(), change::Action::Unchanged);

    let scale = ScaleServiceRequest {
        namespace: "shop".into(),
        service: "web".into(),
        replicas: 7,
        until_apply: false,
    };
    let call = |channel| {
        let scale = scale.clone();
        async move { ClusterClient::new(channel).with_limits().scale_service(scale).await }
    };
    cluster
        .pool
        .call(Idempotency::Idempotent, call)
        .await
        .expect("scale succeeds");
    cluster.ready(7).await;
    assert_eq!(cluster.service().await.map(|service| service.revision), Some(1));
    for agent in &agents {
        agent
            .until(|received| received.services.get("web").is_some_and(|web| web.endpoints.len() == 7))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_replaces_all_replicas_without_stopping_routed_ones() {
    let (cluster, agents) = with_agents(3, 3).await;
    cluster.apply(&application(4, "app:v1")).await.expect("apply succeeds");
    let before: Vec<_> = cluster.ready(4).await.iter().map(|replica| replica.id).collect();
    let update = UpdateServiceRequest {
        namespace: "shop".into(),
        service: "web".into(),
        environment: vec!["VERSION=2".into()],
        update_config: Some(
            gantry_model::spec::UpdateConfig {
                parallelism: 2,
                monitor: gantry_model::DurationMs(50),
                ..gantry_model::spec::UpdateConfig::default()
            }
            .to_proto(),
        ),
        ..UpdateServiceRequest::default()
    };
    let call = |channel| {
        let update = update.clone();
        async move { ClusterClient::new(channel).with_limits().update_service(update).await }
    };
    cluster
        .pool
        .call(Idempotency::NonIdempotent, call)
        .await
        .expect("update succeeds");
    let leader = cluster.leader().await;
    let mut cluster = cluster;
    cluster.servers[leader].stop().await;
    let done = tokio::time::timeout(DEADLINE, async {
        loop {
            let service = cluster.service().await;
            let rollout = service.and_then(|service| service.rollout);
            if rollout.is_some_and(|rollout| rollout.state == RolloutState::Completed) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    assert!(
        done.await.is_ok(),
        "rollout did not complete: {:#?} {:#?}",
        cluster.service().await,
        cluster.replicas().await
    );
    let after = cluster.ready(4).await;
    assert!(
        after
            .iter()
            .filter(|replica| replica.is_active())
            .all(|replica| !before.contains(&replica.id))
    );
    for agent in &agents {
        let received = agent.received.lock().expect("no panic");
        assert_eq!(received.stopped_while_routed, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_service_removes_all_its_state() {
    let (cluster, agents) = with_agents(1, 2).await;
    cluster.apply(&application(2, "app:v1")).await.expect("apply succeeds");
    cluster.ready(2).await;
    let request = DeleteServicesRequest {
        namespace: "shop".into(),
        services: Vec::new(),
        of_manifest: false,
        ..Default::default()
    };
    let call = |channel| {
        let request = request.clone();
        async move { ClusterClient::new(channel).with_limits().delete(request).await }
    };
    cluster
        .pool
        .call(Idempotency::Idempotent, call)
        .await
        .expect("delete succeeds");
    let gone = tokio::time::timeout(DEADLINE, async {
        while cluster.service().await.is_some() || !cluster.replicas().await.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    assert!(
        gone.await.is_ok(),
        "{:#?} {:#?}",
        cluster.service().await,
        cluster.replicas().await
    );
    // Agents receive the deletion after the servers.
    for agent in &agents {
        agent
            .until(|received| received.replicas.is_empty() && received.services.is_empty())
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_rescheduled_when_heartbeats_stop() {
    let (cluster, mut agents) = with_agents(1, 2).await;
    cluster.apply(&application(4, "app:v1")).await.expect("apply succeeds");
    cluster.ready(4).await;
    drop(agents.pop());
    cluster.until(|status| status.nodes_down == 1).await;
    // The node is marked down before its replicas are replaced.
    let moved = tokio::time::timeout(DEADLINE, async {
        loop {
            let replicas = cluster.ready(4).await;
            let active = replicas.iter().filter(|replica| replica.is_active());
            let nodes: BTreeSet<_> = active.filter_map(|replica| replica.node).collect();
            if nodes.len() == 1 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    assert!(
        moved.await.is_ok(),
        "replicas did not move to the remaining node: {:#?}",
        cluster.replicas().await
    );
}

/// Fake agents serve no API, so every attempt to pull fails.
#[tokio::test(flavor = "multi_thread")]
async fn pull_is_retried_by_the_next_leader_and_ends_when_the_image_arrives() {
    let (mut cluster, _agents) = with_agents(3, 1).await;
    cluster.apply(&application(1, "app:v2")).await.expect("apply succeeds");
    let attempts = until_status(&cluster, |service, _| service.pull.attempts > 0)
        .await
        .pull
        .attempts;
    let leader = cluster.leader().await;
    cluster.servers[leader].stop().await;
    until_status(&cluster, |service, status| {
        service.pull.attempts > attempts && status.summary.contains("pulling image app:v2, attempt")
    })
    .await;
    let tag = NamedImage {
        reference: "app:v2".into(),
        digest: IMAGE_DIGEST.into(),
    };
    let request = SetTagsRequest {
        tags: vec![tag],
        only_new: false,
        pulled: None,
    };
    let set_tags = |channel| {
        let request = request.clone();
        async move { ClusterClient::new(channel).with_limits().set_tags(request).await }
    };
    let tagged = cluster.pool.call(Idempotency::Idempotent, set_tags).await;
    tagged.expect("a node has the image");
    let service = until_status(&cluster, |_, status| status.is_converged()).await;
    assert_eq!((service.revision, service.next_pull()), (1, None));
}

/// Waits until the only service and its current status satisfy the predicate.
async fn until_status(cluster: &Cluster, predicate: impl Fn(&Service, &ServiceStatus) -> bool) -> Service {
    let list = |channel| async move {
        let request = ListRequest {
            kind: Kind::Service.into(),
            ..ListRequest::default()
        };
        ResourcesClient::new(channel).list(request).await
    };
    let polling = async {
        loop {
            let page = cluster
                .pool
                .call(Idempotency::Idempotent, list)
                .await
                .unwrap_or_default();
            if let Some(resource) = page.resources.into_iter().next()
                && let (Some(Spec::Service(service)), Some(status)) = (resource.spec, resource.service_status)
            {
                let service = Service::from_proto(service).expect("a valid service");
                let status = ServiceStatus::from_proto(status).expect("a valid status");
                if status.observed_generation == service.generation() && predicate(&service, &status) {
                    return service;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(DEADLINE, polling)
        .await
        .expect("the status is reached")
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_apply_is_rejected_atomically() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let rejected = cluster
        .apply(&application(1, "gantry.local/shop/nothing:here"))
        .await
        .expect_err("the image cannot be pulled");
    assert_eq!(rejected.code, ErrorCode::NotFound);
    assert!(
        rejected.reason.contains("nothing:here") && !rejected.hint.is_empty(),
        "{rejected}"
    );
    assert!(cluster.service().await.is_none(), "nothing is partially applied");

    cluster.apply(&application(1, "app:v1")).await.expect("apply succeeds");
    let mut other = application(1, "app:v1");
    other.namespace = name("other");
    let rejected = cluster.apply(&other).await.expect_err("the port is taken");
    assert_eq!(rejected.code, ErrorCode::Conflict);
    assert!(
        rejected.reason.contains("8080") && rejected.reason.contains("shop/web"),
        "{rejected}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_shows_placements_without_changing_state() {
    let (cluster, _agents) = with_agents(1, 2).await;
    let request = PlanRequest {
        application: request(&application(4, "app:v1")).application,
        headroom: true,
        without_nodes: vec!["node0".to_string()],
        ..PlanRequest::default()
    };
    let call = |channel| {
        let request = request.clone();
        async move { ClusterClient::new(channel).with_limits().plan(request).await }
    };
    let plan: PlanReply = cluster
        .pool
        .call(Idempotency::Idempotent, call)
        .await
        .expect("plan succeeds");
    assert_eq!(plan.placements.iter().map(|placement| placement.count).sum::<u32>(), 4);
    assert!(
        plan.placements
            .iter()
            .all(|placement| placement.node.starts_with("node")),
        "{plan:?}"
    );
    let on = |node: &str| {
        plan.placements
            .iter()
            .filter(|placement| placement.node == node)
            .map(|placement| placement.count)
            .sum::<u32>()
    };
    let [impact] = plan.removal_impacts.as_slice() else {
        panic!("{plan:?}")
    };
    assert_eq!(
        (impact.service.as_str(), impact.moved, impact.unschedulable),
        ("web", on("node0"), 0)
    );
    assert!(
        impact.moved > 0 && plan.headroom.len() == 1 && plan.headroom[0].additional > 0,
        "{plan:?}"
    );
    assert!(cluster.service().await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_concurrent_apply_gets_the_port() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let rival = |number| Application {
        namespace: name(&format!("shop{number}")),
        ..application(1, "app:v1")
    };
    let rivals: Vec<Application> = (0..8).map(rival).collect();
    let results = futures::future::join_all(rivals.iter().map(|rival| cluster.apply(rival))).await;
    let errors: Vec<ApiError> = results.into_iter().filter_map(Result::err).collect();
    assert_eq!(errors.len(), 7, "{errors:?}");
    assert!(
        errors
            .iter()
            .all(|error| error.reason.contains("port 8080/tcp is already published by")),
        "{errors:?}"
    );
}

/// A busy controller schedules the replica in a separate entry, so this may take several attempts.
#[tokio::test(flavor = "multi_thread")]
async fn scale_up_is_scheduled_in_the_same_raft_entry() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let mut was_scheduled_inline = false;
    for count in 1..=8 {
        cluster
            .apply(&application(count, "app:v1"))
            .await
            .expect("apply succeeds");
        let replicas = cluster.ready(count as usize).await;
        let listed = cluster
            .admin()
            .cluster()
            .list_events(gantry_proto::api::EventsRequest::default())
            .await;
        let events = listed.expect("read events").into_inner().events.into_iter();
        let updated_at = events
            .filter(|event| event.kind == "updated")
            .map(|event| gantry_model::Timestamp(event.at_ms))
            .max();
        was_scheduled_inline |= replicas.iter().any(|replica| replica.assigned_at.get() == updated_at);
    }
    assert!(was_scheduled_inline);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_several_concurrent_creations_succeeds() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let create = async |replicas: u32| {
        let request = ApplyRequest {
            create_only: true,
            ..request(&application(replicas, IMAGE))
        };
        let reply = cluster.pool.call(Idempotency::NonIdempotent, |channel| {
            let request = request.clone();
            async move { ClusterClient::new(channel).with_limits().apply(request).await }
        });
        reply.await.err().map(|error| error.code)
    };
    let (first, second, third) = tokio::join!(create(1), create(2), create(3));
    let refusals: Vec<ErrorCode> = [first, second, third].into_iter().flatten().collect();
    assert_eq!(refusals, [ErrorCode::AlreadyExists; 2]);
}
