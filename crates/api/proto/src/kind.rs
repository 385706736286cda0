//! Document kinds, which identify the model type of a document's JSON.

/// `object::Node`
pub const NODE: &str = "node";
/// `object::Service`
pub const SERVICE: &str = "service";
/// `object::Replica`
pub const REPLICA: &str = "replica";
/// `object::RevisionRecord`
pub const REVISION: &str = "revision";
/// A namespace: its name and contents.
pub const NAMESPACE: &str = "namespace";
/// `object::ImageRecord`
pub const IMAGE: &str = "image";
/// `object::RegistryToken`
pub const REGISTRY_TOKEN: &str = "registry_token";
/// `object::TagRecord`
pub const TAG: &str = "tag";
/// `object::DataRecord` of a config.
pub const CONFIG: &str = "config";
/// `object::DataRecord` of a secret, its content left empty.
pub const SECRET: &str = "secret";
/// `object::VolumeRecord` of a writable directory of a project. Reading it requires a namespace.
pub const PROJECT_DIRECTORY: &str = "project_directory";
/// `object::TokenRecord`
pub const TOKEN: &str = "token";
/// `object::IdentityRecord`
pub const IDENTITY: &str = "identity";
/// `explain::Event`
pub const EVENT: &str = "event";
/// `spec::Application`
pub const APPLICATION: &str = "application";
/// `spec::UpdateConfig`
pub const UPDATE_CONFIG: &str = "update_config";

/// Kinds that `Cluster.Read` and `Cluster.Watch` support.
pub const READABLE: [&str; 12] = [
    NODE, SERVICE, REPLICA, REVISION, NAMESPACE, IMAGE, TAG, CONFIG, SECRET, TOKEN, EVENT,
];
