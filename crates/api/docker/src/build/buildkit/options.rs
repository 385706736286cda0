//! Converts the options of BuildKit's Dockerfile frontend and exporters to a build request.

use std::collections::{BTreeMap, HashMap};

use bollard_buildkit_proto::moby::buildkit::v1::{CacheOptionsEntry, Exporter, SolveRequest};
use gantry_model::build::{BuildOutputKind, BuildRequest, MAIN_CONTEXT};
use gantry_model::spec::{Provenance, Ulimit};
use gantry_model::{ApiError, ByteSize};

/// Stands for `host-gateway`, which clients replace with an address that the worker announces. Only the builder knows the real one.
pub const HOST_GATEWAY: &str = "255.255.255.255";

/// Prefixes of options that do not affect the result: hints for BuildKit's history and transfers, and copies of other fields.
const HINTS: [&str; 7] = [
    "vcs:",
    "sharedkey:",
    "local-sessionid:",
    "input-metadata:",
    "frontend.caps",
    "cache-imports",
    "cmdline",
];

/// Where the client receives the result, with the position of its exporter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Destination {
    /// The result stays on the node.
    #[default]
    Node,
    File(usize),
    Directory(usize),
}

/// A build as the client has requested it.
#[derive(Debug, Default)]
pub struct Options {
    /// Lacks the Dockerfile and what depends on it.
    pub request: BuildRequest,
    /// The client's directory with the Dockerfile, if the client names one.
    pub dockerfile_dir: Option<String>,
    /// The contexts that are not images, by name: `local:DIRECTORY`, `input:NAME` or a URL.
    pub contexts: BTreeMap<String, String>,
    pub destination: Destination,
    /// The options that are not applied.
    pub warnings: Vec<String>,
}

pub fn unsupported(what: impl Into<String>, hint: &str) -> ApiError {
    ApiError::invalid(what, "is not supported by Gantry's builder").hint(hint)
}

fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').filter(|item| !item.is_empty())
}

impl Options {
    /// Parses a request whose frontend is set.
    pub fn parse(solve: &SolveRequest) -> Result<Self, ApiError> {
        let source = solve.frontend_attrs.get("source").map_or("", String::as_str);
        let is_dockerfile = source.trim_start_matches("docker.io/").starts_with("docker/dockerfile");
        if solve.frontend != "dockerfile.v0" && !is_dockerfile {
            let frontend = if source.is_empty() {
                solve.frontend.as_str()
            } else {
                source
            };
            return Err(unsupported(format!("frontend '{frontend}'"), "use a Dockerfile"));
        }
        let mut options = Self::default();
        options.request.dockerfile_name = "Dockerfile".to_string();
        options.request.output = BuildOutputKind::Discard;
        options
            .contexts
            .insert(MAIN_CONTEXT.to_string(), "local:context".to_string());
        for (key, value) in &solve.frontend_attrs {
            options.set(key, value)?;
        }
        for (position, exporter) in solve.exporters.iter().enumerate() {
            options.add_exporter(position, exporter)?;
        }
        if solve.exporters.is_empty() && !solve.exporter_deprecated.is_empty() {
            let exporter = Exporter {
                r#type: solve.exporter_deprecated.clone(),
                attrs: solve.exporter_attrs_deprecated.clone(),
            };
            options.add_exporter(0, &exporter)?;
        }
        if let Some(cache) = &solve.cache {
            options.request.spec.cache_from = options.caches(&cache.imports);
            options.request.spec.cache_to = options.caches(&cache.exports);
        }
        for entitlement in &solve.entitlements {
            match entitlement.as_str() {
                "network.host" => options.request.spec.host_network = true,
                "security.insecure" => options.request.spec.privileged = true,
                other => options.ignore(&format!("entitlement '{other}'")),
            }
        }
        options.warnings.sort();
        Ok(options)
    }

    fn ignore(&mut self, what: &str) {
        self.warnings.push(format!("{what} is not supported and has no effect"));
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), ApiError> {
        let invalid = |reason: String| ApiError::invalid(format!("option {key}"), reason);
        let spec = &mut self.request.spec;
        let text = value.to_string();
        match key.split_once(':').unwrap_or((key, "")) {
            ("build-arg", name) => drop(spec.args.insert(name.to_string(), Some(text))),
            ("label", name) => drop(spec.labels.insert(name.to_string(), text)),
            ("context", name) if value.starts_with("docker-image://") => {
                spec.additional_contexts.insert(name.to_string(), text);
            }
            ("context", name) => drop(self.contexts.insert(name.to_string(), text)),
            ("filename", _) if !value.is_empty() => self.request.dockerfile_name = text,
            ("dockerfilekey", _) => self.dockerfile_dir = Some(text),
            ("target", _) => spec.target = Some(text).filter(|target| !target.is_empty()),
            ("platform", _) => spec.platforms = list(value).map(str::to_string).collect(),
            ("image-resolve-mode", _) => spec.pull = value == "pull",
            ("force-network-mode", _) => spec.network = Some(text),
            ("no-cache", _) => {
                spec.no_cache = value.is_empty();
                spec.no_cache_filter = list(value).map(str::to_string).collect();
            }
            ("shm-size", _) => {
                let bytes = value.parse::<u64>().map_err(|error| invalid(error.to_string()))?;
                spec.shm_size = Some(ByteSize(bytes));
            }
            ("ulimit", _) => {
                let limits: Result<_, _> = list(value).map(Ulimit::parse_named).collect();
                spec.ulimits = limits.map_err(|error| invalid(error.to_string()))?;
            }
            ("add-hosts", _) => {
                for host in list(value) {
                    let (name, address) = host.split_once('=').unwrap_or((host, ""));
                    let address = if address == HOST_GATEWAY {
                        "host-gateway"
                    } else {
                        address
                    };
                    spec.extra_hosts.push((name.to_string(), address.to_string()));
                }
            }
            // Buildx adds `inline-only` to its default, which Docker's own image store does not keep either.
            ("attest", _) if list(value).any(|field| matches!(field, "inline-only=true" | "disabled=true")) => {}
            ("attest", "provenance") => {
                let is_max = list(value).any(|field| field == "mode=max");
                spec.provenance = if is_max { Provenance::Max } else { Provenance::Min };
                for field in list(value).filter(|field| field.parse::<Provenance>().is_err()) {
                    self.ignore(&format!("provenance option '{field}'"));
                }
            }
            ("attest", kind) => {
                let hint = "scan the built image with a tool such as syft";
                return Err(unsupported(format!("attestation '{kind}'"), hint));
            }
            ("requestid", _) => return Err(unsupported("--call or --check", "use `gantry build --call`")),
            ("filename" | "source", _) => {}
            _ if HINTS.iter().any(|hint| key.starts_with(hint)) => {}
            _ => self.ignore(&format!("option '{key}'")),
        }
        Ok(())
    }

    fn add_exporter(&mut self, position: usize, exporter: &Exporter) -> Result<(), ApiError> {
        let is_directory = exporter.attrs.get("tar").is_some_and(|tar| tar == "false");
        let (output, destination) = match exporter.r#type.as_str() {
            "moby" | "image" => (BuildOutputKind::Image, Destination::Node),
            "local" => (BuildOutputKind::Tar, Destination::Directory(position)),
            "tar" => (BuildOutputKind::Tar, Destination::File(position)),
            "oci" if !is_directory => (BuildOutputKind::Oci, Destination::File(position)),
            "docker" if !is_directory => (BuildOutputKind::Docker, Destination::File(position)),
            other => {
                let hint = "use type=image, local or tar, or type=oci or docker with tar=true";
                return Err(unsupported(format!("this output of type '{other}'"), hint));
            }
        };
        // `--push --load` names the same image twice.
        if position > 0 && (destination != Destination::Node || self.destination != Destination::Node) {
            return Err(unsupported(
                "a second output",
                "build once for each output; the cache is reused",
            ));
        }
        self.request.output = output;
        self.destination = destination;
        for (key, value) in &exporter.attrs {
            match key.split_once('.').unwrap_or((key.as_str(), "")) {
                ("name", "") => {
                    self.request.tags.extend(list(value).map(str::to_string));
                    self.request.tags.sort();
                    self.request.tags.dedup();
                }
                ("push", "") => {
                    self.request.push |= matches!(value.as_str(), "" | "1" | "t" | "T" | "true" | "True" | "TRUE")
                }
                ("annotation" | "annotation-manifest", name) => {
                    self.request.annotations.insert(name.to_string(), value.clone());
                }
                // Layers are unpacked on demand, and timestamps follow `SOURCE_DATE_EPOCH` anyway.
                ("unpack" | "tar" | "rewrite-timestamp", "") => {}
                _ => self.ignore(&format!("output option '{key}'")),
            }
        }
        Ok(())
    }

    /// Returns cache locations in the syntax of `--cache-from`.
    fn caches(&mut self, entries: &[CacheOptionsEntry]) -> Vec<String> {
        let field = |attrs: &HashMap<String, String>, key: &str| {
            attrs
                .get(key)
                .map(|value| format!(",{key}={value}"))
                .unwrap_or_default()
        };
        let mut locations = Vec::new();
        for CacheOptionsEntry { r#type: kind, attrs } in entries {
            match kind.as_str() {
                // A comma would start another field, such as a type.
                _ if ["ref", "mode"]
                    .iter()
                    .any(|key| attrs.get(*key).is_some_and(|value| value.contains(','))) =>
                {
                    self.ignore("a cache option with a comma");
                }
                "registry" | "inline" => {
                    locations.push(format!("type={kind}{}{}", field(attrs, "ref"), field(attrs, "mode")))
                }
                other => self.ignore(&format!("cache type '{other}'")),
            }
        }
        locations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> HashMap<String, String> {
        pairs
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect()
    }

    fn parse(attrs: &[(&str, &str)], exporters: &[(&str, &[(&str, &str)])]) -> Result<Options, ApiError> {
        let exporters = exporters.iter().map(|(kind, attrs)| Exporter {
            r#type: kind.to_string(),
            attrs: map(attrs),
        });
        Options::parse(&SolveRequest {
            frontend: "dockerfile.v0".to_string(),
            frontend_attrs: map(attrs),
            exporters: exporters.collect(),
            ..SolveRequest::default()
        })
    }

    #[test]
    fn options_are_applied_or_reported() {
        let attrs = [
            ("build-arg:A", "1"),
            ("context:base:v1", "docker-image://busybox"),
            ("context:lib", "local:lib"),
            ("no-cache", "a,b"),
            ("add-hosts", "node=255.255.255.255"),
            ("ulimit", "nofile=1:2"),
            ("attest:provenance", "mode=min,inline-only=true"),
            ("vcs:revision", "1"),
            ("cgroup-parent", "x"),
        ];
        let pushed = [("name", "a,b"), ("push", "true"), ("annotation.org.x", "y")];
        let options = parse(&attrs, &[("moby", &pushed), ("moby", &[("name", "a,b")])]).unwrap();
        let request = &options.request;
        assert_eq!(request.spec.args["A"].as_deref(), Some("1"));
        assert_eq!(request.spec.additional_contexts["base:v1"], "docker-image://busybox");
        assert_eq!(options.contexts["lib"], "local:lib");
        assert!(!request.spec.no_cache && request.spec.no_cache_filter == ["a", "b"]);
        assert_eq!(request.spec.extra_hosts[0].1, "host-gateway");
        assert_eq!(request.spec.ulimits["nofile"], Ulimit { soft: 1, hard: 2 });
        assert_eq!(request.spec.provenance, Provenance::None);
        assert!(request.push && request.tags == ["a", "b"] && request.annotations["org.x"] == "y");
        assert_eq!(
            options.warnings,
            ["option 'cgroup-parent' is not supported and has no effect"]
        );
    }

    #[test]
    fn options_that_change_the_result_are_refused() {
        assert!(parse(&[("attest:sbom", "")], &[]).is_err());
        assert!(parse(&[("requestid", "frontend.lint")], &[]).is_err());
        assert!(parse(&[], &[("moby", &[]), ("local", &[])]).is_err());
        assert!(parse(&[], &[("oci", &[("tar", "false")])]).is_err());
    }
}
