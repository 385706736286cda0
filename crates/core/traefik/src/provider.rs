//! What differs between the sources of definitions.

use gantry_model::spec::{SecretRef, WeightedBackend};

use crate::error::ConfigError;
use crate::options::{Definition, Options};

/// A kind of definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    /// `http.middlewares`
    Middlewares,
    /// `http.serversTransports`
    ServersTransports,
}

/// Resolves the names in a configuration. Each method fails for a name that is unknown or must not be used.
pub trait Provider {
    /// Returns the definition of `NAME` or `NAME@PROVIDER`.
    fn definition(&self, section: Section, name: &str) -> Result<Definition, ConfigError>;

    /// Reads the option of `basicAuth` that names a secret.
    fn users_secret(&self, options: &mut Options) -> Result<Option<SecretRef>, ConfigError>;

    /// Reads the `service` of `errors`.
    fn page_service(&self, options: &mut Options) -> Result<WeightedBackend, ConfigError>;

    /// Returns the service that the host of a URL names, if any.
    fn service_of_url(&self, url: &str) -> Option<WeightedBackend>;
}
