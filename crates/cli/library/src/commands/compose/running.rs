//! Finds the running replicas that the arguments of a command denote, and names their containers.

use gantry_client::{Client, Engine};
use gantry_model::object::{Node, NodeStatus, Replica, Service, Slot, Suspension};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::{ApiError, ErrorCode, ReplicaId};

use crate::args::Global;
use crate::workflows::names;

/// The services of a project and their running replicas.
pub struct Running {
    global: Global,
    pub services: Vec<Service>,
    /// In order of service and slot.
    pub replicas: Vec<Replica>,
}

/// At least one replica.
pub struct Selected {
    pub replicas: Vec<Replica>,
    /// The container of a service that shares the network of another one; empty for the first container.
    pub container: String,
}

impl Running {
    /// Reads the namespace of `global`.
    pub async fn read(global: &Global, client: &Client) -> Result<Self, ApiError> {
        let namespace = global.namespace();
        let (services, mut replicas) = tokio::try_join!(client.services(&namespace), client.replicas(&namespace, ""))?;
        replicas.retain(|replica| replica.is_active() && replica.observed.phase == Phase::Running);
        replicas.sort_by_key(|replica| {
            (
                replica.service_name.clone(),
                replica.slot,
                std::cmp::Reverse(replica.created_at),
            )
        });
        Ok(Self {
            global: global.clone(),
            services,
            replicas,
        })
    }

    /// Returns the service with this name, or else the one in whose replicas it runs.
    pub fn service(&self, name: &str) -> Option<&Service> {
        let hosts = |service: &&Service| {
            let mut further = service.spec.template.containers.iter().skip(1);
            further.any(|container| container.name.as_str() == name)
        };
        let named = self.services.iter().find(|service| service.name.as_str() == name);
        named.or_else(|| self.services.iter().find(hosts))
    }

    /// Returns the replicas of the one-off commands of a service.
    pub fn one_offs(&self, name: &str) -> Vec<Replica> {
        let is_one_off = |service: &Service| service.spec.one_off_of().is_some_and(|of| of.as_str() == name);
        let mut replicas = self.replicas.clone();
        replicas.retain(|replica| self.service(replica.service_name.as_str()).is_some_and(is_one_off));
        replicas
    }

    /// Selects the replicas of a service, or one replica by any of its names.
    ///
    /// # Errors
    /// Fails if none is running.
    pub async fn select(&self, client: &Client, name: &str, index: Option<u32>) -> Result<Selected, ApiError> {
        let mut replicas = self.replicas.clone();
        let mut container = String::new();
        if let Some(service) = self.service(name) {
            replicas.retain(|replica| replica.service == service.id);
            if service.name.as_str() != name {
                container = name.to_string();
            }
        } else {
            let id = match names::replica(&self.global, client, name).await {
                Ok(replica) => Some(replica.id),
                Err(error) if error.code == ErrorCode::NotFound => None,
                Err(error) => return Err(error),
            };
            replicas.retain(|replica| Some(replica.id) == id);
        }
        replicas.retain(|replica| index.is_none_or(|index| replica.slot == Slot::Index(index)));
        if !replicas.is_empty() {
            return Ok(Selected { replicas, container });
        }
        let reason = match index {
            Some(index) => format!("has no running replica with index {index}"),
            None => "is not running".to_string(),
        };
        let object = format!("service {}/{name}", self.global.namespace());
        if self.service(name).is_some_and(|service| service.is_asleep()) {
            return Err(
                ApiError::not_found(object, "is asleep").hint(format!("wake it with `gantry compose start {name}`"))
            );
        }
        Err(ApiError::not_found(object, reason).hint("run `gantry compose ps -a` to see its state"))
    }
}

/// One container of a replica.
pub struct Member {
    pub replica: Replica,
    /// As in [`Selected`].
    pub container: String,
    /// The service of the Compose file that it stands for.
    pub service: String,
    /// `shop-web-1`.
    pub name: String,
    /// Whether it runs a command of `gantry compose run`.
    pub is_one_off: bool,
    pub is_node_down: bool,
}

impl Member {
    /// Returns the containers of `replicas` that belong to the `named` services, or to any.
    pub fn all_of(replicas: &[Replica], services: &[Service], nodes: &[Node], named: &[String]) -> Vec<Self> {
        let mut members = Vec::new();
        for replica in replicas {
            let Some(service) = services.iter().find(|service| service.id == replica.service) else {
                continue;
            };
            let node = nodes.iter().find(|node| Some(node.id) == replica.node);
            let own = service.spec.one_off_of().unwrap_or(&service.name);
            let further = service.spec.template.containers.iter().skip(1);
            for container in std::iter::once("").chain(further.map(|container| container.name.as_str())) {
                let (declared, prefix) = match container {
                    "" => (own.as_str(), service.name.as_str()),
                    name => (name, name),
                };
                if named.is_empty() || named.iter().any(|name| name == declared) {
                    members.push(Self {
                        replica: replica.clone(),
                        container: container.to_string(),
                        service: declared.to_string(),
                        name: container_name(replica, prefix, node),
                        is_one_off: service.spec.is_one_off(),
                        is_node_down: node.is_some_and(|node| node.status == NodeStatus::Down),
                    });
                }
            }
        }
        members
    }

    /// Returns whether it has ended or was stopped without its replica.
    pub fn is_stopped(&self) -> bool {
        let mut all = self.replica.observed.containers.iter();
        all.any(|container| container.name.as_str() == self.container && container.is_stopped)
    }

    /// Returns its engine, and its name there.
    ///
    /// # Errors
    /// Fails if no server is reachable.
    pub async fn engine(&self, client: &Client) -> Result<(Engine, String), ApiError> {
        engine_of(client, &self.replica, &self.container).await
    }
}

/// Returns the name that Compose gives to the container of `service` in a replica. That of a global service has the name of its node.
pub fn container_name(replica: &Replica, service: &str, node: Option<&Node>) -> String {
    match (replica.slot, node) {
        (Slot::Node(_), Some(node)) => format!("{}-{service}-{}", replica.namespace, node.name),
        (slot, _) => format!("{}-{service}-{slot}", replica.namespace),
    }
}

/// Adds a pending replica for each slot of the services that were created and never started. Compose has a container there.
pub fn add_created(replicas: &mut Vec<Replica>, services: &[Service]) {
    for service in services {
        // Unlike a new revision, a start or stop increases only the generation.
        let is_new =
            service.suspension == Some(Suspension::Stopped) && service.generation() == u64::from(service.revision);
        if !is_new || replicas.iter().any(|replica| replica.service == service.id) {
            continue;
        }
        replicas.extend((1..=service.spec.mode.slots().unwrap_or(1)).map(|index| Replica {
            id: ReplicaId(service.id.0.wrapping_add(index.into())),
            service: service.id,
            namespace: service.namespace.clone(),
            service_name: service.name.clone(),
            slot: Slot::Index(index),
            revision: service.revision,
            node: None,
            address: None,
            desired: Desired::Run,
            desired_reason: Default::default(),
            held: false,
            is_watched: false,
            observed: Observed::default(),
            explanation: None,
            created_at: service.updated_at,
            assigned_at: Default::default(),
            desired_since: Default::default(),
            extra: Default::default(),
        }));
    }
}

/// Returns the engine of a replica, and the name there of `container`, which is empty for the first container.
///
/// # Errors
/// Fails if no server is reachable.
pub async fn engine_of(client: &Client, replica: &Replica, container: &str) -> Result<(Engine, String), ApiError> {
    let (engine, name) = Engine::of_replica(client, replica).await?;
    Ok(match container {
        "" => (engine, name),
        _ => (engine, format!("{name}/{container}")),
    })
}

impl Selected {
    /// Returns each replica with the selected container.
    pub fn containers(self) -> Vec<(Replica, String)> {
        let Self { replicas, container } = self;
        replicas
            .into_iter()
            .map(|replica| (replica, container.clone()))
            .collect()
    }
}
