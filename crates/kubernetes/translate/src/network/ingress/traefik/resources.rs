//! Reads the Middlewares and ServersTransports of one namespace.

use std::cell::RefCell;
use std::collections::BTreeMap;

use gantry_kube_objects::{Json, KubeKind};
use gantry_model::Name;
use gantry_model::resource::{GenericType, Kind, ResourceKey, Spec, TRAEFIK_GROUP};
use gantry_model::spec::{BackendRef, SecretRef, WeightedBackend};
use gantry_state::{Key, State};
use gantry_traefik::{ConfigError, Definition, Options, Provider, Section, flatten};
use serde_json::Value;

use crate::Write;
use crate::network::ingress::protections::service_of;

pub(crate) const MIDDLEWARES: &str = "middlewares";
pub(crate) const TRANSPORTS: &str = "serverstransports";
pub(crate) const PROVIDER: &str = "@kubernetescrd";

/// The remedies for missing objects.
pub(crate) const CREATE_MIDDLEWARE: &str = "create the Middleware";
pub(crate) const CREATE_TRANSPORT: &str = "create the ServersTransport";

/// Maximum size of an object, in bytes, which is parsed for each Ingress that uses it. kubectl stores a second copy of the spec.
const OBJECT_BYTES_MAX: usize = 128 << 10;

/// The objects that the Ingresses of a namespace can refer to.
pub(crate) struct Resources<'a> {
    pub(super) state: State,
    pub(super) namespace: &'a str,
    /// What has been looked up, and its definition if it exists.
    read: RefCell<BTreeMap<ResourceKey, Option<Definition>>>,
}

impl<'a> Resources<'a> {
    pub(crate) fn new(state: &State, namespace: &'a str) -> Self {
        Self {
            state: state.clone(),
            namespace,
            read: RefCell::default(),
        }
    }

    /// Makes a write conflict with a concurrent change of what has been looked up.
    pub(crate) fn add_dependencies(self, write: &mut Write<'_>) {
        for key in self.read.into_inner().into_keys() {
            write.depend_on(Key::Resource(key));
        }
    }

    pub(crate) fn load(&self, key: &ResourceKey) -> Result<Option<Definition>, ConfigError> {
        let Some(Spec::Generic(stored)) = self.state.resource(key).map(|stored| &stored.spec) else {
            return Ok(None);
        };
        if stored.body.0.len() > OBJECT_BYTES_MAX {
            return Err(ConfigError::TooLarge(OBJECT_BYTES_MAX));
        }
        let mut object: Value = serde_json::from_slice(&stored.body.0).unwrap_or_default();
        for member in object.items_mut("spec.chain.middlewares") {
            self.check_namespace(member.text("namespace"))?;
            *member = Value::String(match member.text("name") {
                name if name.contains('@') => name.to_string(),
                name => format!("{}-{name}", self.namespace),
            });
        }
        flatten(object.at("spec")).map(Some)
    }

    fn check_namespace(&self, written: &str) -> Result<(), ConfigError> {
        if written.is_empty() || written == self.namespace {
            return Ok(());
        }
        Err(ConfigError::Invalid("namespace", "that of the Middleware"))
    }
}

impl Provider for Resources<'_> {
    /// `a-b-c` could be an object of namespace `a` or `a-b`. Only the own one is tried, so no other can supply it.
    fn definition(&self, section: Section, name: &str) -> Result<Definition, ConfigError> {
        let own = name
            .strip_suffix(PROVIDER)
            .and_then(|name| name.strip_prefix(self.namespace)?.strip_prefix('-'));
        let own = own.ok_or_else(|| ConfigError::Foreign(self.namespace.to_string()))?;
        let (plural, remedy) = match section {
            Section::Middlewares => (MIDDLEWARES, CREATE_MIDDLEWARE),
            Section::ServersTransports => (TRANSPORTS, CREATE_TRANSPORT),
        };
        let generic_type = GenericType {
            group: TRAEFIK_GROUP.into(),
            kind: plural.into(),
        };
        let key = ResourceKey::new(Kind::Generic, self.namespace, own).with_type(Some(generic_type));
        let mut read = self.read.borrow_mut();
        let found = match read.get(&key) {
            Some(known) => known.clone(),
            None => self.load(&key)?,
        };
        read.insert(key, found.clone());
        found.ok_or(ConfigError::Undefined(remedy))
    }

    fn users_secret(&self, options: &mut Options) -> Result<Option<SecretRef>, ConfigError> {
        let name = Name::new(options.required("secret")?);
        Ok(Some(SecretRef::new(name.map_err(|_| {
            ConfigError::Invalid("secret", "the name of a Secret")
        })?)))
    }

    fn page_service(&self, options: &mut Options) -> Result<WeightedBackend, ConfigError> {
        self.check_namespace(&options.text("service.namespace").unwrap_or_default())?;
        let is_service = options
            .text("service.kind")
            .is_none_or(|kind| kind == KubeKind::Service.as_str());
        let name = Name::new(options.required("service.name")?);
        match (name, options.required("service.port")?.parse::<u16>()) {
            (Ok(name), Ok(port)) if is_service => Ok(BackendRef::named(name, port).into()),
            _ => Err(ConfigError::Invalid("service", "a Service with the number of a port")),
        }
    }

    fn service_of_url(&self, url: &str) -> Option<WeightedBackend> {
        service_of(url, self.namespace)
    }
}
