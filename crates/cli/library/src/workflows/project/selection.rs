//! Selects the services of a project by name and by `depends_on`.

use std::collections::{BTreeMap, BTreeSet};

use gantry_client::Client;
use gantry_model::object::Service;
use gantry_model::spec::{Application, Dependency, ServiceSpec};
use gantry_model::{ApiError, Name};

use crate::workflows::manifest::Manifest;

/// Service names.
pub type Names = BTreeSet<Name>;

/// The services of a manifest or of the cluster.
pub struct Services<'a>(BTreeMap<&'a Name, &'a ServiceSpec>);

impl<'a> Services<'a> {
    /// Returns the services of an application.
    pub fn declared(application: &'a Application) -> Self {
        Self(application.services.iter().collect())
    }

    /// Returns those of `manifest`, or else the deployed ones.
    pub fn of(manifest: Option<&'a Manifest>, deployed: &'a [Service]) -> Self {
        match manifest {
            Some(manifest) => Self::declared(&manifest.application),
            None => Self(deployed.iter().map(|service| (&service.name, &*service.spec)).collect()),
        }
    }

    /// Returns the named services, or all if `names` is empty. A co-located container denotes the service that runs it.
    ///
    /// # Errors
    /// Fails for an unknown name.
    pub fn named(&self, names: &[String]) -> Result<Names, ApiError> {
        if names.is_empty() {
            return Ok(self.0.keys().map(|name| (*name).clone()).collect());
        }
        names.iter().map(|name| self.find(name)).collect()
    }

    /// Like [`Self::named`], for a command that stops replicas.
    ///
    /// # Errors
    /// Also fails for a co-located container whose service is not named too, because the command would affect that service.
    pub fn named_to_stop(&self, names: &[String]) -> Result<Names, ApiError> {
        for name in names {
            let owner = self.find(name)?;
            if !names.iter().any(|name| name == owner.as_str()) {
                let reason = format!("runs in the replicas of service {owner}, and cannot be removed separately");
                let error = ApiError::invalid(format!("service {name}"), reason);
                return Err(error.hint(format!("name {owner} to act on both")));
            }
        }
        self.named(names)
    }

    /// Returns the service with this name, or with a co-located container of this name.
    ///
    /// # Errors
    /// The error lists the services.
    pub fn find(&self, text: &str) -> Result<Name, ApiError> {
        let has_container = |spec: &ServiceSpec| {
            let mut colocated = spec.template.containers.iter().skip(1);
            colocated.any(|container| container.name.as_str() == text)
        };
        let exact = self.0.iter().find(|(name, _)| name.as_str() == text);
        let found = exact.or_else(|| self.0.iter().find(|(_, spec)| has_container(spec)));
        found.map(|(name, _)| (*name).clone()).ok_or_else(|| {
            let known: Vec<&str> = self.0.keys().map(|name| name.as_str()).collect();
            let hint = match known.is_empty() {
                true => "the project has no services".to_string(),
                false => format!("the project's services are: {}", known.join(", ")),
            };
            ApiError::not_found(format!("service {text}"), "no such service").hint(hint)
        })
    }

    /// Returns `names` and all that they depend on, each after its dependencies.
    pub fn with_dependencies(&self, names: &Names) -> Vec<Name> {
        let mut seen = Names::new();
        let mut order = Vec::new();
        for name in names {
            self.visit(name, &mut seen, &mut order);
        }
        order
    }

    fn visit(&self, name: &Name, seen: &mut Names, order: &mut Vec<Name>) {
        let Some(spec) = self.0.get(name).filter(|_| seen.insert(name.clone())) else {
            return;
        };
        for dependency in spec.depends_on.keys() {
            self.visit(dependency, seen, order);
        }
        order.push(name.clone());
    }

    /// Adds the services that depend on `names`, directly or not, through the dependencies that `follows` accepts.
    pub fn with_dependants(&self, mut names: Names, follows: impl Fn(&Dependency) -> bool) -> Names {
        loop {
            let before = names.len();
            for (name, spec) in &self.0 {
                if spec
                    .depends_on
                    .iter()
                    .any(|(on, how)| names.contains(on) && follows(how))
                {
                    names.insert((*name).clone());
                }
            }
            if names.len() == before {
                return names;
            }
        }
    }
}

/// Returns the services of a project in the cluster, without the runs of cron jobs and of `compose run`.
///
/// # Errors
/// Fails if no server responds.
pub async fn deployed(client: &Client, namespace: &str) -> Result<Vec<Service>, ApiError> {
    let mut services = client.services(namespace).await?;
    services.retain(is_declared);
    Ok(services)
}

/// Returns the services among `stored` that a manifest can define.
pub fn declared(stored: &[Service]) -> Vec<Service> {
    stored.iter().filter(|service| is_declared(service)).cloned().collect()
}

/// Returns the one-off commands of these services.
pub fn one_offs(stored: &[Service], services: &Names) -> Names {
    let is_selected = |job: &&Service| !job.deleting && job.spec.one_off_of().is_some_and(|of| services.contains(of));
    stored.iter().filter(is_selected).map(|job| job.name.clone()).collect()
}

/// Returns whether a manifest can define the service, unlike a run of a cron job or of `compose run`.
pub fn is_declared(service: &Service) -> bool {
    service.owner.is_none() && !service.spec.is_one_off()
}

/// Returns the services that a manifest defines, including those of inactive profiles.
pub fn defined(manifest: &Manifest) -> Names {
    let active = manifest.application.services.keys();
    active.chain(&manifest.application.unselected).cloned().collect()
}

/// Returns the names as the API takes them.
pub fn strings<'a>(names: impl IntoIterator<Item = &'a Name>) -> Vec<String> {
    names.into_iter().map(ToString::to_string).collect()
}

/// Removes all services but `names` from an application, with the configs and secrets that only they use. Applying those would
/// replace the replicas of the removed services.
pub fn narrow(application: &mut Application, names: &Names) {
    let used = |application: &Application| -> (Names, Names) {
        let containers = || application.services.values().flat_map(ServiceSpec::containers);
        let rules = application.services.values().flat_map(|spec| &spec.ingress);
        let certificates = rules.flat_map(|rule| rule.secrets()).map(|secret| &secret.source);
        let configs = containers()
            .flat_map(|container| &container.configs)
            .map(|config| &config.source);
        let secrets = containers()
            .flat_map(|container| &container.secrets)
            .map(|secret| &secret.source);
        (
            configs.cloned().collect(),
            secrets.chain(certificates).cloned().collect(),
        )
    };
    let before = used(application);
    let others = application.services.keys().filter(|name| !names.contains(*name));
    application.unselected.extend(others.cloned());
    application.services.retain(|name, _| names.contains(name));
    application.keep_replicas.retain(|name| names.contains(name));
    let after = used(application);
    let stays = |name: &Name, before: &Names, after: &Names| after.contains(name) || !before.contains(name);
    application.configs.retain(|name, _| stays(name, &before.0, &after.0));
    let policies = application
        .services
        .values()
        .flat_map(|spec| spec.volume_policies.iter());
    let of_backups: Names = policies
        .filter_map(|policy| Some(policy.backup.as_ref()?.secret.clone()))
        .collect();
    application.secrets.retain(|name, spec| {
        stays(name, &before.1, &after.1) || of_backups.contains(spec.shared_name.as_ref().unwrap_or(name))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = "\
services:
  api: {image: a, depends_on: {db: {condition: service_started, restart: true}}, configs: [api]}
  db: {image: a, configs: [db]}
  proxy: {image: a, network_mode: 'service:web'}
  web: {image: a, depends_on: [api]}
configs:
  api: {content: one}
  db: {content: two}
";

    fn application() -> Application {
        let source = gantry_compose::Source {
            name: "compose.yaml".to_string(),
            text: MANIFEST.to_string(),
        };
        let options = gantry_compose::Options {
            base_dir: "/srv/shop".into(),
            ..gantry_compose::Options::default()
        };
        let loaded = gantry_compose::load(&[source], &options, &gantry_compose::MemoryFiles::default());
        loaded.application.expect("a valid manifest")
    }

    #[test]
    fn names_select_dependencies_and_dependants() {
        let application = application();
        let services = Services::declared(&application);
        let named = |name: &str| services.named(&[name.to_string()]).expect("it exists");
        assert_eq!(
            strings(&services.with_dependencies(&named("proxy"))),
            ["db", "api", "web"]
        );
        let dependants = |follows: fn(&Dependency) -> bool| strings(&services.with_dependants(named("db"), follows));
        assert_eq!(dependants(|_| true), ["api", "db", "web"]);
        assert_eq!(dependants(|how| how.restart), ["api", "db"]);
        let error = services.find("cache").expect_err("it does not exist");
        assert!(error.hint.ends_with("api, db, web"), "{error:?}");
    }

    #[test]
    fn a_colocated_container_does_not_stop_its_service() {
        let application = application();
        let services = Services::declared(&application);
        let select = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            services.named_to_stop(&names).map(|found| strings(&found))
        };
        assert!(select(&["proxy"]).is_err());
        assert_eq!(select(&["proxy", "web"]).expect("both are named"), ["web"]);
        assert_eq!(select(&[]).expect("all are meant"), ["api", "db", "web"]);
    }

    #[test]
    fn narrowing_drops_the_configs_of_other_services() {
        let mut application = application();
        narrow(&mut application, &["db".parse().expect("a name")].into());
        assert_eq!(strings(application.services.keys()), ["db"]);
        assert_eq!(strings(application.configs.keys()), ["db"]);
        assert_eq!(strings(&application.unselected), ["api", "web"]);
    }
}
