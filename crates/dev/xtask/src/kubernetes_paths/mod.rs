//! Checks the names of Kubernetes fields against the schema, because a misspelled path compiles and reads as empty.
//!
//! The type of the value that a path starts from is unknown, so a path is valid if any type has that chain of fields.
//!
//! | Use | Example | Reported if |
//! |---|---|---|
//! | Argument of an accessor, also as a constant | `pod.at("spec").text("nodeName")` | Invalid, or never of the accessor's type |
//! | Index, or key in `json!` | `pod["spec"]`, `{"ports": [{"port": 80}]}` | Invalid |
//! | Table of defaults or validation rules | `ports[].protocol "TCP"` | Invalid |
//! | Part of any other string, with a dot or a capital | `"use spec.ingressClassName"` | One edit from a valid path |
//! | Plain word in a list of paths, or passed as a path | `restore(old, new, "spec")` | One edit from a valid path |
//!
//! Not found: a real field of another type, such as `pod.text("port")`. Tests are not checked, because they invent custom resources.

mod kinds;
mod schema;
mod sites;
mod tables;
#[cfg(test)]
mod tests;

use self::schema::Schema;
use self::sites::{Definitions, Expected, Site, Usage};
use crate::kubernetes_schema::TABLE;
use crate::sources::Source;
use crate::tokens;

/// Parts of the paths of files whose JSON is not a Kubernetes object, each with what it is.
const SKIPPED: &[(&str, &str)] = &[
    ("objects/src/openapi", "OpenAPI documents"),
    ("kubernetes/openid.rs", "OpenID Connect discovery"),
    ("cli/library/src/workflows/kubernetes/mod.rs", "the output of the CLI"),
    ("workflows/kubernetes/ingresses.rs", "the output of the CLI"),
    ("console_session.rs", "the claims of a session"),
    ("ingress/traefik/resources.rs", "the configuration of Traefik"),
];

/// Strings that are not paths but resemble one: the end of the file's path, the string, and what it is.
const ALLOWED: &[(&str, &str, &str)] = &[
    ("kubernetes/input.rs", "force", "a query parameter"),
    ("kubernetes/objects.rs", "services", "a key of a Compose file"),
    ("streams/command.rs", "height", "the size of a terminal"),
    ("validate/flow_control.rs", "label", "the name of a format"),
    ("validate/workloads.rs", "label", "the name of a format"),
    ("validate/pod.rs", "windows", "an operating system"),
];

/// How far a suggestion may be from an invalid path.
const SUGGESTION_EDITS_MAX: usize = 3;

/// Returns findings as `path:line: message`.
pub fn check(sources: &[Source]) -> Vec<String> {
    let Some(table) = sources.iter().find(|source| source.path == TABLE) else {
        return vec![format!("{TABLE}: is missing")];
    };
    let schema = Schema::parse(&table.text);
    let mut findings = check_code(&schema, sources);
    for directory in tables::DIRECTORIES {
        let files: Vec<&Source> = sources
            .iter()
            .filter(|source| source.path.starts_with(directory))
            .collect();
        for table in files.iter().filter(|source| source.path.ends_with(".txt")) {
            findings.extend(report(&schema, &table.path, &tables::sites(&schema, &table.text)));
        }
        findings.extend(tables::check_sections(&files, &schema.kinds));
    }
    findings
}

fn check_code(schema: &Schema<'_>, sources: &[Source]) -> Vec<String> {
    let mut definitions = Definitions::default();
    let mut files = Vec::new();
    for source in sources.iter().filter(|source| reads_objects(source)) {
        let tokens = production_tokens(source);
        definitions.add(&source.path, &tokens);
        files.push((&source.path, tokens));
    }
    let mut findings = Vec::new();
    for (file, tokens) in &files {
        let sites = sites::find(file, tokens, &definitions, &|path| !schema.resolve(path).is_empty());
        findings.extend(report(schema, file, &sites));
    }
    findings
}

/// Like [`check`], for the names of kinds in the production code that can use `KubeKind`.
pub fn check_kinds(sources: &[Source]) -> Vec<String> {
    let definition = sources.iter().find(|source| source.path == kinds::DEFINITION);
    let names = definition.map_or_else(Vec::new, |source| kinds::parse(&source.text));
    if names.is_empty() {
        return vec![format!("{}: lists no kinds", kinds::DEFINITION)];
    }
    let mut findings = Vec::new();
    for source in sources.iter().filter(|source| is_production(&source.path)) {
        if source.path.contains("/kubernetes/") || source.text.contains("gantry_kube_") {
            findings.extend(kinds::check(&names, &source.path, &production_tokens(source)));
        }
    }
    findings
}

fn production_tokens(source: &Source) -> Vec<tokens::Token<'_>> {
    tokens::split(source.text.split("\nmod tests {").next().unwrap_or_default())
}

fn is_production(path: &str) -> bool {
    path.ends_with(".rs") && path.contains("/src/") && !path.contains("tests") && !path.starts_with("crates/dev/")
}

/// Whether a file is production code that is about Kubernetes or imports the accessors.
fn reads_objects(Source { path, text }: &Source) -> bool {
    if !is_production(path) || SKIPPED.iter().any(|(part, _)| path.contains(part)) {
        return false;
    }
    let mut imports = text.split("use gantry_kube_objects::").skip(1);
    path.contains("/kubernetes/") || imports.any(|rest| rest.split(';').next().unwrap_or_default().contains("Json"))
}

fn report(schema: &Schema<'_>, file: &str, sites: &[Site]) -> Vec<String> {
    let mut findings = Vec::new();
    for site in sites {
        let is_allowed = ALLOWED
            .iter()
            .any(|(end, path, _)| file.ends_with(end) && site.path == *path);
        if !is_allowed && let Some(fault) = fault(schema, site) {
            findings.push(format!("{file}:{}: `{}` {fault}", site.line, site.path));
        }
    }
    findings
}

/// Returns what is wrong with a site, if anything.
fn fault(schema: &Schema<'_>, Site { path, usage, .. }: &Site) -> Option<String> {
    let types = schema.resolve(path);
    match *usage {
        Usage::Path(_) if types.is_empty() => Some(match schema.nearest(path, SUGGESTION_EDITS_MAX) {
            Some(nearest) => format!("is not a field of any Kubernetes type; did you mean `{nearest}`? {ADVICE}"),
            None => format!("is not a field of any Kubernetes type. {ADVICE}"),
        }),
        Usage::Path(expected) if !types.iter().any(|found| satisfies(found, expected)) => {
            let types = Vec::from_iter(types).join(" or ");
            Some(format!("is read as {expected:?}, but its type is {types}"))
        }
        Usage::MapKey if path.contains('.') && !types.is_empty() => {
            Some("is used as one key, but is a path; use `at` or `set`".to_string())
        }
        Usage::Mention if types.is_empty() => {
            let nearest = schema.nearest(path, 1)?;
            Some(format!(
                "resembles the field `{nearest}`; if it is something else, add it to ALLOWED in {}",
                file!()
            ))
        }
        Usage::Path(_) | Usage::MapKey | Usage::Mention => None,
    }
}

const ADVICE: &str = "Declare a new field in crates/dev/xtask/src/kubernetes_paths/types.txt";

/// Whether a value of this type can be what the code expects.
fn satisfies(found: &str, expected: Expected) -> bool {
    match expected {
        Expected::Any => true,
        Expected::Boolean => found == "bool",
        Expected::Integer => matches!(found, "int32" | "int64" | "IntOrString"),
        Expected::List => found.starts_with("[]"),
        Expected::String => matches!(
            found,
            "string" | "bytes" | "Duration" | "IntOrString" | "MicroTime" | "Quantity" | "Time"
        ),
        Expected::StringList => found
            .strip_prefix("[]")
            .is_some_and(|item| satisfies(item, Expected::String)),
        Expected::StringMap => found
            .strip_prefix("{}")
            .is_some_and(|item| satisfies(item, Expected::String)),
    }
}
