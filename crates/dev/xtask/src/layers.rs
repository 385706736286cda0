//! Checks the dependencies between crates. A crate's group is its directory, and each group may use only the groups listed for it.

use std::collections::BTreeSet;

use crate::sources::Source;

/// Each group with the groups that it may depend on, besides itself.
const GROUPS: &[(&str, &[&str])] = &[
    ("core", &[]),
    ("formats", &["core"]),
    ("cluster", &["core"]),
    ("api", &["core", "formats", "node"]),
    ("maintenance", &["core", "api"]),
    ("kubernetes", &["core", "cluster", "api"]),
    ("apply", &["core", "formats", "api", "kubernetes"]),
    ("node", &["core"]),
    ("net", &["core", "node"]),
    ("images", &["core", "formats", "node"]),
    ("agent", &["core", "api", "maintenance", "node", "net", "images"]),
    (
        "control-plane",
        &[
            "core",
            "formats",
            "cluster",
            "api",
            "maintenance",
            "kubernetes",
            "apply",
            "node",
            "images",
        ],
    ),
    (
        "cli",
        &[
            "core",
            "formats",
            "cluster",
            "api",
            "maintenance",
            "kubernetes",
            "apply",
            "node",
            "images",
            "agent",
            "control-plane",
        ],
    ),
    ("dev", &["core", "cluster", "api", "kubernetes", "node"]),
];

/// Crates without I/O, clocks or randomness, which the simulator and property tests can run deterministically.
const PURE: &[&str] = &[
    "gantry-model",
    "gantry-diagnostics",
    "gantry-image-spec",
    "gantry-traefik",
    "gantry-compose",
    "gantry-dockerfile",
    "gantry-state",
    "gantry-scheduler",
    "gantry-reconcile",
    "gantry-verdict",
    "gantry-leader",
    "gantry-auth",
    "gantry-kube-objects",
    "gantry-kube-translate",
    "gantry-lifecycle",
    "gantry-netplan",
    "gantry-linearizable",
];

const FORBIDDEN_IN_PURE: &[&str] = &[
    "tokio",
    "tonic",
    "prost",
    "rocksdb",
    "openraft",
    "hyper",
    "nix",
    "libc",
    "tracing",
    "getrandom",
];

/// The client commands, which must build on systems other than Linux.
const PORTABLE: &str = "gantry-cli-library";

/// What [`PORTABLE`] may reach only through [`LINUX_DEPENDENCIES`]. Every crate of the runtime depends on `gantry-sys`.
const LINUX_ONLY: &[&str] = &["gantry-sys", "gantry-cgroup", "rtnetlink", "rocksdb"];

const LINUX_DEPENDENCIES: &str = "[target.'cfg(target_os = \"linux\")'.dependencies]";

struct Package<'a> {
    name: &'a str,
    group: &'a str,
    manifest: &'a str,
}

/// Returns findings as `package: message`. Tests and examples may depend on any crate.
pub fn check(sources: &[Source]) -> Vec<String> {
    let packages: Vec<_> = sources.iter().filter_map(package).collect();
    let mut findings = Vec::new();
    for Package { name, group, manifest } in &packages {
        let Some((_, allowed)) = GROUPS.iter().find(|(known, _)| known == group) else {
            findings.push(format!(
                "{name}: unknown group '{group}'; move it or extend {}",
                file!()
            ));
            continue;
        };
        if PURE.contains(name) && !section(manifest, "[lints]").any(|(key, _)| key == "workspace") {
            findings.push(format!("{name}: must inherit the workspace's lints"));
        }
        for (dependency, _) in section(manifest, "[dependencies]").chain(section(manifest, LINUX_DEPENDENCIES)) {
            if PURE.contains(name) && FORBIDDEN_IN_PURE.contains(&dependency) {
                findings.push(format!("{name}: a pure crate must not depend on {dependency}"));
            }
            let used = packages.iter().find(|other| other.name == dependency);
            if let Some(used) = used.filter(|used| used.group != *group && !allowed.contains(&used.group)) {
                findings.push(format!(
                    "{name}: {group} must not depend on {} ({dependency})",
                    used.group
                ));
            }
        }
    }
    findings.extend(linux_only(&packages));
    findings
}

/// Returns a finding for each Linux-only crate that the client commands need on every system.
fn linux_only(packages: &[Package<'_>]) -> Vec<String> {
    let mut findings = Vec::new();
    let mut seen = BTreeSet::new();
    let mut pending = vec![PORTABLE];
    while let Some(name) = pending.pop() {
        let manifests = packages.iter().filter(|package| package.name == name);
        for (dependency, _) in manifests.flat_map(|package| section(package.manifest, "[dependencies]")) {
            if LINUX_ONLY.contains(&dependency) {
                findings.push(format!(
                    "{name}: {PORTABLE} uses it, so {dependency} must be under {LINUX_DEPENDENCIES}"
                ));
            } else if seen.insert(dependency) {
                pending.push(dependency);
            }
        }
    }
    findings
}

fn package(source: &Source) -> Option<Package<'_>> {
    let dir = source.path.strip_suffix("/Cargo.toml")?;
    let group = dir.strip_prefix("crates/").unwrap_or(dir).split('/').next()?;
    let (_, name) = section(&source.text, "[package]").find(|(key, _)| *key == "name")?;
    (!matches!(group, "tests" | "deploy")).then_some(Package {
        name: name.trim_matches('"'),
        group,
        manifest: &source.text,
    })
}

/// Returns the first component of each key in a TOML table, with its value.
fn section<'a>(manifest: &'a str, header: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let lines = manifest.lines().skip_while(move |line| *line != header).skip(1);
    lines.take_while(|line| !line.starts_with('[')).filter_map(|line| {
        let (key, value) = line.split_once('=')?;
        Some((key.split('.').next()?.trim(), value.trim()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(dir: &str, name: &str, dependency: &str) -> Source {
        Source {
            path: format!("{dir}/Cargo.toml"),
            text: format!(
                "[package]\nname = \"{name}\"\n[lints]\nworkspace = true\n[dependencies]\n{dependency}.workspace = true\n"
            ),
        }
    }

    #[test]
    fn only_listed_dependencies_between_groups_are_accepted() {
        let sources = [manifest("crates/core/a", "a", "b"), manifest("crates/net/b", "b", "a")];
        assert_eq!(check(&sources), ["a: core must not depend on net (b)"]);
    }

    #[test]
    fn the_client_commands_reach_no_linux_only_crate() {
        let mut sources = [
            manifest("crates/cli/library", PORTABLE, "a"),
            manifest("crates/api/a", "a", "gantry-sys"),
        ];
        let findings = check(&sources);
        assert!(findings[0].starts_with("a: gantry-cli-library uses it"), "{findings:?}");
        sources[1].text = sources[1].text.replace("[dependencies]", LINUX_DEPENDENCIES);
        assert_eq!(check(&sources), Vec::<String>::new());
    }

    #[test]
    fn a_crate_outside_the_groups_is_rejected() {
        let findings = check(&[manifest("crates/new", "new", "serde")]);
        assert!(findings[0].contains("unknown group 'new'"), "{findings:?}");
    }

    #[test]
    fn a_pure_crate_cannot_depend_on_an_async_runtime() {
        let findings = check(&[manifest("crates/core/model", "gantry-model", "tokio")]);
        assert_eq!(findings, ["gantry-model: a pure crate must not depend on tokio"]);
    }
}
