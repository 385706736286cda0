//! The one place where webhooks and admission policies decide, for both APIs. See `docs/design/kubernetes.md`.
//!
//! **Invariant:** no lock or shared permit is held during a call, so a webhook that hangs delays only the requests that it matches.
//!
//! # Example
//!
//! A pod is created in a cluster with the mutating webhooks `a` and `b`, of which `a` has `reinvocationPolicy: IfNeeded`, with one
//! ValidatingAdmissionPolicy, and with the validating webhooks `c` and `d`. The rules of all of them match.
//!
//! 1. [`Admission::mutate`] calls `a`, then `b`. If `b` changes the pod, `a` is called again. There is no third round.
//! 2. [`Admission::validate`] evaluates the policy. If that denies the pod, neither `c` nor `d` is called.
//! 3. It calls `c` and `d` concurrently and waits for both. If both deny the pod, the caller gets the error of `c`.
//!
//! A webhook that cannot be reached denies the request too, unless its `failurePolicy` is `Ignore`. The audit record then names it.

mod collection;
mod connection;
mod transaction;

use std::borrow::Cow;
use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt;
use futures::future::join_all;
use gantry_auth::Principal;
use gantry_kube_objects::admission_policy::{Objects, Verdict};
use gantry_kube_objects::custom::{AccessCheck, Versions};
use gantry_kube_objects::types::split_api_version;
use gantry_kube_objects::webhook::{Action, Attributes, Operation, ResponseError, Review, Webhook};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_kube_translate::admission_review::{is_authorized, parameters};
use gantry_kube_translate::{ObjectKey, namespaces, uid, verbs};
use gantry_model::ApiError;
use gantry_model::panic::contain;
use gantry_state::State;
use serde_json::{Value, json};

pub use self::collection::admit_collection;
pub use self::connection::{admit_connection, check_connection, options_kind};
pub use self::transaction::{Extent, TransactionReview};
use crate::context::current_call::Call;
use crate::context::{Context, Cost, Rules, WebhookClient};
use crate::operations::webhook_client;

/// The audit annotation that names a webhook whose failure was ignored.
const ANNOTATION_FAILED_OPEN: &str = "failed-open.webhook.admission.k8s.io/name";

/// A request, apart from its objects.
#[derive(Clone, Copy)]
pub struct Submission<'a> {
    pub operation: Operation,
    pub resource: &'a ResourceType,
    pub subresource: &'a str,
    pub namespace: &'a str,
    /// Empty if it is not known yet.
    pub name: &'a str,
    /// Who makes the request in Kubernetes, if that is not the caller.
    pub controller: Option<&'a Principal>,
    pub is_dry_run: bool,
}

/// The webhooks and policies whose rules match a request. Objects are in the requested version; a missing one is null.
pub struct Admission<'a> {
    context: &'a Context,
    call: Option<&'a Call>,
    state: State,
    attributes: Attributes<'a>,
    rules: Arc<Rules>,
    clients: Vec<Arc<WebhookClient>>,
    warnings: &'a Mutex<Vec<String>>,
}

/// A pass over the mutating webhooks.
#[derive(Clone, Copy)]
enum Round {
    First,
    Reinvocation,
}

/// The old and the new object, in the version that the rule of one policy names.
struct Converted<'v> {
    old: Cow<'v, Value>,
    new: Cow<'v, Value>,
}

impl<'a> Submission<'a> {
    const fn action(&self) -> Action<'a> {
        Action {
            operation: self.operation,
            resource: self.resource,
            subresource: self.subresource,
            name: None,
        }
    }
}

/// A failure to which a webhook's failure policy applies.
#[derive(Debug, thiserror::Error)]
enum WebhookFailure {
    #[error(transparent)]
    Call(webhook_client::CallError),
    #[error(transparent)]
    Response(ResponseError),
}

impl<'a> Admission<'a> {
    /// Returns `None` if no rule matches. Warnings for the caller are added to `warnings`.
    pub fn new(
        context: &'a Context,
        call: &'a Call,
        state: &State,
        submission: Submission<'a>,
        warnings: &'a Mutex<Vec<String>>,
    ) -> Option<Self> {
        Self::of_call(context, Some(call), state, submission, warnings)
    }

    /// Without a call, the submission must have a controller.
    fn of_call(
        context: &'a Context,
        call: Option<&'a Call>,
        state: &State,
        submission: Submission<'a>,
        warnings: &'a Mutex<Vec<String>>,
    ) -> Option<Self> {
        let rules = context.admission_rules.get(state)?;
        let action = submission.action();
        if !rules.matches(&action) {
            return None;
        }
        let mut clients = rules.webhooks.clone();
        clients.retain(|client| client.webhook.matching_type(&action).is_some());
        // A `namespaceSelector` is matched against a namespace's own labels.
        let labeled = match submission.resource.built_in_kind() {
            KubeKind::Namespace => submission.name,
            _ => submission.namespace,
        };
        let principal = submission.controller.or(call.map(|call| &call.principal))?;
        // The caller's `uid` and `extra` do not describe a controller.
        let mut user = match call {
            Some(call) if submission.controller.is_none() => call.authorization.user_details(state, context.env.now()),
            Some(_) | None => Value::Null,
        };
        user.set("username", principal.name.as_str());
        user.set("groups", principal.groups.clone());
        let view = state.clone();
        let attributes = Attributes {
            operation: submission.operation,
            resource: submission.resource,
            subresource: submission.subresource,
            namespace: submission.namespace,
            name: submission.name,
            namespace_labels: namespaces::labels(state, labeled),
            user,
            authorizer: AccessCheck(Arc::new(move |spec: &Value| is_authorized(&view, spec))),
            options: json!({}),
            is_dry_run: submission.is_dry_run,
        };
        Some(Self {
            context,
            call,
            state: state.clone(),
            attributes,
            rules,
            clients,
            warnings,
        })
    }

    /// Sets the fields of `request.options`, other than `dryRun`.
    #[must_use]
    pub fn with_options(mut self, options: Value) -> Self {
        self.attributes.options = options;
        self
    }

    /// Calls the mutating webhooks in order. Those that ask for it are called once more if a later one has changed the object.
    pub async fn mutate(&self, old: &Value, new: &mut Value) -> Result<(), Status> {
        // How often the object has been changed, and for each webhook that was called, that number after its call.
        let mut version = 0_usize;
        let mut versions_seen: Vec<Option<usize>> = vec![None; self.clients.len()];
        for round in [Round::First, Round::Reinvocation] {
            for (client, version_seen) in self.clients.iter().zip(&mut versions_seen) {
                let is_due = match round {
                    Round::First => true,
                    Round::Reinvocation => {
                        wants_reinvocation(&client.webhook) && version_seen.is_some_and(|seen| seen < version)
                    }
                };
                if !client.webhook.is_mutating || !is_due {
                    continue;
                }
                let Some(review) = self.review(client, old, new).await? else {
                    continue;
                };
                if let Some(patched) = self.call(client, &review).await?
                    && patched != *new
                {
                    *new = patched;
                    version += 1;
                }
                *version_seen = Some(version);
            }
        }
        Ok(())
    }

    /// Evaluates the policies, then calls the validating webhooks concurrently. Returns the error of the first that denies.
    pub async fn validate(&self, old: &Value, new: &Value) -> Result<(), Status> {
        self.check_policies(old, new).await?;
        self.call_validating_webhooks(old, new).await
    }

    /// Evaluates all policies, so that the warnings and audit annotations of each are reported even if another denies the request.
    async fn check_policies(&self, old: &Value, new: &Value) -> Result<(), Status> {
        let action = self.attributes.action();
        let policies = &self.rules.policies;
        if !policies.iter().any(|policy| policy.matching_type(&action).is_some()) {
            return Ok(());
        }
        // A conversion can call a webhook, which the computation below cannot wait for.
        let mut versions = Vec::new();
        for policy in policies {
            let wanted = policy.matching_type(&action);
            let old = self.convert(wanted.as_ref(), old).await?;
            let new = self.convert(wanted.as_ref(), new).await?;
            versions.push(Converted { old, new });
        }
        let verdict = self.compute(|| self.evaluate_policies(&versions)).await?;
        self.report(verdict.warnings, verdict.annotations);
        match verdict.denial {
            Some(denial) => Err(denial),
            None => Ok(()),
        }
    }

    /// Waits for all calls, so that the error depends on the order of the webhooks and not on their speed.
    async fn call_validating_webhooks(&self, old: &Value, new: &Value) -> Result<(), Status> {
        let mut calls = Vec::new();
        for client in &self.clients {
            if !client.webhook.is_mutating
                && let Some(review) = self.review(client, old, new).await?
            {
                calls.push(async move { self.call(client, &review).await.map(drop) }.boxed());
            }
        }
        join_all(calls).await.into_iter().collect()
    }

    /// Admits a body that is carried out instead of stored, such as an eviction.
    pub async fn admit(&self, body: &mut Value) -> Result<(), Status> {
        self.mutate(&Value::Null, body).await?;
        self.validate(&Value::Null, body).await
    }

    /// Admits a request that has nothing to change, such as a deletion. A patch is an error.
    pub async fn check(&self, old: &Value, new: &Value) -> Result<(), Status> {
        let mut mutated = new.clone();
        self.mutate(old, &mut mutated).await?;
        if mutated != *new {
            return Err(Status::internal(
                "an admission webhook changed the request, which this operation does not support",
            ));
        }
        self.validate(old, new).await
    }

    /// `versions` has the old and the new object for each policy.
    fn evaluate_policies(&self, versions: &[Converted<'_>]) -> Verdict {
        let state = &self.state;
        let name = self.attributes.namespace;
        let key = ObjectKey::new("", name);
        let stored = verbs::get(state, ResourceType::named(KubeKind::Namespace), &key);
        // The variable `namespaceObject` is null for an object that is in no namespace.
        let namespace = stored.filter(|_| !name.is_empty()).map(|found| found.versioned());
        let mut verdict = Verdict::default();
        for (policy, Converted { old, new }) in self.rules.policies.iter().zip(versions) {
            let objects = Objects {
                old,
                new,
                namespace: namespace.as_ref().unwrap_or(&Value::Null),
            };
            policy.evaluate(
                &self.attributes,
                objects,
                &|| parameters(state, policy, name),
                &mut verdict,
            );
        }
        verdict
    }

    /// Builds the AdmissionReview for a webhook; `None` if its selectors or conditions exclude the request, or fail and are ignored.
    async fn review<'r>(
        &'r self,
        client: &'r WebhookClient,
        old: &Value,
        new: &Value,
    ) -> Result<Option<Review<'r>>, Status> {
        let webhook = &client.webhook;
        let uid = uid::generate(self.context.env.as_ref());
        let wanted = webhook.matching_type(&self.attributes.action());
        let old = self.convert(wanted.as_ref(), old).await?;
        let new = self.convert(wanted.as_ref(), new).await?;
        let built = self
            .compute(|| Review::new(webhook, &self.attributes, &old, &new, &uid))
            .await?;
        match built {
            Ok(review) => Ok(review),
            Err(why) => {
                let why = format!("failed to match webhook {:?}: {why}", webhook.name());
                self.fail(
                    webhook,
                    Status::forbidden(self.attributes.resource, self.attributes.name, why),
                )
            }
        }
    }

    /// Calls a webhook, and returns the patched object if it has sent a patch. The failure policy applies only if there is no valid
    /// response: a denial is always an error.
    async fn call(&self, client: &WebhookClient, review: &Review<'_>) -> Result<Option<Value>, Status> {
        let response = match webhook_client::post(self.context, client, review.document.to_string()).await {
            Ok(body) => self
                .compute(|| review.read(&body))
                .await?
                .map_err(WebhookFailure::Response),
            Err(error) => Err(WebhookFailure::Call(error)),
        };
        match response {
            Ok(response) => {
                self.report(response.warnings, response.annotations);
                let Some(patched) = response.verdict? else {
                    return Ok(None);
                };
                let requested = self.convert(Some(self.attributes.resource), &patched).await?;
                Ok(Some(requested.into_owned()))
            }
            Err(why) => {
                let why = format!("failed calling webhook {:?}: {why}", client.webhook.name());
                self.fail(&client.webhook, Status::internal(why))
            }
        }
    }

    /// Returns an object in the version of its type that a rule names, if that takes a conversion webhook. Other conversions are part
    /// of a review.
    async fn convert<'v>(&self, wanted: Option<&ResourceType>, object: &'v Value) -> Result<Cow<'v, Value>, Status> {
        let (group, version) = split_api_version(object.text("apiVersion"));
        let mut object = Cow::Borrowed(object);
        if let Some(wanted) = wanted.filter(|wanted| wanted.group == group && wanted.version != version)
            && let Some(definition) = &wanted.definition
            && let Some(converter) = webhook_client::Converter::of(wanted)
        {
            let versions = Versions::new(definition.clone());
            converter
                .convert(self.context, &versions, vec![object.to_mut()], &wanted.api_version())
                .await?;
        }
        Ok(object)
    }

    /// Applies the failure policy.
    fn fail<T>(&self, webhook: &Webhook, status: Status) -> Result<Option<T>, Status> {
        if !webhook.ignores_failures() {
            return Err(status);
        }
        tracing::warn!(error = %status, "ignoring the failure of a webhook because of its failurePolicy");
        self.report(
            Vec::new(),
            vec![(ANNOTATION_FAILED_OPEN.to_string(), webhook.name().to_string())],
        );
        Ok(None)
    }

    fn report(&self, warnings: Vec<String>, annotations: Vec<(String, String)>) {
        let mut all = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        all.extend(warnings);
        let Some(call) = self.call else { return };
        for (key, value) in annotations {
            call.annotate(key, value);
        }
    }

    /// Runs a computation on the input of clients, off the async workers.
    async fn compute<T>(&self, work: impl FnOnce() -> T) -> Result<T, Status> {
        let result = self.context.isolation.run(Cost::High, || Ok(contain(work))).await;
        result.map_err(Status::internal)?.map_err(Status::internal)
    }
}

/// Returns whether a mutating webhook asks to be called again after a later one has changed the object.
fn wants_reinvocation(webhook: &Webhook) -> bool {
    webhook.spec.text("reinvocationPolicy") == "IfNeeded"
}

/// Converts a denial. The failure of a webhook is one too, since clients would retry any other error without end.
fn native_error(resource: &ResourceType, key: &ObjectKey, status: &Status) -> ApiError {
    let path = format!("{}/{}", key.namespace, key.name);
    let object = format!("{} {}", resource.kind, path.trim_start_matches('/'));
    let error = ApiError::denied(object, status.message.as_str());
    match status.code {
        500.. => error.hint("repair the webhook, or delete its configuration with kubectl"),
        _ => error,
    }
}
