//! `Cluster.WatchWorkloads`, from which an agent serves the Docker socket of a replica, and who may mount that socket.
//!
//! **Invariant:** permissions are evaluated on the state that a message is computed from.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gantry_auth::resource::{REPLICAS, REPLICAS_EXEC, SERVICES, SERVICES_LABELS};
use gantry_auth::verb::{CREATE, GET, UPDATE, WATCH};
use gantry_auth::{Attributes, Authorizer, Scope};
use gantry_model::object::{RevisionRecord, Service};
use gantry_model::resource::Kind;
use gantry_model::spec::{Environment, ProbeAction, ServiceSpec};
use gantry_model::system_ports::host_of;
use gantry_model::{ApiError, Name, ReplicaId};
use gantry_proto::api::watch_workloads_request::Mode;
use gantry_proto::{Convert, api};
use gantry_raft::Topic;
use gantry_state::{Key, Op, State, Table, Transaction};
use tonic::Status;

use crate::context::confidential::{may_reveal, public_replica, with_public_rollout};
use crate::context::current_call::Call;
use crate::context::watch_engine::{Follower, Outbox, ResponseStream, Wake, offload, ticks};
use crate::context::{Context, OpenWatch};

/// What a message depends on. Revisions, and the names of nodes and images, change only together with these.
const TOPICS: &[Topic] = &[
    Topic::Table(Table::Service),
    Topic::Table(Table::Replica),
    Topic::Resources(Kind::Role),
    Topic::Resources(Kind::RoleBinding),
];

/// Interval at which a stream checks the quorum.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The pause of a stream after a change, and its increase per object. The changes during the pause become one message.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_PER_OBJECT: Duration = Duration::from_micros(100);

/// Checks that the caller has the permissions of a service's Docker socket and store, if it decides what runs in that service, and those
/// for what the service makes other services do. Many methods write a service, so this is checked on their transaction.
pub(super) fn check_credentials(call: &Call, state: &State, transaction: &Transaction) -> Result<(), ApiError> {
    for service in transaction.ops.iter().filter_map(Op::service) {
        let stored = state.service(service.owner.unwrap_or(service.id));
        let is_changed = || stored.is_none_or(|stored| stored.spec.template != service.spec.template);
        if service.spec.may_have_docker_socket() && is_changed() {
            Authorizer::new(state.rbac()).check_docker_socket(&call.principal, &service.namespace)?;
        }
        if service.spec.template.has_kubernetes_store() && is_changed() {
            Authorizer::new(state.rbac()).check_kubernetes_store(&call.principal, &service.namespace)?;
        }
        let before = stored.map(|stored| &*stored.spec);
        for permission in permissions_on_others(&service.namespace, before, &service.spec) {
            Authorizer::new(state.rbac()).authorize(&call.principal, &permission)?;
        }
    }
    Ok(())
}

/// Returns what a change of a spec requires on other services. The command of a metric runs in the replicas of its source, and the test
/// of a trial runs with the secrets of its job.
fn permissions_on_others(namespace: &Name, before: Option<&ServiceSpec>, after: &ServiceSpec) -> Vec<Attributes> {
    let scope = Scope::of(namespace.as_str());
    let mut permissions = Vec::new();
    if let Some(metric) = after.metric_target()
        && matches!(metric.action, ProbeAction::Exec(_))
        && before.and_then(ServiceSpec::metric_target) != Some(metric)
    {
        permissions.push(Attributes::new(CREATE, REPLICAS_EXEC, scope.clone()));
    }
    if let Some(job) = test_of(after)
        && before.and_then(test_of) != Some(job)
    {
        permissions.push(Attributes::new(UPDATE, SERVICES, scope).named(job.as_str()));
    }
    permissions
}

fn test_of(spec: &ServiceSpec) -> Option<&Name> {
    spec.update.batches()?.trial.test.as_ref()
}

/// Starts a stream for the current call.
///
/// # Errors
/// Fails without a quorum.
pub async fn watch(
    context: &Arc<Context>,
    request: &api::WatchWorkloadsRequest,
) -> Result<ResponseStream<api::Workloads>, ApiError> {
    let mode = request.mode();
    let mut stream = Stream {
        context: context.clone(),
        call: Call::required()?,
        replica: None,
        follower: Follower::new(context, TOPICS),
        sent: Arc::default(),
        registrations: BTreeMap::new(),
    };
    let state = context.raft.linearizable().await?;
    let named = request.replica.parse().ok().and_then(|id| state.replica(id));
    let namespace = stream.call.principal.docker_socket_namespace();
    let own = named.filter(|replica| namespace == Some(replica.namespace.as_str()));
    stream.replica = own.map(|replica| replica.id);
    Ok(Outbox::spawn(1, |outbox| stream.run(mode, state, outbox)))
}

struct Stream {
    context: Arc<Context>,
    call: Arc<Call>,
    /// The replica whose Docker socket the caller is.
    replica: Option<ReplicaId>,
    follower: Follower,
    /// The state revision up to which every change has been sent.
    sent: Arc<AtomicU64>,
    /// What drains wait for, by namespace.
    registrations: BTreeMap<Name, Arc<OpenWatch>>,
}

impl Stream {
    async fn run(mut self, mode: Mode, mut state: State, outbox: Outbox<api::Workloads>) -> Result<(), Status> {
        let mut heartbeats = ticks(HEARTBEAT_INTERVAL);
        let mut sent_versions = None;
        loop {
            let services = readable_services(&self.call, &state);
            if mode != Mode::Unspecified {
                self.register(&services);
            }
            let versions = versions(&state, &services);
            let count = versions.len();
            if sent_versions.as_ref() != Some(&versions) {
                let message = offload(count, || render(&self.call, &state, &services));
                outbox.send(message).await?;
            }
            sent_versions = Some(versions);
            self.sent.store(state.revision(), Ordering::Relaxed);
            drop(services);
            drop(state);
            if mode == Mode::Unspecified {
                return Ok(());
            }
            tokio::time::sleep(PAUSE_MIN + PAUSE_PER_OBJECT * u32::try_from(count).unwrap_or(u32::MAX)).await;
            while self.follower.next(&mut heartbeats).await? == Wake::Heartbeat || mode == Mode::Hold {}
            state = self.follower.state().await;
        }
    }

    /// Makes the drains in the namespaces of these services wait for the stream.
    fn register(&mut self, services: &[&Service]) {
        let namespaces: BTreeSet<&Name> = services.iter().map(|service| &service.namespace).collect();
        self.registrations.retain(|namespace, _| namespaces.contains(namespace));
        for namespace in namespaces {
            self.registrations.entry(namespace.clone()).or_insert_with(|| {
                let call = &self.call;
                let sent = self.sent.clone();
                // The token of a socket changes when its agent restarts.
                let identifier = self
                    .replica
                    .map_or_else(|| call.credential.clone(), |id| format!("replica {id}"));
                self.context.watches.register(OpenWatch {
                    client: format!("{} at {} ({identifier})", call.authenticated, call.source),
                    replica: self.replica,
                    namespace: namespace.to_string(),
                    revision: Box::new(move || sent.load(Ordering::Relaxed)),
                })
            });
        }
    }
}

/// Returns the services of the namespaces in which the caller may watch services and replicas.
fn readable_services<'a>(call: &Call, state: &'a State) -> Vec<&'a Service> {
    let principal = call.principal_in(state);
    let authorizer = Authorizer::new(state.rbac());
    let is_allowed = |namespace: &str| {
        let permissions = [SERVICES, REPLICAS].map(|resource| Attributes::new(WATCH, resource, Scope::of(namespace)));
        permissions
            .iter()
            .all(|permission| authorizer.allows(&principal, permission))
    };
    if is_allowed("") {
        return state.services().collect();
    }
    let bound = authorizer.namespaces(&principal).into_iter().map(Name::as_str);
    let namespaces: BTreeSet<&str> = bound.chain(principal.docker_socket_namespace()).collect();
    let mut services = Vec::new();
    for namespace in namespaces.into_iter().filter(|namespace| is_allowed(namespace)) {
        let following = state.services_from(namespace, "");
        services.extend(following.take_while(|service| service.namespace.as_str() == namespace));
    }
    services
}

/// Returns the versions of the services and their replicas, which differ whenever one is added, changed or removed.
fn versions(state: &State, services: &[&Service]) -> Vec<u64> {
    let keys = services.iter().flat_map(|service| {
        let replicas = state.replicas_of(service.id).map(|replica| Key::Replica(replica.id));
        replicas.chain([Key::Service(service.id)])
    });
    keys.map(|key| state.modified(&key)).collect()
}

fn render(call: &Call, state: &State, services: &[&Service]) -> api::Workloads {
    let mut message = api::Workloads::default();
    let principal = call.principal_in(state);
    let authorizer = Authorizer::new(state.rbac());
    for service in services {
        let name = (service.namespace.as_str(), service.name.as_str());
        let reveals_all = may_reveal(Some(call), state, SERVICES, name);
        let labels = Attributes::new(GET, SERVICES_LABELS, Scope::of(name.0)).named(name.1);
        let reveals_labels = authorizer.allows(&principal, &labels);
        let visible = |spec: &Arc<ServiceSpec>| match reveals_all {
            true => spec.clone(),
            false => Arc::new(without_secrets(spec, &service.spec, reveals_labels)),
        };
        let mut shown = match reveals_all {
            true => (*service).clone(),
            false => with_public_rollout(service),
        };
        shown.spec = visible(&service.spec);
        message.services.push(shown.to_proto());
        let mut numbers = BTreeSet::from([service.revision]);
        for replica in state.replicas_of(service.id) {
            numbers.insert(replica.revision);
            message.replicas.push(public_replica(replica));
            let node = replica.node.and_then(|id| state.node(id));
            message
                .node_names
                .extend(node.map(|node| (node.id.to_string(), node.name.clone())));
            let spec = state.effective_spec(replica);
            let host = node.filter(|_| spec.is_some_and(|spec| spec.host_network));
            let address = host.map(|node| (node.id.to_string(), host_of(&node.address).to_string()));
            message.node_addresses.extend(address);
            add_images(&mut message, state, replica.metadata().changes.replaced_digests());
        }
        for revision in numbers
            .into_iter()
            .filter_map(|number| state.revision_of(service.id, number))
        {
            let digests = revision
                .spec
                .containers()
                .filter_map(|container| container.image_digest.as_ref());
            add_images(&mut message, state, digests);
            let shown = RevisionRecord {
                spec: visible(&revision.spec),
                ..revision.clone()
            };
            message.revisions.push(shown.to_proto());
        }
    }
    message
}

/// Returns a spec without its variables and confidential texts. A proxy needs the labels, in which any interpolated value is confidential.
fn without_secrets(spec: &ServiceSpec, current: &ServiceSpec, keeps_labels: bool) -> ServiceSpec {
    let mut visible = spec.concealed_with(current).into_owned();
    // A Kubernetes template repeats the variables.
    visible.source = Default::default();
    for (container, original) in visible.containers_mut().zip(spec.containers()) {
        container.environment = Environment::default();
        if keeps_labels {
            container.labels.clone_from(&original.labels);
        }
    }
    if keeps_labels {
        visible.labels.clone_from(&spec.labels);
        visible.template.labels.clone_from(&spec.template.labels);
    }
    visible
}

/// Describes those of the images that the message still lacks.
fn add_images<'a>(message: &mut api::Workloads, state: &State, digests: impl Iterator<Item = &'a String>) {
    for digest in digests {
        if !message.images.contains_key(digest)
            && let Some(image) = image(state, digest)
        {
            message.images.insert(digest.clone(), image);
        }
    }
}

/// Describes an image, or the first image of an index that the cluster has.
fn image(state: &State, digest: &str) -> Option<api::WorkloadImage> {
    let record = state.image(digest)?;
    let mut listed = record.manifest.manifests.iter();
    let record = listed
        .find_map(|digest| state.image(&digest.to_string()))
        .unwrap_or(record);
    Some(api::WorkloadImage {
        config_digest: record.config_digest.clone(),
        exposed_ports: record.manifest.exposed_ports.clone(),
        labels: record.manifest.labels.clone(),
    })
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::{ContainerSpec, HIDDEN, MetricTarget};

    use super::*;

    #[test]
    fn a_new_metric_command_or_test_requires_permissions_on_other_services() {
        let name = |text| Name::new(text).expect("a valid name");
        let required = |before: Option<&ServiceSpec>, after: &ServiceSpec| -> Vec<String> {
            let permissions = permissions_on_others(&name("shop"), before, after);
            permissions.iter().map(ToString::to_string).collect()
        };
        let mut spec = ServiceSpec::default();
        spec.update.batches_mut().trial.test = Some(name("backup"));
        spec.autoscale.get_or_insert_default().metric = Some(MetricTarget {
            service: name("queue"),
            action: ProbeAction::Exec(vec!["true".to_string()]),
            per_replica: 1,
        });
        let both = [
            "create replicas/exec in namespace shop",
            "update services 'backup' in namespace shop",
        ];
        assert_eq!(required(None, &spec), both);
        assert_eq!(required(Some(&ServiceSpec::default()), &spec), both);
        assert_eq!(required(Some(&spec), &spec), [""; 0]);
    }

    #[test]
    fn labels_can_be_revealed_without_variables_or_commands() {
        let container: ContainerSpec = serde_json::from_value(serde_json::json!({
            "image": "web",
            "command": ["--password", "s3cret"],
            "environment": {"PASSWORD": "literal"},
            "labels": {"rule": "Host(`shop`)"},
        }))
        .unwrap();
        let mut spec = ServiceSpec {
            template: container.into(),
            ..ServiceSpec::default()
        };
        spec.mark_confidential(&["s3cret".to_string(), "Host(`shop`)".to_string()].into());
        for (keeps_labels, rule) in [(true, "Host(`shop`)"), (false, HIDDEN)] {
            let visible = without_secrets(&spec, &spec, keeps_labels);
            assert_eq!(visible.template.first().spec.labels["rule"], rule);
            let text = serde_json::to_string(&visible).unwrap();
            assert!(!text.contains("s3cret") && !text.contains("literal"), "{text}");
        }
    }
}
