//! The resource types that the API serves.

use std::sync::{Arc, LazyLock};

use serde_json::Value;

use crate::kind::KubeKind;

/// One version of a resource, as discovery lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceType {
    /// The API group; empty for the core group.
    pub group: String,
    /// The version, such as `v1`.
    pub version: String,
    /// The kind, such as `Deployment`.
    pub kind: String,
    /// The name in URLs and RBAC rules, such as `deployments`.
    pub plural: String,
    /// Whether objects belong to a namespace.
    pub is_namespaced: bool,
    /// The operations that it supports.
    pub access: Access,
    /// Abbreviations, such as `deploy`.
    pub short_names: Vec<String>,
    /// Groups of resources that it is in, such as `all`.
    pub categories: Vec<String>,
    /// Subresources, such as `scale`.
    pub subresources: Vec<String>,
    /// The CustomResourceDefinition; `None` for a built-in type.
    pub definition: Option<Arc<Value>>,
}

/// The operations that a resource type supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// All verbs.
    ReadWrite,
    /// `get` and `list`.
    Read,
    /// `create`, which stores nothing and returns a result.
    Review,
}

/// Columns: API version, kind, plural, flags (`n` namespaced, `a` in the category `all`, `r` read-only, `c` a review), short names and
/// subresources. Source: the discovery documents of kube-apiserver 1.34.
const BUILT_IN: &str = "
v1 Binding bindings nc - -
v1 ComponentStatus componentstatuses r cs -
v1 ConfigMap configmaps n cm -
v1 Endpoints endpoints n ep -
v1 Event events n ev -
v1 LimitRange limitranges n limits -
v1 Namespace namespaces - ns finalize,status
v1 Node nodes - no proxy,status
v1 PersistentVolumeClaim persistentvolumeclaims n pvc status
v1 PersistentVolume persistentvolumes - pv status
v1 Pod pods na po attach,binding,ephemeralcontainers,eviction,exec,log,portforward,proxy,resize,status
v1 PodTemplate podtemplates n - -
v1 ReplicationController replicationcontrollers na rc scale,status
v1 ResourceQuota resourcequotas n quota status
v1 Secret secrets n - -
v1 ServiceAccount serviceaccounts n sa token
v1 Service services na svc proxy,status
apiregistration.k8s.io/v1 APIService apiservices - - status
apps/v1 ControllerRevision controllerrevisions n - -
apps/v1 DaemonSet daemonsets na ds status
apps/v1 Deployment deployments na deploy scale,status
apps/v1 ReplicaSet replicasets na rs scale,status
apps/v1 StatefulSet statefulsets na sts scale,status
events.k8s.io/v1 Event events n ev -
authentication.k8s.io/v1 SelfSubjectReview selfsubjectreviews c - -
authentication.k8s.io/v1 TokenReview tokenreviews c - -
authorization.k8s.io/v1 LocalSubjectAccessReview localsubjectaccessreviews nc - -
authorization.k8s.io/v1 SelfSubjectAccessReview selfsubjectaccessreviews c - -
authorization.k8s.io/v1 SelfSubjectRulesReview selfsubjectrulesreviews c - -
authorization.k8s.io/v1 SubjectAccessReview subjectaccessreviews c - -
autoscaling/v2 HorizontalPodAutoscaler horizontalpodautoscalers na hpa status
autoscaling/v1 HorizontalPodAutoscaler horizontalpodautoscalers na hpa status
batch/v1 CronJob cronjobs na cj status
batch/v1 Job jobs na - status
certificates.k8s.io/v1 CertificateSigningRequest certificatesigningrequests - csr approval,status
networking.k8s.io/v1 IngressClass ingressclasses - - -
networking.k8s.io/v1 Ingress ingresses n ing status
networking.k8s.io/v1 IPAddress ipaddresses - ip -
networking.k8s.io/v1 NetworkPolicy networkpolicies n netpol -
networking.k8s.io/v1 ServiceCIDR servicecidrs - - status
policy/v1 PodDisruptionBudget poddisruptionbudgets n pdb status
rbac.authorization.k8s.io/v1 ClusterRoleBinding clusterrolebindings - - -
rbac.authorization.k8s.io/v1 ClusterRole clusterroles - - -
rbac.authorization.k8s.io/v1 RoleBinding rolebindings n - -
rbac.authorization.k8s.io/v1 Role roles n - -
storage.k8s.io/v1 CSIDriver csidrivers - - -
storage.k8s.io/v1 CSINode csinodes - - -
storage.k8s.io/v1 CSIStorageCapacity csistoragecapacities n - -
storage.k8s.io/v1 StorageClass storageclasses - sc -
storage.k8s.io/v1 VolumeAttachment volumeattachments - - status
storage.k8s.io/v1 VolumeAttributesClass volumeattributesclasses - vac -
admissionregistration.k8s.io/v1 MutatingWebhookConfiguration mutatingwebhookconfigurations - - -
admissionregistration.k8s.io/v1 ValidatingAdmissionPolicy validatingadmissionpolicies - - status
admissionregistration.k8s.io/v1 ValidatingAdmissionPolicyBinding validatingadmissionpolicybindings - - -
admissionregistration.k8s.io/v1 ValidatingWebhookConfiguration validatingwebhookconfigurations - - -
apiextensions.k8s.io/v1 CustomResourceDefinition customresourcedefinitions - crd,crds status
scheduling.k8s.io/v1 PriorityClass priorityclasses - pc -
coordination.k8s.io/v1 Lease leases n - -
node.k8s.io/v1 RuntimeClass runtimeclasses - - -
discovery.k8s.io/v1 EndpointSlice endpointslices n - -
flowcontrol.apiserver.k8s.io/v1 FlowSchema flowschemas - - status
flowcontrol.apiserver.k8s.io/v1 PriorityLevelConfiguration prioritylevelconfigurations - - status
metrics.k8s.io/v1beta1 NodeMetrics nodes r - -
metrics.k8s.io/v1beta1 PodMetrics pods nr - -
";

static TYPES: LazyLock<Vec<ResourceType>> = LazyLock::new(|| BUILT_IN.lines().filter_map(parse).collect());

fn parse(line: &str) -> Option<ResourceType> {
    let [api_version, kind, plural, flags, short_names, subresources] = *line.split(' ').collect::<Vec<_>>() else {
        return None;
    };
    let list = |text: &str| text.split(',').filter(|item| *item != "-").map(String::from).collect();
    let (group, version) = split_api_version(api_version);
    let access = match (flags.contains('r'), flags.contains('c')) {
        (true, _) => Access::Read,
        (_, true) => Access::Review,
        _ => Access::ReadWrite,
    };
    Some(ResourceType {
        group: group.into(),
        version: version.into(),
        kind: kind.into(),
        plural: plural.into(),
        is_namespaced: flags.contains('n'),
        access,
        short_names: list(short_names),
        categories: list(if flags.contains('a') { "all" } else { "-" }),
        subresources: list(subresources),
        definition: None,
    })
}

/// Splits an `apiVersion` into its group and version.
#[must_use]
pub fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

impl ResourceType {
    /// Returns the built-in types. The first version of a group is the preferred one.
    #[must_use]
    pub fn built_in() -> &'static [Self] {
        &TYPES
    }

    /// Returns the built-in type at a URL.
    #[must_use]
    pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static Self> {
        let is_match =
            |resource: &&Self| resource.plural == plural && resource.group == group && resource.version == version;
        Self::built_in().iter().find(is_match)
    }

    /// Returns the built-in type of an object with this `apiVersion` and `kind`.
    #[must_use]
    pub fn of_kind(api_version: &str, kind: &str) -> Option<&'static Self> {
        let (group, version) = split_api_version(api_version);
        let is_match =
            |resource: &&Self| resource.kind == kind && resource.group == group && resource.version == version;
        Self::built_in().iter().find(is_match)
    }

    /// Returns the preferred type of a built-in kind.
    ///
    /// # Panics
    /// Panics on [`KubeKind::Other`], so `kind` must not come from a request.
    #[must_use]
    pub fn named(kind: KubeKind) -> &'static Self {
        let name = kind.as_str();
        let found = Self::built_in().iter().find(|resource| resource.kind == name);
        found.expect("the kind is built in")
    }

    /// Returns the kind if the type is built in, and otherwise [`KubeKind::Other`]. A custom kind may have the name of a built-in one.
    #[must_use]
    pub fn built_in_kind(&self) -> KubeKind {
        match self.definition {
            Some(_) => KubeKind::Other,
            None => KubeKind::from_name(&self.kind),
        }
    }

    /// Returns the `apiVersion` of its objects.
    #[must_use]
    pub fn api_version(&self) -> String {
        match self.group.as_str() {
            "" => self.version.clone(),
            group => format!("{group}/{}", self.version),
        }
    }

    /// Returns a name such as `deployments.apps`.
    #[must_use]
    pub fn qualified_plural(&self) -> String {
        self.qualified(&self.plural)
    }

    /// Returns a name such as `Deployment.apps`.
    #[must_use]
    pub fn qualified_kind(&self) -> String {
        self.qualified(&self.kind)
    }

    /// Returns whether its requests only ask a question. A Binding is not stored either, but changes a pod.
    #[must_use]
    pub fn is_review(&self) -> bool {
        self.access == Access::Review && self.built_in_kind() != KubeKind::Binding
    }

    /// Returns whether it has the subresource.
    #[must_use]
    pub fn has_subresource(&self, name: &str) -> bool {
        self.subresources.iter().any(|subresource| subresource == name)
    }

    fn qualified(&self, name: &str) -> String {
        match self.group.as_str() {
            "" => name.to_string(),
            group => format!("{name}.{group}"),
        }
    }
}
