//! The admission webhooks and policies of the stored objects, parsed once per change.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use gantry_kube_objects::admission_policy::{BINDING, BoundPolicy, POLICY};
use gantry_kube_objects::webhook::{Action, GROUP, MUTATING, Operation, VALIDATING, Webhook};
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_kube_translate::{document, namespaces};
use gantry_model::resource::{GenericType, Kind, ResourceKey};
use gantry_state::{Key, State};
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

/// Concurrent calls of one webhook. Further ones wait, within their timeout.
const CALLS_MAX: usize = 32;

/// Why a `caBundle` yields no TLS configuration.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TrustError {
    #[error("caBundle: {0}")]
    Encoding(#[from] base64::DecodeError),
    #[error("caBundle has no valid certificate")]
    NoCertificate,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// A webhook with what its calls share.
pub struct WebhookClient {
    pub webhook: Webhook,
    pub connector: OnceLock<Result<TlsConnector, TrustError>>,
    pub calls: Semaphore,
}

impl WebhookClient {
    pub fn new(webhook: Webhook) -> Self {
        Self {
            webhook,
            connector: OnceLock::new(),
            calls: Semaphore::new(CALLS_MAX),
        }
    }
}

/// The rules of the state that was last asked about.
#[derive(Default)]
pub struct AdmissionRules(Mutex<Arc<Rules>>);

/// The webhooks and policies of one state.
#[derive(Default)]
pub struct Rules {
    /// The objects that they are from, with their revisions.
    sources: Vec<(ResourceKey, u64)>,
    /// In the order of the configurations' names, the mutating ones first.
    pub webhooks: Vec<Arc<WebhookClient>>,
    pub policies: Vec<BoundPolicy>,
    /// Whether any of them may match a deletion.
    pub matches_deletions: bool,
}

impl AdmissionRules {
    /// Returns `None`, after one lookup, if the cluster has neither webhooks nor policies.
    pub fn get(&self, state: &State) -> Option<Arc<Rules>> {
        let group = GenericType {
            group: GROUP.into(),
            kind: "".into(),
        };
        let first = ResourceKey::new(Kind::Generic, "", "").with_type(Some(group));
        let is_in_group = |key: &&ResourceKey| {
            let generic = key.generic_type.as_ref();
            key.namespace.is_empty() && generic.is_some_and(|generic| generic.group.as_str() == GROUP)
        };
        let keys = state.resources_from(first).map(|(key, _)| key).take_while(is_in_group);
        let sources: Vec<(ResourceKey, u64)> = keys
            .map(|key| (key.clone(), state.modified(&Key::Resource(key.clone()))))
            .collect();
        if sources.is_empty() {
            return None;
        }
        let mut loaded = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.sources != sources {
            *loaded = Arc::new(Rules::load(state, sources));
        }
        Some(Arc::clone(&loaded))
    }
}

impl Rules {
    /// A binding without its policy has no effect.
    fn load(state: &State, sources: Vec<(ResourceKey, u64)>) -> Self {
        let mut webhooks = Vec::new();
        for kind in [MUTATING, VALIDATING] {
            for configuration in document::read_all(state, kind, None) {
                webhooks.extend(Webhook::all_of(&configuration).map(WebhookClient::new).map(Arc::new));
            }
        }
        let bindings = document::read_all(state, BINDING, None);
        let mut policies = Vec::new();
        for policy in document::read_all(state, POLICY, None).into_iter().map(Arc::new) {
            for binding in &bindings {
                if binding.text("spec.policyName") == policy.text("metadata.name") {
                    policies.push(BoundPolicy {
                        policy: Arc::clone(&policy),
                        binding: binding.clone(),
                    });
                }
            }
        }
        Self {
            sources,
            webhooks,
            policies,
            matches_deletions: namespaces::submits_deletions(state),
        }
    }

    /// Returns whether the rules of a webhook or policy match such requests.
    pub fn matches(&self, action: &Action<'_>) -> bool {
        let mut webhooks = self.webhooks.iter();
        let mut policies = self.policies.iter();
        webhooks.any(|client| client.webhook.matching_type(action).is_some())
            || policies.any(|policy| policy.matching_type(action).is_some())
    }

    /// Returns whether they match any write of a type.
    pub fn matches_writes(&self, resource: &ResourceType) -> bool {
        let writes = [
            (Operation::Create, ""),
            (Operation::Update, ""),
            (Operation::Update, "scale"),
            (Operation::Delete, ""),
        ];
        writes.into_iter().any(|(operation, subresource)| {
            self.matches(&Action {
                operation,
                resource,
                subresource,
                name: None,
            })
        })
    }

    /// Returns whether a webhook or policy matches the creation of pods.
    pub fn matches_pods(&self) -> bool {
        self.matches(&pod_creation())
    }

    /// Returns whether a mutating webhook does.
    pub fn mutates_pods(&self) -> bool {
        let mut webhooks = self.webhooks.iter().map(|client| &client.webhook);
        webhooks.any(|webhook| webhook.is_mutating && webhook.matching_type(&pod_creation()).is_some())
    }
}

fn pod_creation() -> Action<'static> {
    Action {
        operation: Operation::Create,
        resource: ResourceType::named(KubeKind::Pod),
        subresource: "",
        name: None,
    }
}
