//! A cluster in memory, without nodes, in which an administrator creates objects.

use gantry_auth::Principal;
use gantry_env::{Env, Seeded};
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::types::split_api_version;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, defaults, strategy, validate};
use gantry_leader::admission::policy;
use gantry_model::object::{ClusterConfig, ClusterRecord, RootCertificate};
use gantry_model::{DurationMs, Timestamp};
use gantry_state::{Op, State, Transaction};
use serde_json::{Value, json};

use super::Assessment;
use crate::network::ingress::traefik_objects::is_translated;
use crate::{Write, document, namespaces, status_of, uid, verbs};

/// Maximum number of writes for one Ingress, each of which finds one more problem.
const ATTEMPTS_MAX: usize = 64;

pub(super) struct Trial {
    state: State,
    env: Seeded,
    admin: Principal,
}

/// The outcome of an accepted write.
struct Created {
    warnings: Vec<String>,
    /// Why an editor of the namespace could not have made it.
    denial: Option<String>,
}

impl Trial {
    pub(super) fn new() -> Self {
        let env = Seeded::new(0, Timestamp(0));
        let record = ClusterRecord {
            name: "trial".to_string(),
            created_at: env.now(),
            keys: Default::default(),
            root: RootCertificate {
                certificate_pem: String::new(),
                key_pem: String::new(),
            },
            config: ClusterConfig::default(),
            subnets_allocated: 0,
            last_backup_at: None,
            recovery: None,
            tunnels: Default::default(),
        };
        let mut state = State::default();
        state.apply(1, 0, &Transaction::new(env.now(), vec![Op::put(record)]));
        Self {
            state,
            env,
            admin: Principal::admin("trial"),
        }
    }

    /// Creates as much of an Ingress as is accepted, and records why the rest is not.
    pub(super) fn assess_ingress(&mut self, mut ingress: Value, assessment: &mut Assessment) {
        for _ in 0..ATTEMPTS_MAX {
            let status = match self.create(KubeKind::Ingress, ingress.clone()) {
                Ok(created) => {
                    assessment.problems.extend(created.warnings);
                    assessment.notes.extend(created.denial);
                    return;
                }
                Err(status) => status,
            };
            let causes = status.details.items("causes");
            if causes.is_empty() {
                assessment.problems.push(status.message.clone());
            }
            let refused = ingress.clone();
            for cause in causes {
                let error = format!("{}: {}", cause.text("field"), cause.text("message"));
                if !assessment.problems.contains(&error) {
                    assessment.problems.push(error);
                }
                discard_field(&mut ingress, cause.text("field"));
            }
            if ingress == refused {
                break;
            }
        }
        assessment
            .notes
            .push("these problems may hide others: check again after fixing them".to_string());
    }

    /// Creates a Service without the addresses and node ports that the other cluster gave it.
    pub(super) fn create_service(&mut self, exported: &Value) -> Result<(), Status> {
        let mut service = as_new(exported);
        service.set("spec", json!({}));
        for path in ["spec.ports", "spec.selector", "spec.externalName"] {
            service.set_or_omit(path, exported.at(path).clone());
        }
        if service.has("spec.externalName") {
            service.set("spec.type", "ExternalName");
        } else if exported.text("spec.clusterIP") == "None" {
            service.set("spec.clusterIP", "None");
        }
        for port in service.items_mut("spec.ports") {
            port.remove_at("nodePort");
        }
        self.create(KubeKind::Service, service).map(drop)
    }

    /// Stores one of Traefik's resources. Its content is judged with the Ingresses that use it.
    pub(super) fn create_traefik_object(&mut self, exported: &Value) -> Result<(), Status> {
        let (group, version) = split_api_version(exported.text("apiVersion"));
        let kind = exported.text("kind");
        let resource = ResourceType {
            group: group.to_string(),
            version: version.to_string(),
            kind: kind.to_string(),
            plural: format!("{}s", kind.to_lowercase()),
            ..ResourceType::named(KubeKind::Ingress).clone()
        };
        if !is_translated(&resource) {
            return Err(Status::bad_request(
                "is not read: use Ingresses with the Middlewares and ServersTransports of traefik.io, or the Gateway API",
            ));
        }
        let mut object = as_new(exported);
        object.set("metadata.uid", uid::generate(&self.env));
        self.ensure_namespace(object.text("metadata.namespace"))?;
        let mut write = Write::new(&self.state, &self.env, &self.admin, &[]);
        document::put(&mut write, &resource, &object)?;
        let (transaction, _) = write.finish();
        self.commit(&transaction);
        Ok(())
    }

    fn ensure_namespace(&mut self, name: &str) -> Result<(), Status> {
        if namespaces::exists(&self.state, name) {
            return Ok(());
        }
        let namespace = json!({"apiVersion": "v1", "kind": KubeKind::Namespace, "metadata": {"name": name}});
        self.create(KubeKind::Namespace, namespace).map(drop)
    }

    /// Takes the steps of the server for a new object.
    fn create(&mut self, kind: KubeKind, mut object: Value) -> Result<Created, Status> {
        let resource = ResourceType::named(kind);
        let version = resource.api_version();
        if object.text("apiVersion") != version {
            return Err(Status::bad_request(format!(
                "apiVersion: is not served: convert the object to {version}"
            )));
        }
        let unknown = normalize(Schemas::of(resource).root(), &mut object)?;
        defaults::apply(resource, &mut object);
        object.set("metadata.uid", uid::generate(&self.env));
        strategy::prepare(resource, "", None, &mut object);
        let name = object.text("metadata.name");
        let errors = validate::validate(resource, "", None, &object);
        if !errors.is_empty() {
            return Err(Status::invalid(resource, name, &errors));
        }
        if resource.is_namespaced {
            self.ensure_namespace(object.text("metadata.namespace"))?;
        }
        let mut write = Write::new(&self.state, &self.env, &self.admin, &[]);
        verbs::put(&mut write, resource, "", None, &object)?;
        let (mut transaction, mut warnings) = write.finish();
        warnings.extend(unknown.iter().map(|path| format!("{path}: unknown field")));
        let as_editor = policy::check_write(&self.state, &mut transaction.clone(), false);
        policy::check_write(&self.state, &mut transaction, true).map_err(|error| status_of(resource, name, &error))?;
        self.commit(&transaction);
        let denial = as_editor.err().map(|error| error.reason);
        Ok(Created { warnings, denial })
    }

    /// Applies a transaction, and makes later objects younger.
    fn commit(&mut self, transaction: &Transaction) {
        self.state.apply(self.state.revision() + 1, 0, transaction);
        self.env.advance(DurationMs::secs(1));
    }
}

/// Returns an object without its status, owners, finalizers and whatever else the other cluster added.
pub(super) fn as_new(exported: &Value) -> Value {
    let mut object = json!({});
    for path in [
        "apiVersion",
        "kind",
        "metadata.name",
        "metadata.namespace",
        "metadata.annotations",
        "spec",
    ] {
        object.set_or_omit(path, exported.at(path).clone());
    }
    object
}

/// Removes a refused annotation, or replaces a refused path by a plain one, so that the other paths keep their indexes.
fn discard_field(ingress: &mut Value, field: &str) {
    if let Some(key) = field.strip_prefix("metadata.annotations[") {
        document::remove_annotation(ingress, key.trim_end_matches(']'));
    } else if field.ends_with("].path") {
        let pointer = format!("/{}", field.replace(['.', '['], "/").replace(']', ""));
        if let Some(path) = ingress.pointer_mut(&pointer) {
            *path = Value::String(pointer);
        }
    }
}
