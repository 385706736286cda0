//! Decides which images of a write must satisfy the signature rules, and whether they do.
//!
//! **Invariant:** an image is checked when its digest enters a service. Restarts, scaling and moves therefore need no registry, and a
//! new rule stops nothing.
//! Out of scope: finding and verifying signatures (`control-plane`).
//!
//! # Example
//!
//! `web` runs an unsigned image when an admin adds a rule.
//!
//! - An editor changes its environment. The write has no [new uses](new_uses), and passes.
//! - The editor deploys a signed image. [`Subject::violated`] returns the rule until a server has added the key to the evidence.
//! - The editor later rolls back. The unsigned digest is new to the service again, and is refused.

mod files;

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::build::RegistryAuth;
use gantry_model::container::PullPolicy;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{
    BaseEvidence, Replica, Service, SignatureRule, TemplateChanges, Verification, canonical_repository,
};
use gantry_model::resource::{NAMESPACE_IMAGE_PREFIX, Spec, image_namespace};
use gantry_model::spec::{DataKind, ServiceSpec};
use gantry_model::{Bytes64, Digest, ImageReference, Name, ObjectRef};
use gantry_state::{NewEvent, Object, Op, State, Transaction};

pub use self::files::{FileViolation, PROJECT_FILES};

/// Number of an image's repositories beyond which only those count that bring it under another rule.
const REPOSITORIES_MAX: usize = 4;

/// Returns the cluster's rules.
#[must_use]
pub fn rules(state: &State) -> &[SignatureRule] {
    match state.cluster() {
        Some(cluster) => &cluster.config.signature_rules,
        None => &[],
    }
}

/// An image that a service is to run or mount.
#[derive(Debug, Clone, Copy)]
pub struct ImageUse<'a> {
    /// The service.
    pub service: &'a Service,
    /// The image, written as in the container.
    pub image: &'a str,
    /// The digest that runs.
    pub digest: &'a str,
}

impl<'a> ImageUse<'a> {
    /// Returns the pinned images of a service's spec.
    pub fn of_service(service: &'a Service) -> impl Iterator<Item = Self> {
        service.spec.images().filter_map(move |(image, digest)| {
            let digest = digest.as_deref()?;
            Some(Self { service, image, digest })
        })
    }

    /// Returns whether the stored service, or one of its replicas, already has the digest.
    #[must_use]
    pub fn is_running(&self, state: &State) -> bool {
        let replicas = state.replicas_of(self.service.id).filter(|replica| replica.is_active());
        let mut specs = replicas.filter_map(|replica| state.extended_spec(replica));
        state
            .service(self.service.id)
            .is_some_and(|stored| self.is_in(&stored.spec))
            || specs.any(|spec| self.is_in(&spec))
    }

    /// Returns whether a retained revision in the namespace has the digest.
    #[must_use]
    pub fn was_admitted(&self, state: &State) -> bool {
        state
            .services_in(&self.service.namespace)
            .flat_map(|service| state.revisions_of(service.id))
            .any(|revision| self.is_in(&revision.spec))
    }

    fn is_in(&self, spec: &ServiceSpec) -> bool {
        spec.images().any(|(_, digest)| digest.as_deref() == Some(self.digest))
    }

    /// Describes the image. `ops` is the write that adds it, which may also store the service's pull secret.
    #[must_use]
    pub fn subject(&self, state: &State, ops: &[Op]) -> Subject {
        let namespace = &self.service.namespace;
        let settings = &self.service.spec.image_pull;
        let mut subject = Subject::new(state, Some(namespace), &[self.image.to_string()], self.digest);
        let options = settings.images.get(self.image);
        subject.is_cluster_only = options.is_some_and(|options| options.policy == PullPolicy::Build);
        let mut secrets: Vec<&Bytes64> = Vec::new();
        for op in ops {
            if let Some(resource) = op.object().and_then(Object::as_resource)
                && let Spec::Secret(data) = &resource.spec
                && resource.metadata.namespace.as_ref() == Some(namespace)
                && settings.secrets.contains(&resource.metadata.name)
            {
                secrets.extend(data.data.values());
            }
        }
        let stored = settings
            .secrets
            .iter()
            .filter_map(|name| state.data_named(DataKind::Secret, namespace, name));
        secrets.extend(stored.flat_map(|secret| secret.data.values()));
        if let Some(registry) = subject.references.first().map(ImageReference::registry)
            && let Some(auth) = secrets
                .iter()
                .find_map(|value| RegistryAuth::from_pull_secret(&value.0, registry))
        {
            subject.auth.insert(registry.to_string(), auth);
        }
        subject
    }
}

/// Returns the images that a transaction adds to services and replicas in the namespaces with a rule.
#[must_use]
pub fn new_uses<'a>(state: &'a State, transaction: &'a Transaction) -> Vec<ImageUse<'a>> {
    let rules = rules(state);
    let mut uses = Vec::new();
    if rules.is_empty() {
        return uses;
    }
    let written = transaction.ops.iter().filter_map(Op::service);
    uses.extend(written.flat_map(ImageUse::of_service));
    for WrittenReplica {
        stored,
        service,
        changes,
    } in written_replicas(state, transaction)
    {
        let mut images = own_images(changes);
        if let Some(stored) = stored {
            let earlier = own_images(&stored.metadata().changes);
            images.retain(|image| !earlier.contains(image));
        }
        uses.extend(
            images
                .into_iter()
                .map(|(image, digest)| ImageUse { service, image, digest }),
        );
    }
    let mut seen = BTreeSet::new();
    uses.retain(|used| {
        rules.iter().any(|rule| rule.applies_in(Some(&used.service.namespace)))
            && seen.insert((used.service.id, used.image, used.digest))
            && !used.is_running(state)
    });
    uses
}

/// A replica as a transaction stores it.
struct WrittenReplica<'a> {
    /// `None` for a new replica.
    stored: Option<&'a Replica>,
    service: &'a Service,
    /// How it differs from its template.
    changes: &'a TemplateChanges,
}

/// Iterates over the replicas that a transaction stores, or whose metadata it replaces.
fn written_replicas<'a>(state: &'a State, transaction: &'a Transaction) -> impl Iterator<Item = WrittenReplica<'a>> {
    transaction.ops.iter().filter_map(move |op| {
        let (replica, changes) = if let Op::SetMetadata { replica, metadata } = op {
            (state.replica(*replica)?, &metadata.changes)
        } else {
            let replica = op.object()?.as_replica()?;
            (replica, &replica.metadata().changes)
        };
        let mut written = transaction.ops.iter().filter_map(Op::service);
        let service = state
            .service(replica.service)
            .or_else(|| written.find(|new| new.id == replica.service))?;
        Some(WrittenReplica {
            stored: state.replica(replica.id),
            service,
            changes,
        })
    })
}

/// Returns the pinned images that a replica has besides those of its template, each with its digest.
fn own_images(changes: &TemplateChanges) -> Vec<(&str, &str)> {
    let added = changes
        .ephemeral_containers
        .iter()
        .flat_map(|ephemeral| ephemeral.container.spec.images());
    let changed = changes.images.iter().map(|changed| (&changed.image, &changed.digest));
    let pinned = added
        .chain(changed)
        .filter_map(|(image, digest)| Some((image.as_str(), digest.as_deref()?)));
    let pulled = changes
        .pulled
        .iter()
        .map(|pulled| (pulled.image.as_str(), pulled.digest.as_str()));
    pinned.chain(pulled).collect()
}

/// Returns the operation that records the violation of a rule, unless that was done recently.
#[must_use]
pub fn warning_event(state: &State, object: ObjectRef, warning: &str) -> Option<Op> {
    let message = truncate(warning, MESSAGE_BYTES_MAX).to_string();
    crate::writes::record_once(state, NewEvent::new(object, EventKind::Warning, message))
}

/// An image that is being checked.
#[derive(Debug, Clone, Default)]
pub struct Subject {
    /// The namespace that uses it.
    pub namespace: Option<Name>,
    /// The image as the user wrote it.
    pub image: String,
    /// Its digest.
    pub digest: String,
    /// Where its signatures may be: the user's reference, and then its tags.
    pub references: Vec<ImageReference>,
    /// The repositories that rules are matched with.
    pub names: BTreeSet<String>,
    /// Whether it was built in the cluster or pushed to it, so that its name means nothing to an external registry.
    pub is_cluster_only: bool,
    /// Credentials by registry host.
    pub auth: BTreeMap<String, RegistryAuth>,
    /// What has been verified so far.
    pub verification: Verification,
}

impl Subject {
    /// Describes an image with the given names, of which the first is the user's. It also gets those of all tags of the same content
    /// that the namespace sees, so that neither a second tag nor an ID hides it from a rule.
    #[must_use]
    pub fn new(state: &State, namespace: Option<&Name>, names: &[String], digest: &str) -> Self {
        let stored = state.image(digest).and_then(|record| record.verification.as_deref());
        let mut subject = Self {
            namespace: namespace.cloned(),
            image: names.first().cloned().unwrap_or_default(),
            digest: digest.to_string(),
            verification: stored.cloned().unwrap_or_default(),
            ..Self::default()
        };
        let related = same_content(state, digest);
        let tags = state.tags().filter(|tag| related.contains(&tag.digest));
        let links = state
            .registry_manifests()
            .filter(|link| related.contains(&link.digest.to_string()));
        let known = tags.map(|tag| &tag.reference).chain(links.map(|link| &link.repository));
        let visible =
            known.filter(|name| image_namespace(name).is_none_or(|owner| namespace.map(Name::as_str) == Some(owner)));
        for name in names.iter().chain(visible) {
            for reference in name.parse::<ImageReference>().ok().into_iter().chain(public_name(name)) {
                subject.add_name(rules(state), reference);
            }
        }
        subject
    }

    fn add_name(&mut self, rules: &[SignatureRule], reference: ImageReference) {
        let name = canonical_repository(&reference);
        let alone = BTreeSet::from([name.clone()]);
        let is_relevant = self.names.len() < REPOSITORIES_MAX
            || rules
                .iter()
                .any(|rule| rule.covers(&alone) && !rule.covers(&self.names));
        if is_relevant && self.names.insert(name) {
            self.references.push(reference);
        }
    }

    /// Returns those of `rules` that cover the image and that it does not satisfy.
    #[must_use]
    pub fn violated<'a>(&self, rules: &'a [SignatureRule]) -> Vec<&'a SignatureRule> {
        let evidence = &self.verification.evidence;
        let is_satisfied = |rule: &SignatureRule| {
            rule.accepts(evidence) || (rule.trusts_builder(evidence) && self.untrusted_base(rule, rules).is_none())
        };
        rules
            .iter()
            .filter(|rule| rule.covers(&self.names) && !is_satisfied(rule))
            .collect()
    }

    /// Returns a base image that keeps `rule` from trusting the build: one that violates a rule that is at least as strict.
    #[must_use]
    pub fn untrusted_base(&self, rule: &SignatureRule, rules: &[SignatureRule]) -> Option<&BaseEvidence> {
        self.verification.bases.iter().find(|base| {
            let mut binding = rules.iter().filter(|other| rule.only_warns || !other.only_warns);
            binding.any(|other| {
                other.covers(&base.names) && !other.accepts(&base.evidence) && !other.trusts_builder(&base.evidence)
            })
        })
    }
}

/// Returns an image, its members if it is an index, the copies of those with other compression, and the indexes that list any of them.
fn same_content(state: &State, digest: &str) -> BTreeSet<String> {
    let mut related: BTreeSet<String> = state.members_of([digest]).iter().map(ToString::to_string).collect();
    related.insert(digest.to_string());
    let configs: BTreeSet<Digest> = related
        .iter()
        .filter_map(|image| state.image(image)?.config_digest.parse().ok())
        .collect();
    let copies = configs.into_iter().flat_map(|config| state.images_with_blob(config));
    related.extend(copies.map(|copy| copy.digest.clone()));
    let images: Vec<Digest> = related.iter().filter_map(|image| image.parse().ok()).collect();
    let indexes = images.into_iter().flat_map(|image| state.indexes_with(image));
    related.extend(indexes.map(|index| index.digest.clone()));
    related
}

/// Returns the name that a private tag stands for, such as `host:5000/web:v1` for `gantry.local/shop/host_5000/web:v1`.
fn public_name(tag: &str) -> Option<ImageReference> {
    let (_, name) = tag.strip_prefix(NAMESPACE_IMAGE_PREFIX)?.split_once('/')?;
    let with_port = name
        .split_once('/')
        .map(|(host, path)| format!("{}/{path}", host.replace('_', ":")));
    with_port
        .and_then(|name| name.parse().ok())
        .or_else(|| name.parse().ok())
}
