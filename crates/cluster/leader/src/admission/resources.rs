//! Admission of resources and of the tokens of users.
//!
//! **Invariant:** deleting a user removes its credentials and its grants in the same transaction.
//! Out of scope: permissions and privilege escalation, which the caller checks against the same view.

use gantry_env::Env;
use gantry_model::object::TokenRecord;
use gantry_model::resource::{
    AccessTokenSpec, BUILT_IN_ROLES, Kind, OwnerKind, OwnerReference, Resource, ResourceKey, Spec, Subject, UserRef,
    entries_size,
};
use gantry_model::{ApiError, ByteSize, ErrorCode, Name, Timestamp, TokenId, Uid};
use gantry_reconcile::claims::unclaimed;
use gantry_state::{Claimant, Key, Object, Op, Precondition, State, Transaction};

use super::metadata::lifecycle::{deletion, succeeding};
use super::metadata::owners;
use super::networking::{addresses, frontends, network_policies, networks};
use super::removal::volume_deletion;
use super::versions::data;
use super::{TransactionBuilder, unchanged};

/// Maximum number of cluster-scoped resources of one kind, and of generic resources or routes in a namespace.
const CLUSTER_RESOURCES_MAX: usize = 10_000;

/// Maximum number of resources of one kind in a namespace. Authorizing a call visits every role and binding.
const NAMESPACE_RESOURCES_MAX: usize = 1000;

/// Maximum total size, as JSON, of the resources of one kind in a namespace, so that its admin cannot fill the store.
const NAMESPACE_BYTES_MAX: usize = 2 << 20;

/// The same for routes, which every ingress node holds.
const ROUTE_BYTES_MAX: usize = 8 << 20;

/// The same for generic resources, whose types share the limits; also of those without a namespace.
const GENERIC_BYTES_MAX: usize = 32 << 20;

/// What an owner reference counts for in the size of a resource.
const OWNER_BYTES: usize = 256;

/// Maximum number of unexpired bearer and join tokens of one user.
const USER_TOKENS_MAX: usize = 100;

/// An admitted write.
#[derive(Debug)]
pub struct Admitted {
    /// The resource as it will be stored or, for a deletion, as it was.
    pub resource: Resource,
    /// The transaction; without operations if nothing changes.
    pub transaction: Transaction,
}

/// Creates a resource.
///
/// # Errors
/// Fails if the resource is invalid, exists or exceeds a limit.
pub fn create(state: &State, env: &dyn Env, requested: &Resource) -> Result<Admitted, ApiError> {
    create_as(state, env, requested, Uid(0))
}

/// Like [`create`], for a resource whose uid the server has already generated. If that is 0, it gets a new one.
///
/// # Errors
/// See [`create`].
pub fn create_with_uid(state: &State, env: &dyn Env, requested: &Resource) -> Result<Admitted, ApiError> {
    create_as(state, env, requested, requested.metadata.uid)
}

fn create_as(state: &State, env: &dyn Env, requested: &Resource, uid: Uid) -> Result<Admitted, ApiError> {
    let key = requested.key();
    frontends::reject_derived(requested)?;
    validate(requested)?;
    // The namespace may exist without stored settings.
    if requested.expiry().is_some() {
        let error = ApiError::invalid(key.to_string(), "namespace.expiry: cannot be written directly");
        return Err(error.hint("create the namespace with `gantry preview create`"));
    }
    let is_declared = key.kind == Kind::Network && !networks::members(state, &key.name).is_empty();
    if state.resource(&key).is_some() || is_declared {
        return Err(ApiError::new(
            ErrorCode::AlreadyExists,
            key.to_string(),
            "already exists",
        ));
    }
    networks::check_subnet(state, requested)?;
    owners::check(state, &key.to_string(), None, &requested.metadata)?;
    let mut resource = succeeding(None, requested.clone(), env);
    if uid != Uid(0) && !state.has_uid(uid) {
        resource.metadata.uid = uid;
    }
    write(state, env, frontends::allocate(state, resource)?)
}

/// Replaces a resource, or removes a deleted one that has no finalizers left. A `version` or uid of 0 matches any.
///
/// # Errors
/// Fails if the resource is invalid, does not exist, has another version or uid, or exceeds a limit.
pub fn update(state: &State, env: &dyn Env, requested: &Resource, version: u64) -> Result<Admitted, ApiError> {
    let key = requested.key();
    frontends::reject_owned(state, &key)?;
    validate(requested)?;
    let stored = find_version(state, &key, version)?;
    frontends::reject_derived(stored)?;
    frontends::reject_derived(requested)?;
    if ![Uid(0), stored.metadata.uid].contains(&requested.metadata.uid) {
        return Err(modified(&key));
    }
    let valid = requested.validate_update(stored);
    valid.map_err(|violations| violations.into_error(key.to_string()))?;
    owners::check(state, &key.to_string(), Some(&stored.metadata), &requested.metadata)?;
    let resource = frontends::allocate(state, succeeding(Some(stored), requested.clone(), env))?;
    if resource == *stored {
        let transaction = Transaction::new(env.now(), Vec::new());
        return Ok(Admitted { resource, transaction });
    }
    if resource.metadata.deleted_at.is_some() && resource.metadata.finalizers.is_empty() {
        return remove_unused(state, env, resource);
    }
    write(state, env, resource)
}

/// Creates or replaces a [derived](Resource::is_derived) route or gateway. It keeps the requested creation time, which is that of its
/// source and decides the precedence of rules. The limits of the namespace apply to the source instead.
///
/// # Errors
/// Fails if the resource is invalid, a user's resource has its name, or its addresses cannot be allocated.
pub fn put_derived(state: &State, env: &dyn Env, requested: Resource) -> Result<Admitted, ApiError> {
    let key = requested.key();
    validate(&requested)?;
    let stored = state.resource(&key);
    if stored.is_some_and(|stored| !stored.is_derived()) {
        let error = ApiError::new(ErrorCode::AlreadyExists, key.to_string(), "already exists");
        return Err(error.hint("delete it with gantry, or choose another name"));
    }
    let created_at = requested.metadata.created_at;
    let mut resource = succeeding(stored, requested, env);
    resource.metadata.created_at = created_at;
    let resource = frontends::allocate(state, resource)?;
    if stored == Some(&resource) {
        let transaction = Transaction::new(env.now(), Vec::new());
        return Ok(Admitted { resource, transaction });
    }
    write(state, env, resource)
}

/// Deletes a resource, or only sets its deletion time if it has finalizers. A `version` of 0 matches any.
///
/// # Errors
/// Fails if the resource is built in, does not exist, has another version or is in use.
pub fn delete(state: &State, env: &dyn Env, key: &ResourceKey, version: u64) -> Result<Admitted, ApiError> {
    let is_built_in = |name: &&str| *key == ResourceKey::new(Kind::Role, "", name);
    if BUILT_IN_ROLES.iter().any(is_built_in) {
        let reason = "is built in and cannot be deleted";
        return Err(ApiError::invalid(key.to_string(), reason));
    }
    if key.kind == Kind::Volume {
        let (resource, transaction) = volume_deletion::delete_one(state, env.now(), key, version)?;
        return Ok(Admitted { resource, transaction });
    }
    if key.kind == Kind::Network && state.resource(key).is_none() {
        return Err(networks::not_deletable(state, &key.name));
    }
    frontends::reject_owned(state, key)?;
    let stored = find_version(state, key, version)?;
    if stored.is_derived() && stored.metadata.owners.iter().any(|owner| is_live(state, key, owner)) {
        frontends::reject_derived(stored)?;
    }
    reject_default_certificate(state, key)?;
    let mut admitted = remove_unused(state, env, stored.clone())?;
    if key.kind == Kind::User {
        revoke_credentials(state, &user_ref(&admitted.resource), &mut admitted.transaction);
        remove_from_bindings(
            state,
            admitted.resource.metadata.name.as_str(),
            &mut admitted.transaction,
        );
    }
    Ok(admitted)
}

fn reject_default_certificate(state: &State, key: &ResourceKey) -> Result<(), ApiError> {
    let setting = state
        .cluster()
        .and_then(|cluster| cluster.config.default_certificate.as_deref());
    if setting.is_some_and(|used| *key == ResourceKey::new(Kind::Secret, used.namespace.as_str(), used.secret.as_str()))
    {
        let error = ApiError::conflict(key.to_string(), "is in use as the cluster's default certificate");
        return Err(error.hint("choose another first, or run `gantry cluster update --default-tls none`"));
    }
    Ok(())
}

/// Returns whether the generic resource that owns `dependent` exists and is not being deleted.
fn is_live(state: &State, dependent: &ResourceKey, owner: &OwnerReference) -> bool {
    let OwnerKind::Generic(generic_type) = &owner.kind else {
        return false;
    };
    let key = ResourceKey::new(Kind::Generic, &dependent.namespace, owner.name.as_str());
    let source = state.resource(&key.with_type(Some(generic_type.clone())));
    source.is_some_and(|source| source.metadata.uid == owner.uid && source.metadata.deleted_at.is_none())
}

/// Deletes a resource like [`delete`], and keeps the objects that it owns.
///
/// # Errors
/// Fails like [`delete`], and for a kind that grants access, whose dependents must be revoked with it.
pub fn delete_and_orphan(state: &State, env: &dyn Env, key: &ResourceKey, version: u64) -> Result<Admitted, ApiError> {
    if grants_access(key.kind) {
        let reason = "grants access and cannot be deleted with `orphan`";
        let error = ApiError::invalid(key.to_string(), reason);
        return Err(error.hint("remove it from the owners of the objects to keep, then delete it"));
    }
    let mut admitted = delete(state, env, key, version)?;
    owners::orphan_dependents(state, admitted.resource.metadata.uid, &mut admitted.transaction);
    Ok(admitted)
}

/// Returns whether the kind is a credential or a grant. These cannot orphan their dependents.
const fn grants_access(kind: Kind) -> bool {
    matches!(kind, Kind::User | Kind::AccessToken | Kind::Role | Kind::RoleBinding)
}

fn write(state: &State, env: &dyn Env, resource: Resource) -> Result<Admitted, ApiError> {
    check_capacity(state, &resource)?;
    let mut builder = TransactionBuilder::new(state, env);
    if let (Some(_), Some(namespace)) = (resource.data(), &resource.metadata.namespace) {
        data::store(&mut builder, resource.clone());
        data::rotate(&mut builder, namespace, |_| true)?;
        data::check_mounts(&builder)?;
    } else {
        network_policies::check_budget(&mut builder, &resource)?;
        builder.require_unchanged(Key::Resource(resource.key()));
        let claimant = Claimant::of_resource(&resource).into_iter();
        builder
            .require
            .extend(claimant.flat_map(|claimant| unclaimed(state, claimant)));
        let warning = Claimant::of_resource(&resource).and_then(|written| addresses::warning(state, written));
        builder.ops.push(Op::put(resource.clone()));
        builder.ops.extend(warning);
    }
    let transaction = builder.finish().transaction;
    Ok(Admitted { resource, transaction })
}

fn remove_unused(state: &State, env: &dyn Env, mut resource: Resource) -> Result<Admitted, ApiError> {
    let key = resource.key();
    let mut transaction = Transaction::new(env.now(), Vec::new());
    let users = match key.kind {
        Kind::Config | Kind::Secret => Some(data::users(state, &resource)),
        Kind::Network => Some(networks::members(state, &key.name)),
        _ => None,
    };
    if let Some(users) = users {
        if !users.is_empty() {
            let reason = format!("is in use by {}", users.join(", "));
            let hint = "deploy them without it, and wait until their old replicas have stopped; \
                a finished run of a cron job keeps it until you remove that run with `gantry service rm`";
            return Err(ApiError::conflict(key.to_string(), reason).hint(hint));
        }
        transaction.require.push(Precondition::Unused(key.clone()));
    }
    transaction.require.push(unchanged(state, Key::Resource(key)));
    transaction.ops.extend(deletion(&mut resource, env.now()));
    Ok(Admitted { resource, transaction })
}

/// Returns a stored resource.
///
/// # Errors
/// Fails if it does not exist.
pub fn find<'a>(state: &'a State, key: &ResourceKey) -> Result<&'a Resource, ApiError> {
    let not_found = || ApiError::not_found(key.to_string(), "not found");
    state.resource(key).ok_or_else(not_found)
}

/// Returns the reference that credentials of the named user hold.
///
/// # Errors
/// Fails if the user does not exist.
pub fn find_user(state: &State, name: &str) -> Result<UserRef, ApiError> {
    find(state, &ResourceKey::new(Kind::User, "", name)).map(user_ref)
}

/// Stores a bearer token.
///
/// # Errors
/// Fails if its user does not exist or has too many tokens.
pub fn create_access_token(
    state: &State,
    env: &dyn Env,
    id: TokenId,
    token: AccessTokenSpec,
) -> Result<Transaction, ApiError> {
    let mut transaction = reserve_token(state, &token.user, env.now())?;
    let name = Name::new(id.to_string()).expect("every id is a valid name");
    let resource = succeeding(None, Resource::new(None, name, Spec::AccessToken(token)), env);
    let key = Key::Resource(resource.key());
    transaction.ops.push(Op::put(resource));
    Ok(transaction.requiring(Precondition::Absent(key)))
}

/// Stores a single-use join token that enrolls `user`.
///
/// # Errors
/// Fails if the user does not exist or has too many tokens.
pub fn create_join_token(state: &State, user: UserRef, mut token: TokenRecord) -> Result<Transaction, ApiError> {
    let mut transaction = reserve_token(state, &user, token.created_at)?;
    let key = Key::Token(token.id);
    token.user = Some(user);
    token.single_use = true;
    transaction.ops.push(Op::put(Object::Token(token)));
    Ok(transaction.requiring(Precondition::Absent(key)))
}

/// Returns a precondition that the user is not deleted before the transaction commits.
///
/// # Errors
/// Fails if the user has been deleted.
pub fn require_user(state: &State, user: &UserRef) -> Result<Precondition, ApiError> {
    let key = ResourceKey::new(Kind::User, "", user.name.as_str());
    if state.user(user).is_none() {
        return Err(ApiError::denied(key.to_string(), "was deleted"));
    }
    Ok(unchanged(state, Key::Resource(key)))
}

fn validate(resource: &Resource) -> Result<(), ApiError> {
    let object = || resource.key().to_string();
    if resource.kind() == Kind::AccessToken {
        let error = ApiError::invalid(object(), "cannot be written directly");
        return Err(error.hint("create a token with `gantry user token`"));
    }
    // An editor could keep any other owner with a finalizer, or orphan its dependents, and so make a grant permanent.
    let may_own_grants = |owner: &OwnerKind| matches!(owner, OwnerKind::Resource(kind) if grants_access(*kind));
    if grants_access(resource.kind()) && !resource.metadata.owners.iter().all(|owner| may_own_grants(&owner.kind)) {
        let reason = "metadata.owners: must be users, access tokens, roles or role bindings for this kind";
        return Err(ApiError::invalid(object(), reason));
    }
    resource
        .validate()
        .map_err(|violations| violations.into_error(object()))
}

fn find_version<'a>(state: &'a State, key: &ResourceKey, version: u64) -> Result<&'a Resource, ApiError> {
    let stored = find(state, key)?;
    if version != 0 && version != state.modified(&Key::Resource(key.clone())) {
        return Err(modified(key));
    }
    Ok(stored)
}

fn modified(key: &ResourceKey) -> ApiError {
    ApiError::conflict(key.to_string(), "was modified since it was read").hint("read it again and retry")
}

/// Checks the limits on the resources of one kind and namespace. Concurrent writes can exceed them slightly.
fn check_capacity(state: &State, written: &Resource) -> Result<(), ApiError> {
    let key = written.key();
    let (scope, count_max, bytes_max) = match (key.kind, key.namespace.is_empty()) {
        // The policy limits their size together with their versions.
        (Kind::Config | Kind::Secret, _) => return Ok(()),
        _ if written.is_derived() => return Ok(()),
        // Otherwise an editor could keep an administrator from setting a quota by filling the namespace.
        _ if gantry_reconcile::is_quota(&key) => return Ok(()),
        (Kind::Route, _) => ("namespace", CLUSTER_RESOURCES_MAX, Some(ROUTE_BYTES_MAX)),
        (Kind::Generic, true) => ("cluster", CLUSTER_RESOURCES_MAX, Some(GENERIC_BYTES_MAX)),
        (Kind::Generic, false) => ("namespace", CLUSTER_RESOURCES_MAX, Some(GENERIC_BYTES_MAX)),
        (_, true) => ("cluster", CLUSTER_RESOURCES_MAX, None),
        (_, false) => ("namespace", NAMESPACE_RESOURCES_MAX, Some(NAMESPACE_BYTES_MAX)),
    };
    let others = || {
        state
            .resources_in(key.kind, &key.namespace)
            .filter(|other| other.metadata.uid != written.metadata.uid && !other.is_derived())
    };
    let is_exceeded = |max: &usize| size(written) + others().map(size).sum::<usize>() > *max;
    let limit = match bytes_max.filter(is_exceeded) {
        _ if others().count() >= count_max => count_max.to_string(),
        Some(max) => ByteSize(max as u64).to_string(),
        None => return Ok(()),
    };
    let reason = format!("exceeds the {scope}'s limit of {limit} for {}", written.kind().plural());
    Err(ApiError::exhausted(written.key().to_string(), reason).hint("delete unused ones"))
}

/// Returns the approximate size of a resource in bytes.
pub(super) fn size(resource: &Resource) -> usize {
    let content = match &resource.spec {
        Spec::Config(object) | Spec::Secret(object) => entries_size(&object.data),
        Spec::Generic(generic) => generic.body.0.len(),
        _ => return serde_json::to_vec(resource).map_or(0, |json| json.len()),
    };
    content + metadata_size(resource)
}

pub(super) fn metadata_size(resource: &Resource) -> usize {
    let metadata = &resource.metadata;
    let pairs = metadata.labels.iter().chain(&metadata.annotations);
    pairs.map(|(key, value)| key.len() + value.len()).sum::<usize>()
        + metadata.finalizers.iter().map(String::len).sum::<usize>()
        + metadata.owners.len() * OWNER_BYTES
        + metadata.document.0.len()
}

/// Returns what a credential of a stored user refers to it by.
#[must_use]
pub fn user_ref(user: &Resource) -> UserRef {
    UserRef {
        name: user.metadata.name.clone(),
        uid: user.metadata.uid,
    }
}

/// Returns the key and expiry time of each bearer and join token of a user.
fn tokens_of(state: &State, user: &UserRef) -> Vec<(Key, Timestamp)> {
    let join = state.tokens().filter(|token| token.user.as_ref() == Some(user));
    let mut tokens: Vec<_> = join.map(|token| (Key::Token(token.id), token.expires_at)).collect();
    for resource in state.resources(Kind::AccessToken) {
        if let Spec::AccessToken(token) = &resource.spec
            && token.user == *user
        {
            tokens.push((Key::Resource(resource.key()), token.expires_at));
        }
    }
    tokens
}

/// Checks that the user may have another token, and returns a transaction that deletes the expired ones.
fn reserve_token(state: &State, user: &UserRef, now: Timestamp) -> Result<Transaction, ApiError> {
    let precondition = require_user(state, user)?;
    let (expired, valid): (Vec<_>, Vec<_>) = tokens_of(state, user)
        .into_iter()
        .partition(|(_, expires_at)| *expires_at <= now);
    if valid.len() >= USER_TOKENS_MAX {
        let reason = format!("has reached the limit of {USER_TOKENS_MAX} unexpired tokens");
        let error = ApiError::exhausted(format!("user {}", user.name), reason);
        return Err(error.hint("delete a token, or wait until one expires"));
    }
    let ops: Vec<Op> = expired.into_iter().map(|(key, _)| Op::Delete(key)).collect();
    Ok(Transaction::new(now, ops).requiring(precondition))
}

/// A credential that is issued concurrently is missed, but it is invalid without its user.
fn revoke_credentials(state: &State, user: &UserRef, transaction: &mut Transaction) {
    let tokens = tokens_of(state, user).into_iter();
    transaction.ops.extend(tokens.map(|(key, _)| Op::Delete(key)));
    for identity in state.identities() {
        if identity.user.as_ref() == Some(user) && identity.revoked_at.is_none() {
            let mut revoked = identity.clone();
            revoked.revoked_at = Some(transaction.at);
            let key = Key::Identity(identity.id.clone());
            transaction.require.push(unchanged(state, key));
            transaction.ops.push(Op::put(revoked));
        }
    }
}

/// Keeps a later user of the same name from inheriting the grants.
pub fn remove_from_bindings(state: &State, user: &str, transaction: &mut Transaction) {
    let subject = Subject::User(user.to_string());
    for stored in state.resources(Kind::RoleBinding) {
        if let Spec::RoleBinding(binding) = &stored.spec
            && binding.subjects.contains(&subject)
        {
            let mut binding = binding.clone();
            let mut metadata = stored.metadata.clone();
            binding.subjects.retain(|other| *other != subject);
            metadata.generation += 1;
            let key = Key::Resource(stored.key());
            transaction.require.push(unchanged(state, key.clone()));
            let op = if binding.subjects.is_empty() {
                Op::Delete(key)
            } else {
                let spec = Spec::RoleBinding(binding);
                Op::put(Resource { metadata, spec })
            };
            transaction.ops.push(op);
        }
    }
}

#[cfg(test)]
mod tests {
    use gantry_env::FreshIds;

    use gantry_env::Seeded;
    use gantry_model::DurationMs;
    use gantry_model::object::{IdentityRecord, Role};
    use gantry_model::resource::{RoleBindingSpec, RoleRef, UserSpec};
    use gantry_state::Outcome;

    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).expect("valid name")
    }

    fn alice() -> Resource {
        Resource::new(None, name("alice"), Spec::User(UserSpec::default()))
    }

    fn binding(text: &str, users: &[&str]) -> Resource {
        let spec = Spec::RoleBinding(RoleBindingSpec {
            role: RoleRef::ClusterRole(name("view")),
            subjects: users.iter().map(|user| Subject::User(user.to_string())).collect(),
        });
        Resource::new(Some(name("team")), name(text), spec)
    }

    fn commit(state: &mut State, transaction: &Transaction) {
        let (outcome, _) = state.apply(state.revision() + 1, 1, transaction);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    }

    fn stored(resources: &[Resource]) -> (State, Seeded) {
        let mut state = State::default();
        let env = Seeded::new(1, Timestamp(1));
        for resource in resources {
            let admitted = create(&state, &env, resource).expect("valid resource");
            commit(&mut state, &admitted.transaction);
        }
        (state, env)
    }

    fn add_token(state: &mut State, env: &Seeded) -> Result<(), ApiError> {
        let token = AccessTokenSpec {
            user: find_user(state, "alice")?,
            secret_sha256: "0".repeat(64),
            expires_at: env.now().after(DurationMs(10)),
            logouts: Default::default(),
        };
        let transaction = create_access_token(state, env, env.token_id(), token)?;
        commit(state, &transaction);
        Ok(())
    }

    fn code<T>(result: Result<T, ApiError>) -> Option<ErrorCode> {
        result.err().map(|error| error.code)
    }

    #[test]
    fn an_update_checks_the_version_and_counts_only_changes_of_the_spec() {
        let (state, env) = stored(&[binding("a", &["alice"])]);
        let mut same = binding("a", &["alice"]);
        assert_eq!(code(create(&state, &env, &same)), Some(ErrorCode::AlreadyExists));
        assert_eq!(code(update(&state, &env, &same, 2)), Some(ErrorCode::Conflict));
        let admit = |resource: &Resource| update(&state, &env, resource, 1).expect("valid update");
        assert!(admit(&same).transaction.ops.is_empty());
        same.metadata.labels.insert("tier".to_string(), "web".to_string());
        assert_eq!(admit(&same).resource.metadata.generation, 1);
        assert_eq!(admit(&binding("a", &["bob"])).resource.metadata.generation, 2);
    }

    #[test]
    fn built_in_roles_cannot_be_deleted_and_users_have_no_finalizers() {
        let (state, env) = stored(&[]);
        let view = ResourceKey::new(Kind::Role, "", "view");
        assert_eq!(code(delete(&state, &env, &view, 0)), Some(ErrorCode::Invalid));
        let mut user = alice();
        user.metadata.finalizers.push("backup".to_string());
        assert_eq!(code(create(&state, &env, &user)), Some(ErrorCode::Invalid));
    }

    #[test]
    fn a_user_cannot_have_finalizers() {
        let mut held = alice();
        held.metadata.finalizers.push("keep".to_string());
        let (state, env) = stored(&[alice()]);
        assert_eq!(code(update(&state, &env, &held, 0)), Some(ErrorCode::Invalid));
    }

    #[test]
    fn deleting_a_user_removes_its_credentials_and_grants() {
        let (mut state, env) = stored(&[alice(), binding("a", &["alice"]), binding("b", &["alice", "bob"])]);
        add_token(&mut state, &env).expect("first token");
        let mut identity = IdentityRecord::new(Role::User, "id", "laptop", Timestamp(1), Timestamp(9));
        identity.user = find_user(&state, "alice").ok();
        commit(&mut state, &Transaction::new(env.now(), vec![Op::put(identity)]));
        let admitted = delete(&state, &env, &alice().key(), 0).expect("user exists");
        commit(&mut state, &admitted.transaction);
        assert!(state.is_revoked("id"));
        let counts = [Kind::User, Kind::AccessToken, Kind::RoleBinding].map(|kind| state.resources(kind).count());
        assert_eq!(counts, [0, 0, 1]);
        let remaining = binding("b", &["bob"]);
        assert_eq!(find(&state, &remaining.key()).expect("kept").spec, remaining.spec);
    }

    #[test]
    fn only_unexpired_tokens_count_towards_the_limit() {
        let (mut state, env) = stored(&[alice()]);
        for _ in 0..USER_TOKENS_MAX {
            add_token(&mut state, &env).expect("below the limit");
        }
        assert_eq!(code(add_token(&mut state, &env)), Some(ErrorCode::Exhausted));
        env.advance(DurationMs(10));
        add_token(&mut state, &env).expect("the others have expired");
        assert_eq!(state.resources(Kind::AccessToken).count(), 1);
    }
}
