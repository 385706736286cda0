//! Reports the production and test lines of Rust per feature, so that growth is visible. It enforces no limit.
//!
//! Lines include comments and empty lines. Files are assigned by their paths, so shared code counts for the feature that it is filed under.

use std::collections::BTreeMap;
use std::path::Path;

use crate::sources::{self, Source};

const CORE: &str = "Cluster core, access control";
const KUBERNETES: &str = "Kubernetes";
const NETWORK: &str = "Network";
const IMAGES: &str = "Images, registry";
const COMPOSE: &str = "Compose";
const RUNTIME: &str = "Runtime";
const DOCKER: &str = "Docker API, standalone containers";
const VOLUMES: &str = "Volumes, backups";
const INGRESS: &str = "Ingress, Gateway API";
const BUILDER: &str = "Builder";
const CLI: &str = "Other CLI";
const OPERATIONS: &str = "Operations";
const CONSOLE: &str = "Console's server";
const TOOLS: &str = "Simulator, tools, examples";
const OTHER: &str = "other";

/// Directories that belong to one feature, whatever their files are called. The first match counts.
const DIRECTORIES: &[(&str, &str)] = &[
    ("crates/kubernetes/translate/src/gateway/", INGRESS),
    ("crates/kubernetes/translate/tests/suite/gateways/", INGRESS),
    ("crates/kubernetes/", KUBERNETES),
    ("crates/core/traefik/", INGRESS),
    ("crates/net/ingress/", INGRESS),
    ("crates/net/", NETWORK),
    ("crates/images/build/", BUILDER),
    ("crates/images/", IMAGES),
    ("crates/core/image-spec/", IMAGES),
    ("crates/formats/dockerfile/", BUILDER),
    ("crates/formats/compose/", COMPOSE),
    ("crates/api/docker/", DOCKER),
    ("crates/api/web/", CONSOLE),
    ("crates/node/archive/", IMAGES),
    ("crates/node/dialer/", NETWORK),
    ("crates/node/volume-", VOLUMES),
    ("crates/node/", RUNTIME),
    ("agent/src/drivers/", RUNTIME),
    ("crates/cli/library/src/commands/container/", DOCKER),
    ("crates/maintenance/", OPERATIONS),
    ("crates/dev/", TOOLS),
    ("deploy/examples/", TOOLS),
    ("tests/fleet/", TOOLS),
    ("tests/fuzz/", TOOLS),
];

/// Directories that several features share, each with the feature of the files that have none of the [`MODULES`] in their path.
const SHARED_DIRECTORIES: &[(&str, &str)] = &[
    ("agent/", CORE),
    ("control-plane/", CORE),
    ("crates/api/", CORE),
    ("crates/apply/", COMPOSE),
    ("crates/cli/", CLI),
    ("crates/cluster/", CORE),
    ("crates/core/", CORE),
    ("tests/", CORE),
];

/// The names of modules in shared directories, at any depth, by feature. The outermost one in a path counts.
const MODULES: &[(&str, &str)] = &[
    (KUBERNETES, "kubernetes kubeconfig webhook_client dynamic_admission"),
    (
        NETWORK,
        "network networks network_changes network_policy frontend frontends firewalls nat traffic",
    ),
    (
        IMAGES,
        "image images image_access image_resolver node_images pulls registry",
    ),
    (COMPOSE, "compose deploy project project_rollback stack"),
    (DOCKER, "docker docker_context engine containers"),
    (
        VOLUMES,
        "volume volumes claims copies moves volume_move volume_moves volume_clones node_volumes volume_backups volume_users",
    ),
    (INGRESS, "ingress ingress_nodes gateway route routes"),
    (BUILDER, "build builds dockerfiles"),
    (
        OPERATIONS,
        "diagnostics doctor metrics notifications notification_channels notifier notify upgrade usage",
    ),
    (CONSOLE, "console console_session summaries"),
];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Lines {
    production: usize,
    tests: usize,
}

/// Prints a Markdown table with the largest feature first.
pub fn report(root: &Path) -> Result<(), String> {
    let mut features: BTreeMap<&str, Lines> = BTreeMap::new();
    let mut total = Lines::default();
    for source in sources::read_all(root)?
        .iter()
        .filter(|source| source.path.ends_with(".rs"))
    {
        let lines = count(source);
        for sum in [features.entry(feature(&source.path)).or_default(), &mut total] {
            sum.production += lines.production;
            sum.tests += lines.tests;
        }
    }
    let mut rows = Vec::from_iter(features);
    rows.sort_by_key(|(_, lines)| std::cmp::Reverse(lines.production));
    rows.push(("Total", total));
    println!("| {:<34} | Production | {:>10} |", "Feature", "Tests");
    println!("|{:-<36}|{:-<11}:|{:-<11}:|", "", "", "");
    for (name, Lines { production, tests }) in rows {
        println!("| {name:<34} | {production:>10} | {tests:>10} |");
    }
    Ok(())
}

fn feature(path: &str) -> &'static str {
    if let Some((_, feature)) = DIRECTORIES.iter().find(|(directory, _)| path.starts_with(directory)) {
        return feature;
    }
    let Some((_, default)) = SHARED_DIRECTORIES
        .iter()
        .find(|(directory, _)| path.starts_with(directory))
    else {
        return OTHER;
    };
    let mut modules = path.trim_end_matches(".rs").split('/');
    modules.find_map(feature_of_module).unwrap_or(default)
}

fn feature_of_module(module: &str) -> Option<&'static str> {
    let found = MODULES
        .iter()
        .find(|(_, names)| names.split(' ').any(|name| name == module));
    found.map(|(feature, _)| *feature)
}

/// An inline module of tests is the last item of its file.
fn count(Source { path, text }: &Source) -> Lines {
    let mut modules = path.trim_end_matches(".rs").split('/');
    let production = if modules.any(|module| matches!(module, "tests" | "testing" | "examples" | "benches")) {
        ""
    } else {
        text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()
    };
    let production = production.lines().count();
    Lines {
        production,
        tests: text.lines().count() - production,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_belongs_to_its_directory_or_else_to_its_outermost_known_module() {
        for (path, expected) in [
            ("crates/kubernetes/translate/src/network/ingress/mod.rs", KUBERNETES),
            ("crates/kubernetes/translate/src/gateway/route.rs", INGRESS),
            ("control-plane/src/api/kubernetes/metrics.rs", KUBERNETES),
            ("control-plane/src/api/metrics/mod.rs", OPERATIONS),
            ("tests/tests/black_box/volumes.rs", VOLUMES),
            ("crates/cli/library/src/output.rs", CLI),
            ("crates/new/src/volumes.rs", OTHER),
        ] {
            assert_eq!(feature(path), expected, "{path}");
        }
    }

    #[test]
    fn test_files_and_inline_test_modules_count_as_tests() {
        let text = "//! A.\n\n#[cfg(test)]\nmod tests {\n}\n";
        for (path, production, tests) in [("a/src/b.rs", 2, 3), ("a/src/b/tests.rs", 0, 5), ("a/tests/b.rs", 0, 5)] {
            let source = Source {
                path: path.to_string(),
                text: text.to_string(),
            };
            assert_eq!(count(&source), Lines { production, tests }, "{path}");
        }
    }
}
