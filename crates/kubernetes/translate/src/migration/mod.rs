//! Decides whether the Ingresses of another cluster would work unchanged, by creating them in a cluster that exists only in memory.
//!
//! **Invariant:** what an annotation means is left to the translator. This module adds only what the other cluster did differently.
//!
//! # Example
//!
//! `shop/web` has the class `internal` and two unsupported annotations. A write stops at its first error, so the class is replaced
//! and each refused annotation is removed until the write succeeds. The [`Assessment`] then has all three problems.

mod config_map;
mod trial;

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::{Json, KubeKind};
use gantry_leader::admission::policy::list;
use serde_json::Value;

use self::trial::Trial;
use crate::network::ingress::rules::listed_hosts;
use crate::network::ingress::traefik::{CREATE_MIDDLEWARE, CREATE_TRANSPORT, MIDDLEWARES, TRANSPORTS};
use crate::network::ingress::{canary, service_names, snippet, unread};
use crate::network::ingress_class::{BUILT_IN, CONTROLLER, NGINX, TRAEFIK, is_default, named_class};
use crate::{ObjectKey, document};

/// The controllers that the built-in ingress replaces, each with the class that it serves for it.
const REPLACED: [(&str, &str); 3] = [
    ("k8s.io/ingress-nginx", NGINX),
    ("traefik.io/ingress-controller", TRAEFIK),
    (CONTROLLER, BUILT_IN),
];

/// The result for one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assessment {
    /// Its kind.
    pub kind: String,
    /// Its name.
    pub key: ObjectKey,
    /// Why it would be refused or behave differently, with the remedies. Without any, it works unchanged.
    pub problems: Vec<String>,
    /// What needs no change of the object.
    pub notes: Vec<String>,
}

impl Assessment {
    fn of(object: &Value) -> Self {
        Self {
            kind: object.text("kind").to_string(),
            key: ObjectKey::of(object),
            problems: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Returns whether the object is an Ingress.
    #[must_use]
    pub fn is_ingress(&self) -> bool {
        self.kind == KubeKind::Ingress.as_str()
    }
}

/// Returns whether the objects are Ingresses that a server has stored, and otherwise only what configures them.
#[must_use]
pub fn is_export(objects: &[Value]) -> bool {
    const KINDS: [KubeKind; 4] = [
        KubeKind::Ingress,
        KubeKind::IngressClass,
        KubeKind::Service,
        KubeKind::ConfigMap,
    ];
    let is_read = |object: &Value| KINDS.contains(&object.kind()) || is_of_traefik(object);
    objects.iter().all(is_read)
        && of_kind(objects, KubeKind::Ingress)
            .iter()
            .any(|ingress| ingress.has("metadata.uid"))
}

/// Returns the results for all Ingresses, and for the other objects that have problems, in order of kind and name.
#[must_use]
pub fn assess(objects: &[Value]) -> Vec<Assessment> {
    let mut ingresses = of_kind(objects, KubeKind::Ingress);
    // The older of two Ingresses gets the requests, and a canary needs its main Ingress.
    ingresses.sort_by_key(|&ingress| (canary::is_canary(ingress), ingress.text("metadata.creationTimestamp")));
    let classes = of_kind(objects, KubeKind::IngressClass);
    let mut config_maps = of_kind(objects, KubeKind::ConfigMap);
    config_maps.retain(|config_map| config_map::is_of_controller(config_map));

    let mut trial = Trial::new();
    let mut assessments = create_referenced(&mut trial, objects, &ingresses);
    assessments.extend(config_maps.iter().copied().map(config_map::assess));
    assessments.retain(|assessment| !assessment.problems.is_empty());
    let by_host = index_by_host(&ingresses);
    for &exported in &ingresses {
        let mut assessment = Assessment::of(exported);
        let class = served_class(exported, &classes, &mut assessment);
        let mut ingress = trial::as_new(exported);
        document::remove_annotation(&mut ingress, "kubernetes.io/ingress.class");
        ingress.set("spec.ingressClassName", class);
        trial.assess_ingress(ingress, &mut assessment);
        note_harmless(exported, &mut assessment);
        suggest_exports(&mut assessment);
        if !canary::is_canary(exported) {
            check_shared_hosts(exported, &by_host, &mut assessment);
            for config_map in config_maps.iter().filter(|_| class == NGINX) {
                assessment
                    .problems
                    .extend(config_map::missing_annotations(config_map, exported));
            }
        }
        assessments.push(assessment);
    }
    assessments.sort_by_cached_key(|assessment| (assessment.kind.clone(), assessment.key.clone()));
    assessments
}

fn of_kind(objects: &[Value], kind: KubeKind) -> Vec<&Value> {
    objects.iter().filter(|object| object.kind() == kind).collect()
}

fn is_of_traefik(object: &Value) -> bool {
    object.text("apiVersion").starts_with("traefik.")
}

/// Creates the Services that are backends, and Traefik's resources.
fn create_referenced(trial: &mut Trial, objects: &[Value], ingresses: &[&Value]) -> Vec<Assessment> {
    let mut services = BTreeSet::new();
    for ingress in ingresses {
        let namespace = ingress.text("metadata.namespace");
        services.extend(service_names(ingress).map(|name| ObjectKey::new(namespace, name)));
    }
    let mut assessments = Vec::new();
    for object in objects {
        let mut assessment = Assessment::of(object);
        let created = if is_of_traefik(object) {
            trial.create_traefik_object(object)
        } else if object.kind() == KubeKind::Service && services.contains(&assessment.key) {
            trial.create_service(object)
        } else {
            continue;
        };
        assessment.problems.extend(created.err().map(|status| status.message));
        assessments.push(assessment);
    }
    assessments
}

/// Returns the class that an Ingress needs in a cluster without the exported IngressClasses, and reports if it has another.
fn served_class(ingress: &Value, classes: &[&Value], assessment: &mut Assessment) -> &'static str {
    let named = named_class(ingress);
    let exported = classes.iter().find(|class| match named {
        Some(name) => class.text("metadata.name") == name,
        None => is_default(class),
    });
    let controller = exported.map(|class| class.text("spec.controller"));
    let replaced = REPLACED.into_iter().find(|&(known, class)| match controller {
        Some(controller) => controller == known,
        None => named.unwrap_or(BUILT_IN).contains(class),
    });
    let served = replaced.map_or(BUILT_IN, |(_, class)| class);
    let error = match (named, controller) {
        (_, Some(controller)) if replaced.is_none() => {
            format!(
                "the built-in ingress does not have the defaults of {controller}: run that controller, or use the class {served:?}"
            )
        }
        (Some(name), _) if name != served => format!(
            "the class {name:?} is not served: use {served:?}, and if the class had a private address, also restrict the \
             clients' addresses"
        ),
        (None, _) if served != BUILT_IN => format!("set it to {served:?} to keep the behavior of the default class"),
        _ => return served,
    };
    assessment.problems.push(format!("spec.ingressClassName: {error}"));
    served
}

/// Turns the warnings about harmless annotations, and about what ingress-nginx does too, into notes.
fn note_harmless(ingress: &Value, assessment: &mut Assessment) {
    let annotations = ingress.string_map("metadata.annotations");
    let ignored = annotations
        .iter()
        .filter_map(|(key, value)| unread::check(key, value.trim()).ok().flatten());
    for warning in ignored.chain(snippet::warnings(ingress)) {
        if assessment.problems.contains(&warning) {
            assessment.problems.retain(|error| *error != warning);
            assessment.notes.push(warning);
        }
    }
}

/// Replaces the remedy for a missing object, which the other cluster probably has.
fn suggest_exports(assessment: &mut Assessment) {
    for (remedy, plural) in [(CREATE_MIDDLEWARE, MIDDLEWARES), (CREATE_TRANSPORT, TRANSPORTS)] {
        let export = format!("add the output of `kubectl get {plural}.traefik.io -A -o yaml` to the export");
        for message in &mut assessment.problems {
            *message = message.replace(remedy, &export);
        }
    }
}

fn hosts(ingress: &Value) -> BTreeSet<&str> {
    let rules = ingress.items("spec.rules").iter();
    rules.filter_map(|rule| rule["host"].as_str()).collect()
}

/// For each host, the namespaces that have rules for it, and whether each has TLS for it.
type HostIndex<'a> = BTreeMap<&'a str, BTreeMap<&'a str, bool>>;

fn index_by_host<'a>(ingresses: &[&'a Value]) -> HostIndex<'a> {
    let mut index = HostIndex::new();
    for &ingress in ingresses {
        for host in hosts(ingress) {
            let namespaces = index.entry(host).or_default();
            *namespaces.entry(ingress.text("metadata.namespace")).or_default() |= has_tls(ingress, host);
        }
    }
    index
}

fn has_tls(ingress: &Value, host: &str) -> bool {
    let is_for_all = |entry: &Value| entry.items("hosts").is_empty();
    ingress.items("spec.tls").iter().any(is_for_all)
        || listed_hosts(ingress).iter().any(|(_, listed)| listed.matches(host))
}

/// Reports the hosts that other namespaces have too. Other controllers merge their settings, which the built-in ingress keeps apart.
fn check_shared_hosts(ingress: &Value, by_host: &HostIndex<'_>, assessment: &mut Assessment) {
    for host in hosts(ingress) {
        let mut others = by_host.get(host).cloned().unwrap_or_default();
        let has_own_tls = others.remove(ingress.text("metadata.namespace")).unwrap_or(false);
        if others.is_empty() {
            continue;
        }
        let names = list(&Vec::from_iter(others.keys().map(ToString::to_string)));
        assessment.notes.push(format!(
            "spec.rules: {host} is shared with namespace {names}, so only an administrator can add paths"
        ));
        if !has_own_tls && others.values().any(|has_tls| *has_tls) {
            assessment.problems.push(format!(
                "spec.tls: only another namespace has TLS for {host}, whose redirect and HSTS do not apply to these paths: list the host here too"
            ));
        }
    }
}
