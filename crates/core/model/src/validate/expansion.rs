//! Limits what placeholders insert into a spec. Only service labels are both large and chosen by the spec's author; the agent
//! limits all values when it expands them.

use super::field::Field;
use crate::limits::EXPANSION_BYTES_MAX;
use crate::spec::{ContainerSpec, Expansion, MountKind, ServiceSpec};

pub(super) fn check_expansion(at: Field<'_>, spec: &ServiceSpec) {
    if spec.labels.is_empty() {
        return;
    }
    let keys = spec.containers().flat_map(templated).flat_map(label_keys);
    let bytes: usize = keys.filter_map(|key| spec.labels.get(key)).map(String::len).sum();
    if bytes > EXPANSION_BYTES_MAX {
        at.key("labels").reject_with(
            format_args!("templates expand to {bytes} bytes of labels, above the limit of {EXPANSION_BYTES_MAX}"),
            "move large values into configs or secrets",
        );
    }
}

/// Returns the texts in which the agent expands placeholders.
fn templated(container: &ContainerSpec) -> impl Iterator<Item = &str> {
    let variables = container.environment.literals().map(|(_, value)| value);
    let variables = variables.filter(|_| container.expansion == Expansion::Placeholders);
    let mounts = container.mounts.iter().flat_map(|mount| match &mount.kind {
        MountKind::Bind { source, .. } => [Some(&mount.target), Some(source), None],
        MountKind::Volume { node_name, subpath, .. } => [Some(&mount.target), node_name.as_ref(), subpath.as_ref()],
        MountKind::Tmpfs { .. } => [Some(&mount.target), None, None],
    });
    let shipped = container.project_mounts.iter().filter_map(|mount| mount.target());
    let others = container.hostname.iter().chain(mounts.flatten()).chain(shipped);
    variables.chain(others.map(String::as_str))
}

/// Returns the key of each `{{.Service.Labels.KEY}}` and `{{index .Service.Labels "KEY"}}`.
fn label_keys(text: &str) -> impl Iterator<Item = &str> {
    text.split("}}").filter_map(|part| {
        let inner = part.split_once("{{")?.1.trim();
        let Some(arguments) = inner.strip_prefix("index ") else {
            return inner.strip_prefix(".Service.Labels.");
        };
        let quoted = arguments.trim().strip_prefix(".Service.Labels")?.trim();
        quoted.strip_prefix('"')?.strip_suffix('"')
    })
}
