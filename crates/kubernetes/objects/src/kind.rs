//! The built-in kinds as an enum, so that a misspelled kind does not compile.

use std::fmt;

use serde::{Serialize, Serializer};

/// Defines [`KubeKind`], whose variants are spelled exactly like the kinds.
macro_rules! kinds {
    ($($kind:ident,)*) => {
        /// The kind of a built-in [`ResourceType`](crate::ResourceType). It displays and serializes as its name.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum KubeKind {
            $(
                #[doc = concat!("The kind `", stringify!($kind), "`.")]
                $kind,
            )*
            /// Any other kind, above all that of a custom resource. Its name is in [`ResourceType::kind`](crate::ResourceType::kind).
            Other,
        }

        impl KubeKind {
            /// Returns the built-in kind with this name, or [`Self::Other`].
            #[must_use]
            pub fn from_name(name: &str) -> Self {
                match name {
                    $(stringify!($kind) => Self::$kind,)*
                    _ => Self::Other,
                }
            }

            /// Returns the name, which is empty for [`Self::Other`].
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => stringify!($kind),)*
                    Self::Other => "",
                }
            }
        }

        #[cfg(test)]
        const BUILT_IN: &[KubeKind] = &[$(KubeKind::$kind,)*];
    };
}

kinds! {
    APIService,
    Binding,
    CertificateSigningRequest,
    ClusterRole,
    ClusterRoleBinding,
    ComponentStatus,
    ConfigMap,
    ControllerRevision,
    CronJob,
    CSIDriver,
    CSINode,
    CSIStorageCapacity,
    CustomResourceDefinition,
    DaemonSet,
    Deployment,
    Endpoints,
    EndpointSlice,
    Event,
    FlowSchema,
    HorizontalPodAutoscaler,
    Ingress,
    IngressClass,
    IPAddress,
    Job,
    Lease,
    LimitRange,
    LocalSubjectAccessReview,
    MutatingWebhookConfiguration,
    Namespace,
    NetworkPolicy,
    Node,
    NodeMetrics,
    PersistentVolume,
    PersistentVolumeClaim,
    Pod,
    PodDisruptionBudget,
    PodMetrics,
    PodTemplate,
    PriorityClass,
    PriorityLevelConfiguration,
    ReplicaSet,
    ReplicationController,
    ResourceQuota,
    Role,
    RoleBinding,
    RuntimeClass,
    Secret,
    SelfSubjectAccessReview,
    SelfSubjectReview,
    SelfSubjectRulesReview,
    Service,
    ServiceAccount,
    ServiceCIDR,
    StatefulSet,
    StorageClass,
    SubjectAccessReview,
    TokenReview,
    ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicyBinding,
    ValidatingWebhookConfiguration,
    VolumeAttachment,
    VolumeAttributesClass,
}

impl fmt::Display for KubeKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl Serialize for KubeKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::types::ResourceType;

    #[test]
    fn the_variants_are_the_kinds_that_are_served() {
        let variants: BTreeSet<&str> = BUILT_IN.iter().map(|kind| kind.as_str()).collect();
        let types = ResourceType::built_in().iter();
        let served: BTreeSet<&str> = types.map(|resource| resource.kind.as_str()).collect();
        assert_eq!(variants, served);
        for kind in BUILT_IN {
            assert_eq!(ResourceType::named(*kind).built_in_kind(), *kind);
        }
        assert_eq!(json!({"kind": KubeKind::CSIDriver}), json!({"kind": "CSIDriver"}));
    }

    #[test]
    fn a_custom_kind_with_the_name_of_a_built_in_one_is_another_kind() {
        let custom = ResourceType {
            definition: Some(Arc::new(json!({}))),
            ..ResourceType::named(KubeKind::Service).clone()
        };
        assert_eq!(custom.built_in_kind(), KubeKind::Other);
    }
}
