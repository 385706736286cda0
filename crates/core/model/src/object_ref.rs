//! Typed references to the objects that events and errors are about.

use std::fmt;

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

use crate::slot::Slot;
use crate::{ReplicaId, Text};

/// The object that an event or an error is about. It may no longer exist.
///
/// ```
/// use gantry_model::{ObjectKind, ObjectRef};
///
/// let web = ObjectRef::service("shop", "web");
/// assert_eq!(web.kind, ObjectKind::Service);
/// assert_eq!(web.to_string(), "service shop/web");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectRef {
    /// The kind of the object.
    pub kind: ObjectKind,
    /// Its namespace; empty if it belongs to the whole cluster.
    #[serde(default, skip_serializing_if = "Text::is_empty")]
    pub namespace: Text,
    /// Its name or id. For a replica, the name of its service.
    pub name: Text,
    /// Set for a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaRef>,
}

/// One replica of the service that an [`ObjectRef`] names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaRef {
    /// The slot, which successive replicas share.
    pub slot: Slot,
    /// The replica's id.
    pub id: ReplicaId,
}

/// The kinds of objects that code distinguishes. Displayed in lower case.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the variants are terms of the glossary")]
pub enum ObjectKind {
    Cluster,
    Server,
    Node,
    Namespace,
    Image,
    Service,
    Replica,
    Volume,
    Config,
    Secret,
    /// Any other kind, by its name.
    #[serde(untagged)]
    Other(Text),
}

impl ObjectRef {
    /// Refers to an object of the whole cluster.
    pub fn new(kind: ObjectKind, name: impl AsRef<str>) -> Self {
        Self::namespaced(kind, "", name)
    }

    /// Refers to an object in a namespace.
    pub fn namespaced(kind: ObjectKind, namespace: impl AsRef<str>, name: impl AsRef<str>) -> Self {
        Self {
            kind,
            namespace: namespace.as_ref().into(),
            name: name.as_ref().into(),
            replica: None,
        }
    }

    /// Refers to the cluster, without its name.
    #[must_use]
    pub fn cluster() -> Self {
        Self::new(ObjectKind::Cluster, "")
    }

    /// Refers to a node.
    pub fn node(name: impl AsRef<str>) -> Self {
        Self::new(ObjectKind::Node, name)
    }

    /// Refers to a service.
    pub fn service(namespace: impl AsRef<str>, name: impl AsRef<str>) -> Self {
        Self::namespaced(ObjectKind::Service, namespace, name)
    }

    /// Refers to a volume.
    pub fn volume(namespace: impl AsRef<str>, name: impl AsRef<str>) -> Self {
        Self::namespaced(ObjectKind::Volume, namespace, name)
    }

    /// Returns the name of the service, if this is a service or one of its replicas.
    #[must_use]
    pub fn service_name(&self) -> Option<&str> {
        matches!(self.kind, ObjectKind::Service | ObjectKind::Replica).then_some(self.name.as_str())
    }

    /// Returns the name within the namespace: `web`, or `web.2` for a replica.
    #[must_use]
    pub fn local_name(&self) -> String {
        match self.replica {
            Some(replica) => format!("{}.{}", self.name, replica.slot),
            None => self.name.to_string(),
        }
    }

    /// Returns the name with the namespace, if there is one: `shop/web.2`.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        format!("{}{separator}{}", self.namespace, self.local_name())
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.is_empty() {
            return write!(formatter, "{}", self.kind);
        }
        write!(formatter, "{} {}", self.kind, self.qualified_name())
    }
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

impl From<&str> for ObjectKind {
    fn from(name: &str) -> Self {
        Self::deserialize(StrDeserializer::<Error>::new(name)).unwrap_or_else(|_| Self::Other(name.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_is_displayed_as_its_kind_and_qualified_name() {
        let mut replica = ObjectRef::namespaced(ObjectKind::Replica, "shop", "web");
        replica.replica = Some(ReplicaRef {
            slot: Slot::Index(2),
            id: ReplicaId(7),
        });
        let route = ObjectRef::namespaced("route".into(), "shop", "web");
        for (reference, text) in [
            (ObjectRef::cluster(), "cluster"),
            (ObjectRef::node("alpha"), "node alpha"),
            (replica, "replica shop/web.2"),
            (route, "route shop/web"),
        ] {
            assert_eq!(reference.to_string(), text);
            let stored = rmp_serde::to_vec_named(&reference).expect("it can be encoded");
            assert_eq!(rmp_serde::from_slice(&stored).ok(), Some(reference));
        }
        assert_eq!(ObjectKind::from("secret"), ObjectKind::Secret);
    }
}
