//! What routers refer to. The labels of any service may define it, even of one whose profile is inactive, and so may `traefik_file`.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Name;
use gantry_model::spec::{BackendRef, SecretRef, WeightedBackend};
use gantry_traefik::{ConfigError, Definition, Options, Provider, Section, flatten};

use super::super::protections::service_of_url;
use super::label::Label;
use crate::compose::scalar::non_empty_text;
use crate::compose::{Context, Sources, data};
use crate::diagnostic::Sink;
use crate::files::{manifest_text, resolve};
use crate::limits::FILES_MAX;
use crate::yaml::cursor::Cursor;
use crate::yaml::tree::{Node, Value};

/// The definitions of a project.
pub(super) struct Definitions<'a, 'c> {
    context: &'a Context<'c>,
    /// The different definitions of each [`local_name`].
    named: BTreeMap<(Section, String), BTreeSet<Definition>>,
    /// The Traefik services whose labels have a port.
    services: BTreeMap<String, BackendRef>,
}

impl<'a, 'c> Definitions<'a, 'c> {
    pub(super) const fn new(context: &'a Context<'c>) -> Self {
        Self {
            context,
            named: BTreeMap::new(),
            services: BTreeMap::new(),
        }
    }

    /// Adds what the labels of one service define. `service` is its name if it is active.
    pub(super) fn add_labels(&mut self, service: Option<&Name>, labels: &[Label<'_>]) {
        let mut own = BTreeMap::<&str, Definition>::new();
        for label in labels {
            match label.key.splitn(5, '.').collect::<Vec<_>>()[..] {
                ["traefik", "http", "middlewares", name, option] => {
                    own.entry(name)
                        .or_default()
                        .insert(option.to_string(), label.value.to_string());
                }
                ["traefik", "http", "services", name, "loadbalancer.server.port"] => {
                    if let (Some(service), Ok(port)) = (service, label.value.parse::<u16>()) {
                        self.services
                            .insert(name.to_string(), BackendRef::named(service.clone(), port));
                    }
                }
                _ => {}
            }
        }
        for (name, definition) in own {
            self.define(Section::Middlewares, name, definition);
        }
    }

    fn define(&mut self, section: Section, name: &str, definition: Definition) {
        self.named
            .entry((section, local_name(name)))
            .or_default()
            .insert(definition);
    }

    /// Reads `traefik_file`: the paths of dynamic configurations, or the content of one.
    pub(super) fn add_files(&mut self, at: &Cursor<'_>) {
        if at.is_map() {
            return self.add_configuration(at, at.node);
        }
        let paths = at.items_or_one();
        if paths.len() > FILES_MAX {
            return at.error(format!("the manifest refers to more than {FILES_MAX} files"));
        }
        for path in &paths {
            for root in read_file(path, self.context).unwrap_or_default() {
                self.add_configuration(path, &root);
            }
        }
    }

    fn add_configuration(&mut self, at: &Cursor<'_>, root: &Node) {
        for protocol in root.entries() {
            for group in protocol.value.entries() {
                let path = format!("{}.{}", protocol.key, group.key);
                match path.to_ascii_lowercase().as_str() {
                    "http.middlewares" => self.add_section(at, Section::Middlewares, &group.value),
                    "http.serverstransports" => self.add_section(at, Section::ServersTransports, &group.value),
                    _ => {
                        return at.error_with(
                            format!("unsupported section '{path}' of Traefik's configuration"),
                            "keep only http.middlewares and http.serversTransports, and define routers with labels",
                        );
                    }
                }
            }
        }
    }

    fn add_section(&mut self, at: &Cursor<'_>, section: Section, node: &Node) {
        for entry in node.entries() {
            let name = format!("{}@file", entry.key);
            let definition = match flatten(&to_json(&entry.value)) {
                Ok(definition) => definition,
                Err(error) => return at.error(format!("invalid definition '{name}': {error}")),
            };
            if definition.values().any(|value| value.contains("{{")) {
                at.error_with(
                    format!("'{name}' contains a Go template"),
                    "write the configuration below `traefik_file`, with Compose's variables",
                );
            }
            if definition.keys().any(|key| self.context.charge(at, key).is_none()) {
                return;
            }
            self.define(section, &name, definition);
        }
    }
}

/// Parses a file without interpolation, since password hashes and replacements contain `$`.
fn read_file(at: &Cursor<'_>, context: &Context<'_>) -> Option<Vec<Node>> {
    let path = resolve(non_empty_text(at)?, &context.options.base_dir);
    let bytes = context
        .files
        .read(&path)
        .map_err(|error| at.error_reading(&path, error))
        .ok()?;
    let name = path.display().to_string();
    let text = manifest_text(bytes)
        .map_err(|error| at.error(format!("'{name}': {error}")))
        .ok()?;
    let sink = Sink::new(vec![name.clone()]);
    let documents = Sources::new(context.files, &sink, context.options).parse(&text, 0);
    if sink.has_errors() {
        for diagnostic in sink.into_sorted() {
            at.error_with(format!("'{name}': {}", diagnostic.message), "the file must be YAML");
        }
    }
    documents
}

fn to_json(node: &Node) -> serde_json::Value {
    match &node.value {
        Value::Null => serde_json::Value::Null,
        Value::Scalar(scalar) => scalar.text.as_str().into(),
        Value::List(items) => items.iter().map(to_json).collect(),
        Value::Map(entries) => entries
            .iter()
            .map(|entry| (entry.key.clone(), to_json(&entry.value)))
            .collect(),
    }
}

/// Returns the name of a middleware or service without the provider, if that is the labels.
pub(super) fn local_name(name: &str) -> String {
    let lower = name.trim().to_ascii_lowercase();
    lower.trim_end_matches("@docker").trim_end_matches("@swarm").to_string()
}

impl Provider for Definitions<'_, '_> {
    fn definition(&self, section: Section, name: &str) -> Result<Definition, ConfigError> {
        let mut found = self.named.get(&(section, local_name(name))).into_iter().flatten();
        match (found.next(), found.next()) {
            (Some(definition), None) => Ok(definition.clone()),
            (Some(_), Some(_)) => Err(ConfigError::Ambiguous),
            (None, _) if name.ends_with("@file") => Err(ConfigError::Undefined(
                "name its file in the top-level `x-gantry.traefik_file`",
            )),
            (None, _) => Err(ConfigError::Undefined("no service of the project has its labels")),
        }
    }

    fn users_secret(&self, options: &mut Options) -> Result<Option<SecretRef>, ConfigError> {
        let Some(path) = options.text("usersfile") else {
            return Ok(None);
        };
        let name = path.strip_prefix("/run/secrets/").and_then(|name| Name::new(name).ok());
        let declared = name.filter(|name| self.context.secrets.contains(name));
        let name = declared.ok_or(ConfigError::Invalid(
            "usersfile",
            "/run/secrets/NAME, with a top-level secret of that name",
        ))?;
        self.context
            .used
            .borrow_mut()
            .insert((data::Kind::Secret, name.clone()));
        Ok(Some(SecretRef::new(name)))
    }

    fn page_service(&self, options: &mut Options) -> Result<WeightedBackend, ConfigError> {
        let found = self.services.get(&local_name(&options.required("service")?));
        let expected = "a Traefik service of the project with the label loadbalancer.server.port";
        Ok(found.ok_or(ConfigError::Invalid("service", expected))?.clone().into())
    }

    fn service_of_url(&self, url: &str) -> Option<WeightedBackend> {
        service_of_url(url, self.context)
    }
}
