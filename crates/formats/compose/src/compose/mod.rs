//! Converts a Compose tree to the model: the top level and the references between its parts.
//!
//! **Invariant:** all parse errors are reported in one pass, before the model is validated. A reader that fails reports
//! the error and continues with a default. The application is only returned if there were no errors.

mod autoscale;
mod block_io;
mod build;
pub(crate) mod canonical;
mod checks;
mod confidential;
mod container;
mod data;
mod deploy;
mod develop;
mod devices;
mod environment;
mod extension;
mod health;
mod image;
mod include;
mod ingress;
mod jobs;
mod joins;
mod keys;
mod logging;
mod mounts;
mod names;
mod namespaces;
mod network;
mod policy;
mod ports;
mod pre_start;
mod probes;
mod process;
mod project;
mod rebase;
#[cfg(test)]
mod reference;
mod resolver;
mod resources;
mod restart;
pub(crate) mod scalar;
mod service;
mod shared_network;
mod sources;
mod template;
mod validation;
mod volume_class;
mod volume_policy;
mod workload;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Name;
use gantry_model::spec::{Application, NetworkSpec, VolumeSpec};

pub use develop::{WatchAction, WatchRule};
pub use image::ImageSource;
pub(crate) use include::merge_documents;
pub use project::directory_name;
pub(crate) use project::project_name;
pub(crate) use rebase::expand_home;
pub(crate) use sources::{Scope, Sources};

use ingress::traefik;
use network::ipam;

use crate::diagnostic::Site;
use crate::yaml::confidential::Confidential;
use crate::yaml::cursor::Cursor;
use crate::{Files, Options};

/// The network shared by services that have no `networks` key.
const NETWORK_DEFAULT: &str = "default";

/// The top-level mappings whose entries become services of the application. They share their names.
const WORKLOAD_SECTIONS: [&str; 2] = ["services", "jobs"];

/// The source file and environment variable of each secret that has either.
pub(crate) type SecretSources = BTreeMap<Name, (Option<String>, Option<String>)>;

/// State shared by all readers.
#[derive(Clone)]
pub(crate) struct Context<'c> {
    pub options: &'c Options,
    /// The environment from the options, plus Compose's own variables.
    pub environment: &'c BTreeMap<String, String>,
    pub included_variables: &'c sources::IncludedVariables,
    pub confidential: &'c Confidential,
    /// The total size of the values that passed [`Self::charge`].
    pub copied_bytes: Cell<usize>,
    pub files: &'c dyn Files,
    /// Collects the bind sources that are relative to the project.
    pub project_paths: &'c RefCell<BTreeMap<String, Site>>,
    pub namespace: Name,
    pub networks: BTreeMap<Name, NetworkSpec>,
    /// The subnets from which services may request static addresses.
    pub subnets: ipam::Subnets,
    pub volumes: BTreeMap<Name, VolumeSpec>,
    /// All services and jobs, active or not.
    pub service_names: BTreeSet<Name>,
    pub configs: BTreeSet<Name>,
    pub secrets: BTreeSet<Name>,
    pub secret_sources: SecretSources,
    /// The configs and secrets used by an active service. Only their content is read.
    pub used: RefCell<BTreeSet<(data::Kind, Name)>>,
}

impl Context<'_> {
    /// Accounts for a copy of a value that `at` refers to by name. Reports an error if the copies are too large together.
    fn charge<'v>(&self, at: &Cursor<'_>, value: &'v str) -> Option<&'v str> {
        let bytes_max = crate::limits::variable_bytes_max(self.options.is_text);
        self.copied_bytes
            .set(self.copied_bytes.get().saturating_add(value.len()));
        if self.copied_bytes.get() > bytes_max {
            at.error_with(
                format!("the copies of variables and volume options exceed {bytes_max} bytes"),
                "share a large value as one config or secret",
            );
            return None;
        }
        Some(value)
    }

    /// Returns the cluster-wide name of the resource that the manifest calls `key`.
    fn cluster_name(&self, key: &Name, shared: Option<&Name>) -> String {
        shared.map_or_else(|| format!("{}_{key}", self.namespace), Name::to_string)
    }

    /// Reports a reference to a name that is not declared at the top level. `known` lists the declared names. Returns
    /// true if the reference is valid.
    fn check_declared<'k>(
        at: &Cursor<'_>,
        what: &str,
        name: &Name,
        is_known: bool,
        known: impl Iterator<Item = &'k Name>,
    ) -> bool {
        if !is_known {
            let help = at.suggest(name.as_str(), known.map(Name::as_str)).map_or_else(
                || format!("declare it under '{what}s:' at the top level"),
                |other| format!("did you mean '{other}'?"),
            );
            at.error_with(format!("{what} '{name}' is not declared"), help);
        }
        is_known
    }
}

/// A parsed service, with the source locations needed by cross-service checks.
pub(crate) struct ParsedService {
    pub name: Name,
    /// The location of its name.
    pub site: Site,
    pub spec: gantry_model::spec::ServiceSpec,
    pub image: ImageSource,
    /// The location of each entry of `spec.ports`.
    pub ports: Vec<Site>,
    /// The location of each entry of `spec.depends_on`.
    pub depends_on: BTreeMap<Name, Site>,
    /// The location of the name of its test job.
    pub test: Option<Site>,
    /// The service whose network this one shares, and the location of that setting.
    pub shares_network_of: Option<(Name, Site)>,
    /// Its references to the volumes and namespaces of other containers.
    pub references: joins::References,
    /// Whether `restart` or `deploy.restart_policy` is given.
    pub has_restart: bool,
    /// Whether the manifest determines the number of replicas.
    pub has_count: bool,
}

/// An application, and the image source of each service.
pub(crate) type ParsedApplication = (Application, BTreeMap<Name, ImageSource>);

/// Reads a whole application. The result is only valid if the sink has no errors.
pub(crate) fn application(
    root: &Cursor<'_>,
    mut context: Context<'_>,
    sink: &crate::diagnostic::Sink,
) -> ParsedApplication {
    root.check_keys(keys::TOP);
    let strategy = extension::namespace_strategy(root);
    declare(root, &mut context);
    let (mut parsed, mut inactive) = service::services(root, &context);
    jobs::add(root, &mut parsed, &mut inactive, &context);
    traefik::translate(root, &mut parsed, &context);
    autoscale::check_targets(root, &parsed);
    for parsed_service in &mut parsed {
        let own = parsed_service.spec.placement.strategy;
        parsed_service.spec.placement.strategy = own.or(strategy);
    }
    let images = parsed
        .iter()
        .map(|parsed_service| (parsed_service.name.clone(), parsed_service.image.clone()))
        .collect();
    names::check_legacy_references(&parsed, &context, sink);
    image::resolve_mounted_services(&mut parsed, &context.namespace);
    joins::resolve(&mut parsed, &context.namespace, sink);
    shared_network::merge_into_hosts(&mut parsed, sink);
    joins::inherit(&mut parsed, sink);
    checks::across_services(&mut parsed, &inactive, sink);
    ipam::check_subnets(&context.subnets, &parsed, sink);
    volume_policy::assign(root, &mut parsed, &context);
    ingress::acme::resolve_secrets(root, &mut parsed, &context);
    let mut configs = data::contents(root, data::Kind::Config, &context);
    confidential::mark_configs(root.node, &mut configs, &context);
    let secrets = data::contents(root, data::Kind::Secret, &context);
    let uncounted = parsed.iter().filter(|service| !service.has_count);
    let keep_replicas = uncounted.map(|service| service.name.clone()).collect();
    let sites = validation::Sites::take(&mut parsed);
    let mut services: BTreeMap<_, _> = parsed
        .into_iter()
        .map(|parsed_service| (parsed_service.name, parsed_service.spec))
        .collect();
    confidential::mark_services(root.node, &mut services, &context);
    mounts::check_storage(root, &services);
    let networks = network::in_use(context.networks, &services);
    let application = Application {
        namespace: context.namespace,
        services,
        networks,
        volumes: context.volumes,
        configs,
        secrets,
        keep_replicas,
        unselected: inactive,
    };
    // After an error, the application contains defaults in place of the invalid values.
    if !sink.has_errors() {
        validation::report(&application, root, &sites, sink);
    }
    (application, images)
}

/// Reads the top-level declarations that services may refer to.
fn declare(root: &Cursor<'_>, context: &mut Context<'_>) {
    let namespace = context.namespace.clone();
    mounts::declare_project_paths(root, context);
    context.networks = root.read_or_default("networks", |at| network::networks(at, &namespace));
    context.subnets = root.read_or_default("networks", ipam::subnets);
    context.volumes = root.read_or_default("volumes", |at| mounts::volumes(at, &namespace));
    context.configs = root.read_or_default("configs", data::names);
    context.secrets = root.read_or_default("secrets", data::names);
    let names = WORKLOAD_SECTIONS.map(|section| root.read_or_default(section, service_names));
    context.service_names = names.into_iter().flatten().collect();
    let base = &context.options.base_dir;
    context.secret_sources = root.read_or_default("secrets", |at| build::secret_sources(at, base));
    if let Ok(name) = Name::new(NETWORK_DEFAULT) {
        context.networks.entry(name).or_default();
    }
}

pub(crate) fn service_names(at: &Cursor<'_>) -> BTreeSet<Name> {
    let entries = at.node.entries().iter();
    entries.filter_map(|entry| scalar::to_name(&entry.key).ok()).collect()
}
