//! NetworkPolicies. Storing one puts it into effect, so this only rejects what the dispatcher would not enforce as written.

use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_model::resource::{Kind, NetworkPolicy, NetworkPolicyPeer, ResourceKey, Spec};
use gantry_state::{Key, Op};
use serde_json::Value;

use super::service::POD_LABELS;
use crate::{Handler, ObjectKey, Write, document, lengths};

/// What is limited, with the maximum for one policy and for a namespace. The leader evaluates all of it whenever a pod changes.
const LIMITS: [(&str, usize, usize); 4] = [
    ("network policies", 1, 256),
    ("bytes of network policies", 64 << 10, 512 << 10),
    ("selector terms and exceptions", 1024, 2048),
    ("combinations of a peer and a port", 1024, 2048),
];

/// A policy that takes at most one such part of each limit of its namespace can be written concurrently with others.
const CONCURRENT_PARTS: usize = 64;

/// The amounts in the order of [`LIMITS`].
type Size = [usize; 4];

pub(crate) struct NetworkPolicies;

impl Handler for NetworkPolicies {
    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        _: &str,
        _: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        let name = new.text("metadata.name");
        let invalid = |reason: String| Status::invalid(resource, name, &[FieldError::forbidden("spec", reason)]);
        let mut measures = LIMITS.iter().zip(size(new.at("spec"), &NetworkPolicy::default()));
        if let Some(((what, max, _), amount)) = measures.find(|((_, max, _), amount)| amount > max) {
            return Err(invalid(format!("has {amount} {what}, and the limit is {max}")));
        }
        // This limits the combinations.
        let policy = NetworkPolicy::parse(new.to_string().as_bytes()).map_err(invalid)?;
        let rules = || policy.ingress.iter().chain(&policy.egress);
        let peers = rules()
            .flat_map(|rule| &rule.peers)
            .filter_map(|peer| peer.pod_selector.as_ref());
        let mut keys = peers.chain([&policy.pod_selector]).flat_map(|selector| selector.keys());
        if let Some(label) = keys.find(|key| POD_LABELS.contains(&key.as_str())) {
            return Err(invalid(format!(
                "only the labels of pod templates are matched, which do not include {label}"
            )));
        }
        if rules()
            .flat_map(|rule| &rule.ports)
            .any(|port| port.protocol.as_deref() == Some("SCTP"))
        {
            write.warn("spec: SCTP ports stay closed");
        }
        check_namespace(write, resource, &ObjectKey::of(new), size(new.at("spec"), &policy))?;
        document::put(write, resource, new)
    }
}

/// Fails with 403 if a policy grows, and its namespace then exceeds a limit.
fn check_namespace(write: &mut Write<'_>, resource: &ResourceType, key: &ObjectKey, new: Size) -> Result<(), Status> {
    let (state, mut old, mut total) = (write.state(), Size::default(), new);
    for entry in document::list(state, resource, Some(&key.namespace)) {
        let Some(Spec::Generic(stored)) = document::stored(state, resource, &entry.key).map(|one| &one.spec) else {
            continue;
        };
        let document: Value = serde_json::from_slice(&stored.body.0).unwrap_or_default();
        let own = size(
            document.at("spec"),
            &NetworkPolicy::parse(&stored.body.0).unwrap_or_default(),
        );
        if entry.key == *key {
            old = own;
        } else {
            total = std::array::from_fn(|index| total[index] + own[index]);
        }
    }
    let mut is_large = false;
    for (index, (what, _, max)) in LIMITS
        .into_iter()
        .enumerate()
        .filter(|(index, _)| new[*index] > old[*index])
    {
        if total[index] > max {
            let why = format!(
                "a namespace has at most {max} {what}, and this would make {}",
                total[index]
            );
            return Err(Status::forbidden(resource, &key.name, why));
        }
        is_large |= new[index] > max / CONCURRENT_PARTS;
    }
    // As under a quota, rewriting the namespace makes concurrent writes check again.
    let namespace = ResourceKey::new(Kind::Namespace, "", &key.namespace);
    let Some(stored) = state.resource(&namespace).filter(|_| is_large).cloned() else {
        return Ok(());
    };
    write.depend_on(Key::Resource(namespace));
    write.add_ops(vec![Op::put(stored)])
}

/// Measures a `spec`, with the combinations of `policy`.
fn size(spec: &Value, policy: &NetworkPolicy) -> Size {
    let counts = lengths::count(spec);
    let terms = ["matchLabels", "matchExpressions", "values", "except"].map(|list| counts.get(list).copied());
    let ranges = |peer: &NetworkPolicyPeer| {
        let nets = peer.ip_block.as_ref().and_then(|block| block.nets().ok());
        nets.map_or(1, |nets| nets.len().max(1))
    };
    let rules = policy.ingress.iter().chain(&policy.egress);
    let combinations = rules.map(|rule| rule.peers.iter().map(ranges).sum::<usize>().max(1) * rule.ports.len().max(1));
    [
        1,
        spec.to_string().len(),
        terms.into_iter().flatten().sum(),
        combinations.sum(),
    ]
}
