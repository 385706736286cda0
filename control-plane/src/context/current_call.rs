//! The authorized API call that the current task serves. The access layer sets it, and every commit consults it.
//!
//! **Invariant:** a task without a call has no exemption, so a handler that moves a write to another task cannot weaken admission.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_auth::{Attributes, Authorizer, GROUP_MASTERS, Principal, Scope, resource, verb};
use gantry_leader::admission::policy::ExecOptions;
use gantry_leader::admission::{Decision, policy};
use gantry_leader::image_access;
use gantry_leader::tasks::pulls;
use gantry_model::audit::AuditRecord;
use gantry_model::resource::{Kind, ResourceKey, Spec};
use gantry_model::{ApiError, Name, ReplicaId, Timestamp};
use gantry_rpc::limiter::Share;
use gantry_state::{Op, State, Transaction};
use serde_json::Value;

tokio::task_local! {
    static CURRENT: Arc<Call>;
}

/// The decision that admitted a call.
pub trait Authorization: Debug + Send + Sync {
    /// Repeats the decision on another view of the state.
    ///
    /// # Errors
    /// `ErrorCode::Denied` if the caller has been revoked or has lost a permission.
    fn repeat(&self, state: &State, now: Timestamp) -> Result<(), ApiError>;

    /// Returns the caller's `uid` and `extra` in a `UserInfo`, or null.
    fn user_details(&self, state: &State, now: Timestamp) -> Value;
}

/// An authorized call.
#[derive(Debug)]
pub struct Call {
    /// The caller.
    pub principal: Principal,
    /// The name of the authenticated user, which differs from that of `principal` under impersonation.
    pub authenticated: String,
    /// The id of the identity or token that was presented.
    pub credential: String,
    /// The caller's IP address.
    pub source: String,
    /// The decision that admitted the call.
    pub authorization: Arc<dyn Authorization>,
    /// Whether the caller may `use hostaccess`.
    pub has_host_access: bool,
    /// Whether only a binding in a namespace grants the shared objects that the call needs, so that they must be redacted.
    pub is_shared_only: bool,
    /// The call's audit record, with the outcome `Allowed`; `None` if the call is only audited when it is denied.
    pub audit: Option<AuditRecord>,
    /// The namespace in the call's audit record; `None` if the call is only audited when it is denied.
    pub audited_namespace: Option<String>,
    /// The name of the object that the call creates or revokes, if that was unknown when it was authorized.
    pub target_name: Mutex<String>,
    /// What webhooks and admission policies add to the audit record.
    pub annotations: Mutex<BTreeMap<String, String>>,
    /// The replica to which a call of `Engine` is confined, with the namespace in which it was authorized.
    pub replica: Option<(Name, ReplicaId)>,
    /// The options of the command that such a call creates.
    pub exec_options: ExecOptions,
    /// Whether it was authorized on a linearizable view, so that the server's state has every write that preceded the call.
    pub is_synchronized: bool,
    /// Whether the audit record has been committed.
    pub is_recorded: AtomicBool,
    /// The memory and the turn of the authenticated user.
    pub share: Share,
}

impl Call {
    /// Runs a handler as this call.
    // An `async fn` would hold the handler twice.
    pub fn scope<F: Future>(self: Arc<Self>, handler: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, handler)
    }

    /// Returns the call of the current task. There is none in a spawned task, or while a response stream is polled.
    #[must_use]
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Like [`Self::current`], for a handler.
    ///
    /// # Errors
    /// Fails if the access layer has not authorized a call.
    pub fn required() -> Result<Arc<Self>, ApiError> {
        Self::current().ok_or_else(|| ApiError::internal("call", "was not authorized"))
    }

    /// Returns the share of the current call, or one without a limit.
    #[must_use]
    pub fn current_share() -> Share {
        Self::current().map(|call| call.share.clone()).unwrap_or_default()
    }

    /// Returns the caller with the groups that it has in `state`, for a call that stays open.
    #[must_use]
    pub fn principal_in(&self, state: &State) -> Principal {
        if self.principal.name.contains(':') {
            return self.principal.clone();
        }
        let user = state.resource(&ResourceKey::new(Kind::User, "", &self.principal.name));
        match user.map(|user| (&user.metadata.name, &user.spec)) {
            Some((name, Spec::User(spec))) => Principal::user(name, spec),
            Some(_) | None => Principal::anonymous(),
        }
    }

    /// Returns whether a server or an agent makes the call.
    #[must_use]
    pub fn is_of_member(&self) -> bool {
        self.authenticated.starts_with("system:node:") || self.authenticated.starts_with("system:server:")
    }

    /// Adds an annotation to the audit record, unless it has the key.
    pub(crate) fn annotate(&self, key: String, value: String) {
        let mut annotations = self.annotations.lock().unwrap_or_else(PoisonError::into_inner);
        annotations.entry(key).or_insert(value);
    }

    /// Returns the caller as a `UserInfo` of Kubernetes.
    #[must_use]
    pub fn user_info(&self, state: &State, now: Timestamp) -> Value {
        let mut user = self.authorization.user_details(state, now);
        user["username"] = self.principal.name.as_str().into();
        user["groups"] = self.principal.groups.clone().into();
        user
    }

    /// Returns whether the caller has a permission.
    #[must_use]
    pub fn may(&self, state: &State, verb: &str, resource: &str, scope: Scope) -> bool {
        let permission = Attributes::new(verb, resource, scope);
        self.principal.is_in(GROUP_MASTERS) || Authorizer::new(state.rbac()).allows(&self.principal, &permission)
    }

    /// Checks that `state` would still admit the call. A call that has written is exempt, because it may have removed its own rights,
    /// and must not be half-applied.
    ///
    /// # Errors
    /// `ErrorCode::Denied` if the caller has been revoked or has lost a permission.
    pub fn check_admitted(&self, state: &State, now: Timestamp) -> Result<(), ApiError> {
        if self.is_recorded.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.authorization.repeat(state, now)
    }

    /// Limits a decision to the images that `call` may use and the tags that it may change.
    ///
    /// # Errors
    /// Fails if it uses another namespace's image, or changes a tag that a service with host access uses.
    pub fn check_images(call: Option<&Self>, state: &State, decision: &mut Decision) -> Result<(), ApiError> {
        let may = |verb: &str, resource: &str| call.is_some_and(|call| call.may(state, verb, resource, Scope::Cluster));
        let lacks_host_access = call.is_some_and(|call| !call.has_host_access);
        let privileged = LazyCell::new(|| policy::privileged_tags(state));
        pulls::keep_tags(state, decision, |tag| {
            may(verb::UPDATE, resource::IMAGES) && !(lacks_host_access && privileged.contains_key(tag))
        });
        // A registry request has no call. Its access already excludes those tags.
        if lacks_host_access {
            policy::check_tag_changes(state, &decision.transaction)?;
        }
        match image_access::check_use(state, &decision.transaction) {
            Err(_) if may(verb::GET, resource::IMAGES_CONTENT) => Ok(()),
            checked => checked,
        }
    }

    /// Checks that the object that a handler has looked up is in the namespace of the audit record.
    ///
    /// # Errors
    /// Fails if the name has come to denote another object since the call was admitted.
    pub fn check_audited(&self, namespace: &Name, object: String) -> Result<(), ApiError> {
        match &self.audited_namespace {
            Some(audited) if audited != namespace.as_str() => {
                Err(ApiError::conflict(object, "was created during the request").hint("try again"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Names the target of the current call for its audit record, unless the request's permission has.
    pub(crate) fn set_target(name: &str) {
        if let Some(call) = Self::current() {
            name.clone_into(&mut call.target_name.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }

    /// Adds the annotations to a record, and gives one without a name that from [`Self::set_target`].
    pub(crate) fn complete_record(&self, record: &mut AuditRecord) {
        record
            .annotations
            .clone_from(&self.annotations.lock().unwrap_or_else(PoisonError::into_inner));
        if record.name.is_empty() {
            let target = self.target_name.lock().unwrap_or_else(PoisonError::into_inner);
            record.name.clone_from(&target);
        }
    }

    /// Adds the audit record to the call's first write, so that both are committed atomically.
    pub(crate) fn attach_record(&self, transaction: &mut Transaction) {
        if let Some(record) = &self.audit
            && !transaction.ops.is_empty()
            && !self.is_recorded.load(Ordering::Relaxed)
        {
            let mut record = record.clone();
            self.complete_record(&mut record);
            transaction.ops.push(Op::Audit(Box::new(record.bounded())));
        }
    }
}
