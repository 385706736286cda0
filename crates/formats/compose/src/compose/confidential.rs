//! Marks what services and configs have from variables and env files, so that the cluster hides it from viewers.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Name;
use gantry_model::spec::{DataSpec, LABEL_CONFIDENTIAL, ProxyConventions, ServiceSpec};

use super::{Context, WORKLOAD_SECTIONS};
use crate::yaml::tree::Node;

/// Marks the texts of each service. They come from the entries of its containers, which may be those of other services, and of volumes.
pub(super) fn mark_services(root: &Node, services: &mut BTreeMap<Name, ServiceSpec>, context: &Context<'_>) {
    let mut of_volumes = BTreeSet::new();
    if let Some(volumes) = root.get("volumes") {
        context.confidential.collect(volumes, &mut of_volumes);
    }
    let of_middlewares = middleware_texts(root, context);
    let entry = |name: &str| {
        WORKLOAD_SECTIONS
            .iter()
            .find_map(|section| root.get(section)?.get(name))
    };
    for (name, spec) in services {
        if spec
            .ingress
            .iter()
            .any(|rule| rule.conventions == ProxyConventions::TRAEFIK)
        {
            spec.mark_confidential(&of_middlewares);
        }
        spec.mark_confidential(&of_volumes);
        let mut candidates = BTreeSet::new();
        let containers = spec.template.all().map(|container| container.name.as_str());
        let names: BTreeSet<&str> = containers.chain([name.as_str()]).collect();
        let own: Vec<&Node> = names.into_iter().filter_map(entry).collect();
        for entry in &own {
            context.confidential.collect(entry, &mut candidates);
        }
        spec.mark_confidential(&candidates);
        let mut marked: BTreeSet<String> = spec.confidential.iter().cloned().collect();
        for entry in own {
            context.confidential.collect_parts(entry, &mut marked);
        }
        spec.confidential = Vec::from_iter(marked).into();
    }
}

/// Returns the confidential texts of all places that may define a Traefik middleware, which the router of any service can use.
fn middleware_texts(root: &Node, context: &Context<'_>) -> BTreeSet<String> {
    let mut places = vec![root.get("x-gantry").and_then(|extension| extension.get("traefik_file"))];
    for service in root.get("services").map(Node::entries).unwrap_or_default() {
        places.push(service.value.get("labels"));
        places.push(service.value.get("deploy").and_then(|deploy| deploy.get("labels")));
    }
    let mut texts = BTreeSet::new();
    for place in places.into_iter().flatten() {
        context.confidential.collect(place, &mut texts);
    }
    texts
}

/// Labels the configs whose content is a variable, or that have one in their content or labels.
pub(super) fn mark_configs(root: &Node, configs: &mut BTreeMap<Name, DataSpec>, context: &Context<'_>) {
    for (name, config) in configs {
        let Some(entry) = root.get("configs").and_then(|all| all.get(name.as_str())) else {
            continue;
        };
        if has_variables(entry, context) {
            config.labels.insert(LABEL_CONFIDENTIAL.to_string(), "true".to_string());
        }
    }
}

/// Returns whether the entry of a config takes its content or a label from variables.
fn has_variables(entry: &Node, context: &Context<'_>) -> bool {
    let mut texts = BTreeSet::new();
    for node in ["content", "labels"].into_iter().filter_map(|key| entry.get(key)) {
        context.confidential.collect(node, &mut texts);
    }
    entry.get("environment").is_some() || !texts.is_empty()
}

/// Like [`has_variables`], but a variable that is not set counts too.
pub(super) fn refers_to_variables(entry: &Node, context: &Context<'_>) -> bool {
    let mut nodes = ["content", "labels"].into_iter().filter_map(|key| entry.get(key));
    has_variables(entry, context) || nodes.any(|node| context.confidential.has_reference(node))
}
