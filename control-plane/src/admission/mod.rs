//! The one place where webhooks and admission policies decide, for both APIs. See `docs/design/kubernetes.md`.
//!
//! **Invariant:** no lock or shared permit is held during a call, so a webhook that hangs delays only the requests that it matches.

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
use gantry_kube_objects::webhook::{Action, Attributes, Operation, Review, Webhook};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_kube_translate::admission::{is_authorized, parameters};
use gantry_kube_translate::{ObjectKey, namespaces, operations, uid};
use gantry_model::ApiError;
use gantry_model::panic::contain;
use gantry_state::State;
use serde_json::{Value, json};

pub use self::collection::admit_collection;
pub use self::connection::{admit_connection, check_connection, options_kind};
pub use self::transaction::{Extent, TransactionReview};
use crate::context::{Context, Cost, Rules, WebhookClient};
use crate::current_call::Call;
use crate::webhook_client;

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
        let labeled = match submission.resource.built_in_kind() {
            KubeKind::Namespace => submission.name,
            _ => submission.namespace,
        };
        let principal = submission.controller.or(call.map(|call| &call.principal))?;
        let caller = call.filter(|_| submission.controller.is_none());
        let mut user = caller.map_or(Value::Null, |call| {
            call.authorization.user_details(state, context.env.now())
        });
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
        let mut changes = 0;
        let mut seen = vec![None; self.clients.len()];
        for is_first in [true, false] {
            for (client, seen) in self.clients.iter().zip(&mut seen) {
                let is_repeated = client.webhook.spec.text("reinvocationPolicy") == "IfNeeded";
                let is_due = is_first || (is_repeated && seen.is_some_and(|seen| seen < changes));
                if !client.webhook.is_mutating || !is_due {
                    continue;
                }
                let Some(review) = self.review(client, old, new).await? else {
                    continue;
                };
                if let Some(patched) = self.call(client, &review).await?.filter(|patched| *patched != *new) {
                    *new = patched;
                    changes += 1_usize;
                }
                *seen = Some(changes);
            }
        }
        Ok(())
    }

    /// Evaluates the policies, then calls the validating webhooks concurrently. Returns the error of the first that denies.
    pub async fn validate(&self, old: &Value, new: &Value) -> Result<(), Status> {
        let action = self.attributes.action();
        let policies = &self.rules.policies;
        if policies.iter().any(|policy| policy.matching_type(&action).is_some()) {
            let mut versions = Vec::new();
            for policy in policies {
                let wanted = policy.matching_type(&action);
                versions.push((
                    self.convert(wanted.as_ref(), old).await?,
                    self.convert(wanted.as_ref(), new).await?,
                ));
            }
            let verdict = self.compute(|| self.evaluate_policies(&versions)).await?;
            self.report(verdict.warnings, verdict.annotations);
            verdict.denial.map_or(Ok(()), Err)?;
        }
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
    fn evaluate_policies(&self, versions: &[(Cow<'_, Value>, Cow<'_, Value>)]) -> Verdict {
        let state = &self.state;
        let name = self.attributes.namespace;
        let namespace = operations::get(
            state,
            ResourceType::named(KubeKind::Namespace),
            &ObjectKey::new("", name),
        );
        let namespace = namespace.filter(|_| !name.is_empty()).map(|found| found.versioned());
        let mut verdict = Verdict::default();
        for (policy, (old, new)) in self.rules.policies.iter().zip(versions) {
            let objects = Objects {
                old,
                new,
                namespace: namespace.as_ref().unwrap_or(&Value::Null),
            };
            let find_parameters = || parameters(state, policy, name);
            policy.evaluate(&self.attributes, objects, &find_parameters, &mut verdict);
        }
        verdict
    }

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
        let build = || Review::new(webhook, &self.attributes, &old, &new, &uid);
        self.compute(build).await?.or_else(|why| {
            let why = format!("failed to match webhook {:?}: {why}", webhook.name());
            self.fail(
                webhook,
                Status::forbidden(self.attributes.resource, self.attributes.name, why),
            )
        })
    }

    /// Returns the patched object.
    async fn call(&self, client: &WebhookClient, review: &Review<'_>) -> Result<Option<Value>, Status> {
        let response = match webhook_client::post(self.context, client, review.document.to_string()).await {
            Ok(body) => self.compute(|| review.read(&body)).await?,
            Err(why) => Err(why),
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
