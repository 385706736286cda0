//! Rules for the settings of a pod.

use super::container::check_subpath;
use super::field::Field;
use crate::limits::{
    ARGUMENT_BYTES_MAX, AUDIENCE_BYTES_MAX, ITEMS_MAX, MOUNTED_FILES_MAX, POD_TOKENS_MAX, RULES_MAX, TOKEN_LIFETIME_MIN,
};
use crate::spec::{
    EnvValue, FileSource, PodContainer, PodField, PodNaming, PodSettings, ProjectedFile, ReplicaTemplate,
};
use crate::{LONG_NAME_LENGTH_MAX, Name};

pub(super) fn check_pod(at: Field<'_>, pod: &PodSettings, template: &ReplicaTemplate) {
    let (PodNaming::Generated { prefix } | PodNaming::Ordinal { prefix, .. } | PodNaming::Fixed(prefix)) = &pod.naming;
    name(at.key("naming"), prefix);
    for (key, label) in [("hostname", &pod.hostname), ("subdomain", &pod.subdomain)] {
        if let Some(Err(error)) = label.as_ref().map(Name::new) {
            at.key(key).reject(error);
        }
    }
    at.key("service_account")
        .length(pod.service_account.len(), LONG_NAME_LENGTH_MAX);
    at.key("ports")
        .list(&pod.ports, ITEMS_MAX, |at, pod_port| at.port(pod_port.port));
    pod.references()
        .for_each(|reference| name(at.key("references"), &reference.name));
    at.key("tokens").count(pod.tokens().len(), POD_TOKENS_MAX);
    for (volume, projection) in &pod.projections {
        let at = at.key("projections");
        let at = at.key(volume.as_str());
        if !template
            .volumes
            .iter()
            .any(|shared| shared.name == *volume && shared.memory)
        {
            at.reject("must be a shared volume in memory");
        }
        let mut mounts = template.all().flat_map(|container| container.shared_mounts.iter());
        if mounts.any(|mount| mount.volume == *volume && !mount.read_only) {
            at.reject("must be mounted read-only");
        }
        at.key("files").list(&projection.files, MOUNTED_FILES_MAX, file);
    }
    for (name, settings) in &pod.containers {
        let at = at.key("containers");
        if template.get(name.as_str()).is_none() {
            at.reject(format_args!("no container is named '{name}'"));
        }
        container(at.key(name.as_str()), settings);
    }
}

fn name(at: Field<'_>, text: &str) {
    if let Err(error) = Name::long(text) {
        at.reject(error);
    }
}

fn container(at: Field<'_>, container: &PodContainer) {
    at.key("env_from").list(&container.env_from, RULES_MAX, |at, source| {
        if source.prefix.contains('=') {
            at.key("prefix").reject("must not contain '='");
        }
    });
    at.key("env").list(&container.env, ITEMS_MAX, |at, variable| {
        if variable.name.is_empty() || variable.name.contains('=') {
            at.key("name").reject("must not be empty or contain '='");
        }
        match &variable.value {
            EnvValue::Text(text) => at.length(variable.name.len() + 1 + text.len(), ARGUMENT_BYTES_MAX),
            EnvValue::Field(value) => field(at, value),
            EnvValue::Key { .. } => {}
        }
    });
    for (target, sub_path) in &container.sub_paths {
        check_subpath(at.key("sub_paths").key(target), &sub_path.path);
    }
}

fn file(at: Field<'_>, file: &ProjectedFile) {
    at.key("mode").at_most(file.mode, 0o777_u32);
    check_subpath(at.key("path"), &file.path);
    // Names that start with two dots are the node's own.
    let first = file.path.split('/').find(|part| !matches!(*part, "" | "."));
    if !matches!(file.source, FileSource::AllKeys(_)) && first.is_none_or(|name| name.starts_with("..")) {
        at.key("path").reject("must name a file, and not start with '..'");
    }
    if let FileSource::Field(value) = &file.source {
        field(at, value);
    }
    if let Some(token) = file.source.token() {
        at.key("audience").length(token.audience.len(), AUDIENCE_BYTES_MAX);
        if token.lifetime < TOKEN_LIFETIME_MIN {
            at.key("lifetime")
                .reject(format_args!("must be at least {TOKEN_LIFETIME_MIN}"));
        }
    }
}

fn field(at: Field<'_>, field: &PodField) {
    if let PodField::NodeCpu(0) | PodField::NodeMemory(0) | PodField::NodeDisk(0) = field {
        at.reject("the divisor must not be 0");
    }
}
