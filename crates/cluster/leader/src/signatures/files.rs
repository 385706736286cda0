//! The files that a service brings besides its images, and that no signature can cover.
//!
//! Rules treat them as one repository, [`PROJECT_FILES`]. For example, a rule for `*` refuses `./bin:/own:ro` and a config with the
//! mode 0755, unless it exempts that repository. A rule for `ghcr.io/acme/*` refuses neither.
//!
//! **Invariant:** like an image, a file is checked when it enters a service, so a new rule stops nothing.
//! Out of scope: directories of a node, which need host access, and whatever a running container reads or writes.

use std::collections::BTreeSet;

use gantry_model::ApiError;
use gantry_model::object::{Service, SignatureRule};
use gantry_model::spec::ServiceSpec;
use gantry_state::{Op, State, Transaction};

use super::{rules, written_replicas};

/// The repository that stands for these files in a rule. It is below `gantry.local`, so no registry can make an image pass as exempt.
pub const PROJECT_FILES: &str = "gantry.local/project/files";

/// The permission bits that let someone execute a file.
const EXECUTABLE: u32 = 0o111;

/// A file or directory that can hold a program.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct UnsignedFile {
    /// How a message names it.
    description: String,
    /// The digest or ID of its content. It is empty for a projected file, whose content changes without a write of the service.
    version: String,
}

/// A file of a service, and a rule that refuses it.
#[derive(Debug)]
pub struct FileViolation<'a> {
    /// The service.
    pub service: &'a Service,
    /// The rule.
    pub rule: &'a SignatureRule,
    file: UnsignedFile,
}

impl<'a> FileViolation<'a> {
    /// Returns the violations of a service's spec.
    #[must_use]
    pub fn of_service(state: &'a State, service: &'a Service) -> Vec<Self> {
        Self::of_spec(state, service, &service.spec)
    }

    fn of_spec(state: &'a State, service: &'a Service, spec: &ServiceSpec) -> Vec<Self> {
        let mut violations = Vec::new();
        for rule in rules(state) {
            if rule.applies_in(Some(&service.namespace)) && refuses_files(rule) {
                let files = unsigned_files(spec).into_iter();
                violations.extend(files.map(|file| Self { service, rule, file }));
            }
        }
        violations
    }

    /// Returns the violations by the files that a transaction adds to services, or to replicas with their ephemeral containers.
    #[must_use]
    pub fn of_write(state: &'a State, transaction: &'a Transaction) -> Vec<Self> {
        let mut added = Vec::new();
        if rules(state).is_empty() {
            return added;
        }
        for service in transaction.ops.iter().filter_map(Op::service) {
            added.extend(Self::of_new_files(state, service, &service.spec));
        }
        for replica in written_replicas(state, transaction) {
            // Such a container can mount a volume of the pod that no container of the template does, and that the spec thus lacks.
            if let Some(stored) = replica.stored
                && replica.changes.ephemeral_containers.len() > stored.metadata().changes.ephemeral_containers.len()
                && let Some(revision) = state.revision_without_changes(stored)
            {
                let extended = replica.changes.extended(&revision.spec);
                added.extend(Self::of_new_files(state, replica.service, &extended));
            }
        }
        added
    }

    /// Returns the violations by those files of a spec that the stored service and its replicas lack.
    fn of_new_files(state: &'a State, service: &'a Service, spec: &ServiceSpec) -> Vec<Self> {
        let mut violations = Self::of_spec(state, service, spec);
        if !violations.is_empty() {
            let running = running_files(state, service);
            violations.retain(|violation| !running.contains(&violation.file));
        }
        violations
    }

    /// Returns whether a retained revision in the namespace has the file.
    #[must_use]
    pub fn was_admitted(&self, state: &State) -> bool {
        state
            .services_in(&self.service.namespace)
            .flat_map(|service| state.revisions_of(service.id))
            .any(|revision| unsigned_files(&revision.spec).contains(&self.file))
    }

    /// Describes the violation, without its service.
    #[must_use]
    pub fn reason(&self) -> String {
        format!(
            "{} violates signature rule {}: found files outside a signed image",
            self.file.description, self.rule.name
        )
    }

    /// Returns the refusal by an enforced rule.
    #[must_use]
    pub fn refusal(&self) -> ApiError {
        ApiError::denied(self.service.object(), self.reason()).hint(format!(
            "put programs into the image, and settings into configs that are not executable; \
             or ask an admin to set the rule again with all of its options and --exempt {PROJECT_FILES}"
        ))
    }
}

fn refuses_files(rule: &SignatureRule) -> bool {
    rule.covers(&BTreeSet::from([PROJECT_FILES.to_string()])) && !rule.exempts(PROJECT_FILES)
}

/// Returns the files of the stored service and of its replicas.
fn running_files(state: &State, service: &Service) -> BTreeSet<UnsignedFile> {
    let stored = state.service(service.id);
    let mut files = stored.map(|stored| unsigned_files(&stored.spec)).unwrap_or_default();
    let replicas = state.replicas_of(service.id).filter(|replica| replica.is_active());
    for spec in replicas.filter_map(|replica| state.extended_spec(replica)) {
        files.append(&mut unsigned_files(&spec));
    }
    files
}

/// Returns the shipped files of a spec, whose modes only a node can see, and its executable configs, secrets and projected files.
fn unsigned_files(spec: &ServiceSpec) -> BTreeSet<UnsignedFile> {
    let mut files = BTreeSet::new();
    for container in spec.containers() {
        for mount in container.project_mounts.iter() {
            files.extend(mount.image().map(|digest| UnsignedFile {
                description: format!("bind mount {}", mount.source),
                version: digest.clone(),
            }));
        }
        let mounts = container.configs.iter().chain(&container.secrets);
        for mount in mounts.filter(|mount| mount.mode & EXECUTABLE != 0) {
            files.insert(UnsignedFile {
                description: format!("executable config or secret {}", mount.source),
                version: mount.id.map(|id| id.to_string()).unwrap_or_default(),
            });
        }
    }
    let projected = spec.template.projected_files();
    for file in projected.filter(|file| file.mode & EXECUTABLE != 0) {
        let description = match file.source.reference() {
            Some(reference) => format!("executable config or secret {}", reference.name),
            // An annotation can hold a script too.
            None => format!("executable projected file {}", file.path),
        };
        let version = String::new();
        files.insert(UnsignedFile { description, version });
    }
    files
}
