//! What confines a new preview: all that its rule's template has, and a default for what that lacks.
//!
//! For example, a template has a quota of 10 replicas and the label `tier=untrusted`. Its preview `pr-7` gets both. It is also isolated,
//! with the host `pr-7.DOMAIN` and the nodes that run no server. Each container gets a limit of 1 CPU and 512 MiB unless it has its own,
//! and the quota becomes 12 CPUs and 7 GiB, so that ten such containers leave room for a build.
//!
//! **Invariant:** a renewal changes none of this, so a preview keeps what an administrator has changed in it.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::ci::PreviewPolicy;
use gantry_model::limits::{CPU_MAX, SIZE_MAX};
use gantry_model::object::{Availability, Node};
use gantry_model::resource::{
    LABEL_NAMESPACE_NAME, NamespaceSpec, PodSecurityLevel, Quota, Resource, Spec, format_amount,
};
use gantry_model::spec::{Constraint, HostPattern};
use gantry_model::{ApiError, ByteSize, MilliCpu, Name};
use gantry_reconcile::limit_ranges;
use gantry_state::{State, Transaction};
use serde_json::{Value, json};

use super::{key, object, refusal};
use crate::namespaces::ANNOTATION_PREVIEW_DEFAULTS;
use crate::{Write, document, native_quota, policy, uid, verbs};

/// The limits of a container that has none.
const CONTAINER_CPU: MilliCpu = MilliCpu(1000);
const CONTAINER_MEMORY: ByteSize = ByteSize::mib(512);

/// What the default quota leaves for builds if every replica has the limits above.
const BUILD_CPU: MilliCpu = MilliCpu(2000);
const BUILD_MEMORY: ByteSize = ByteSize::mib(2048);

/// The default quota of replicas.
const REPLICAS_MAX: u64 = 16;

/// The default quota of services for each replica. A job that has ended is a service without one.
const SERVICES_PER_REPLICA: u64 = 4;

/// The name of the LimitRange with the default limits.
const LIMIT_RANGE: &str = "gantry-preview";

/// The kinds of which a preview gets a copy of each object in its template.
const COPIED: [KubeKind; 3] = [KubeKind::ResourceQuota, KubeKind::LimitRange, KubeKind::NetworkPolicy];

/// The source of a new preview's settings.
pub(super) struct Confinement<'a> {
    /// The stored settings of the template.
    template: Option<&'a Resource>,
    /// The domain of the rule. Without a rule, an isolated preview has no host until it is given one.
    domain: Option<&'a str>,
    /// False if the template has [`ANNOTATION_PREVIEW_DEFAULTS`].
    has_defaults: bool,
}

impl<'a> Confinement<'a> {
    /// Reads the template of a rule.
    ///
    /// # Errors
    /// See [`check_template`].
    pub(super) fn of(state: &'a State, previews: Option<&'a PreviewPolicy>) -> Result<Self, ApiError> {
        let name = previews.and_then(|previews| previews.template.as_ref());
        let template = name.map(|name| check_template(state, name)).transpose()?;
        Ok(Self {
            template,
            domain: previews.map(|previews| previews.domain.as_str()),
            has_defaults: template.and_then(opt_out).is_none(),
        })
    }

    /// Returns the namespace of a preview, without its expiry. An isolated one gets its own hosts, and no port.
    pub(super) fn namespace(&self, state: &State, name: &Name) -> Resource {
        let inherited = self
            .template
            .and_then(|template| state.namespace(&template.metadata.name));
        let mut settings = NamespaceSpec {
            expiry: None,
            ..inherited.cloned().unwrap_or_default()
        };
        if self.has_defaults {
            let isolation = settings.isolation.get_or_insert_default();
            if isolation.nodes.is_empty() {
                isolation.nodes.push(default_nodes(state));
            }
        }
        if let Some(isolation) = &mut settings.isolation
            && let Some(domain) = self.domain
        {
            let host = format!("{name}.{domain}");
            isolation.hosts = vec![HostPattern::Exact(host.clone()), HostPattern::Suffix(host)];
            isolation.ports.clear();
        }
        let mut namespace = Resource::new(None, name.clone(), Spec::Namespace(settings));
        if let Some(template) = self.template {
            namespace.metadata.labels.clone_from(&template.metadata.labels);
            namespace.metadata.labels.remove(LABEL_NAMESPACE_NAME);
        }
        namespace
    }

    /// Adds the quotas, LimitRanges and NetworkPolicies of a preview whose namespace the write has stored.
    ///
    /// # Errors
    /// Fails if one of them cannot be stored.
    pub(super) fn add_objects(&self, write: &mut Write<'_>, name: &Name) -> Result<(), ApiError> {
        if let Some(template) = self.template {
            copy_objects(write, &template.metadata.name, name).map_err(|status| refusal(name, status))?;
        }
        if !self.has_defaults {
            return Ok(());
        }
        add_default_limits(write, name).map_err(|status| refusal(name, status))?;
        let quota = with_defaults(native_quota::read(write.state(), name));
        let no_settings = Transaction::new(write.env.now(), Vec::new());
        native_quota::write_settings(write, name, no_settings, Some(quota))
    }
}

/// Returns the stored settings of the template of previews.
///
/// # Errors
/// Fails if it has none, has an invalid annotation, or is privileged, which would make the author of any pull request root on every node.
pub fn check_template<'a>(state: &'a State, template: &Name) -> Result<&'a Resource, ApiError> {
    let level = state.namespace(template).and_then(|settings| settings.pod_security);
    let stored = state.resource(&key(template));
    let Some(stored) = stored.filter(|_| level != Some(PodSecurityLevel::Privileged)) else {
        let reason = "cannot be the template of previews: it has no settings, or is privileged";
        return Err(ApiError::invalid(object(template), reason).hint(format!(
            "an admin can run `gantry namespace update {template} --pod-security baseline`"
        )));
    };
    if opt_out(stored).is_some_and(|value| value != "none") {
        let reason = format!("has an invalid annotation {ANNOTATION_PREVIEW_DEFAULTS}: expected 'none'");
        return Err(ApiError::invalid(object(template), reason).hint("an admin can correct or remove it with kubectl"));
    }
    Ok(stored)
}

/// Returns the value of a template's [`ANNOTATION_PREVIEW_DEFAULTS`].
fn opt_out(template: &Resource) -> Option<String> {
    let namespace = document::value_of(ResourceType::named(KubeKind::Namespace), template);
    namespace
        .string_map("metadata.annotations")
        .remove(ANNOTATION_PREVIEW_DEFAULTS)
}

/// Keeps a preview off the servers, which have every secret, unless no other node would take it. Whether a node is ready does not
/// count, because an outage would then open the servers to a preview for its whole life.
fn default_nodes(state: &State) -> Constraint {
    let constraint = match state.nodes().any(is_open_worker) {
        true => "node.role==worker",
        false => "node.id exists",
    };
    constraint.parse().expect("a valid constraint")
}

fn is_open_worker(node: &Node) -> bool {
    let takes_any_replica = node.taints().is_empty() && !node.is_reserved();
    !node.facts.runs_server && node.availability == Availability::Active && takes_any_replica
}

/// Gives a quota the limits that it lacks.
fn with_defaults(quota: Quota) -> Quota {
    let replicas = quota.replicas.unwrap_or(REPLICAS_MAX);
    let cpu = CONTAINER_CPU.0.saturating_mul(replicas).saturating_add(BUILD_CPU.0);
    let memory = CONTAINER_MEMORY
        .0
        .saturating_mul(replicas)
        .saturating_add(BUILD_MEMORY.0);
    Quota {
        replicas: Some(replicas),
        services: quota.services.or(Some(replicas.saturating_mul(SERVICES_PER_REPLICA))),
        cpu: quota.cpu.or(Some(MilliCpu(cpu).min(CPU_MAX))),
        memory: quota.memory.or(Some(ByteSize(memory).min(SIZE_MAX))),
    }
}

fn copy_objects(write: &mut Write<'_>, template: &Name, preview: &Name) -> Result<(), Status> {
    for kind in COPIED {
        for original in policy::active(write.state(), kind, template.as_str()) {
            let metadata = json!({"name": original.text("metadata.name"), "namespace": preview});
            create(write, kind, metadata, original.at("spec"))?;
        }
    }
    Ok(())
}

/// Adds default limits for the resources about which the copied LimitRanges say nothing. A quota refuses a container without them.
fn add_default_limits(write: &mut Write<'_>, preview: &Name) -> Result<(), Status> {
    let copied = limit_ranges(write.state(), preview);
    let mut item = json!({"type": "Container"});
    for (resource, limit) in [("cpu", CONTAINER_CPU.0), ("memory", CONTAINER_MEMORY.0)] {
        if copied.iter().all(|range| range.resource != resource) {
            item["default"][resource] = format_amount(resource, limit).into();
            // Otherwise a pod would reserve its limit, and a few previews would fill the cluster.
            item["defaultRequest"][resource] = "0".into();
        }
    }
    if !item.has("default") {
        return Ok(());
    }
    let metadata = json!({"name": LIMIT_RANGE, "namespace": preview});
    create(write, KubeKind::LimitRange, metadata, &json!({"limits": [item]}))
}

fn create(write: &mut Write<'_>, kind: KubeKind, metadata: Value, spec: &Value) -> Result<(), Status> {
    let resource = ResourceType::named(kind);
    let mut object = json!({"kind": kind, "apiVersion": resource.api_version(), "spec": spec});
    object.set("metadata", metadata);
    object.set("metadata.uid", uid::generate(write.env));
    verbs::put(write, resource, "", None, &object).map(drop)
}
