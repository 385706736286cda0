//! Loads a manifest that has no project directory, such as one that is sent to a server.
//!
//! **Invariant:** no file is read, and whatever would need one is an error, also if the manifest declares the file optional.

use std::collections::BTreeMap;
use std::path::PathBuf;

use gantry_diagnostics::{Diagnostic, Severity, Source};
use gantry_model::{ApiError, Cause};

use crate::diagnostic::{Location, Sink};
use crate::files::{NoFiles, USE_CLI};
use crate::load::{LoadResult, load_inspecting};
use crate::options::Options;
use crate::yaml::cursor::Cursor;

/// The top-level keys that declare objects, each with the word by which errors name such an object.
const SECTIONS: [(&str, &str); 6] = [
    ("services", "service"),
    ("jobs", "service"),
    ("configs", "config"),
    ("secrets", "secret"),
    ("volumes", "volume"),
    ("networks", "network"),
];

/// Where the objects of a manifest are declared, for the errors of the cluster.
#[derive(Debug, Default)]
pub struct Declarations(BTreeMap<(&'static str, String), Declaration>);

#[derive(Debug)]
struct Declaration {
    own: Location,
    fields: BTreeMap<String, Location>,
}

/// Loads a manifest without files. The application has no builds and no project-relative mounts. [`Options::base_dir`] is not used.
#[must_use]
pub fn load_text(source: Source, options: Options) -> (LoadResult, Declarations) {
    let options = Options {
        base_dir: PathBuf::from("/"),
        is_text: true,
        ..options
    };
    let sink = Sink::new(vec![source.name.clone()]);
    let mut declarations = Declarations::default();
    let mut loaded = load_inspecting(&[source], &options, &NoFiles, &mut |root, _| {
        declarations = Declarations::of(&Cursor::root(root, &sink), &sink);
    });
    let errors = directory_errors(&loaded, &declarations);
    if !errors.is_empty() {
        loaded.diagnostics.extend(errors);
        loaded.diagnostics.sort_by_key(|diagnostic| diagnostic.span);
        loaded.application = None;
        loaded.is_deployable = false;
        loaded.images.clear();
    }
    (loaded, declarations)
}

/// Returns an error for each project-relative mount and each build.
fn directory_errors(loaded: &LoadResult, declarations: &Declarations) -> Vec<Diagnostic> {
    let mounts = loaded.project_paths.values();
    let mounts = mounts.map(|at| (at.clone(), "a relative bind mount", "use a named volume or a config"));
    let builds = loaded.images.iter().filter(|(_, source)| source.build.is_some());
    let builds = builds.map(|(name, _)| {
        let service = declarations.0.get(&("service", name.to_string()));
        let at = service.and_then(|service| service.fields.get("build"));
        (at.cloned().unwrap_or_default(), "a build", "use an existing image")
    });
    let errors = mounts.chain(builds).map(|(at, what, alternative)| {
        let message = format!("{what} needs the project directory");
        at.diagnostic(Severity::Error, message, &format!("{USE_CLI}, or {alternative}"))
    });
    errors.take(crate::limits::DIAGNOSTICS_MAX).collect()
}

impl Declarations {
    fn of(root: &Cursor<'_>, sink: &Sink) -> Self {
        let mut all = BTreeMap::new();
        for (key, kind) in SECTIONS {
            let Some(section) = root.get(key) else { continue };
            for object in &section.all_entries() {
                let fields = object.all_entries();
                let fields = fields.iter().map(|at| (at.key().to_string(), sink.locate(at.site())));
                let declaration = Declaration {
                    own: sink.locate(object.site()),
                    fields: fields.collect(),
                };
                all.insert((kind, object.key().to_string()), declaration);
            }
        }
        Self(all)
    }

    /// Converts an error of the cluster about the project `namespace`. It is located at the object that it names, and there at the
    /// field that its cause concerns.
    #[must_use]
    pub fn diagnostic(&self, namespace: &str, error: &ApiError) -> Diagnostic {
        let key = match &error.details.cause {
            Some(Cause::Setting(setting)) => Some(setting.as_str()),
            Some(Cause::Quota | Cause::LimitRequired) => Some("deploy"),
            _ => None,
        };
        let at = self.find(namespace, &error.object).map(|declaration| {
            let field = key.and_then(|key| declaration.fields.get(key));
            field.unwrap_or(&declaration.own).clone()
        });
        let message = format!("{}: {}", error.object, error.reason);
        let mut diagnostic = at.unwrap_or_default().diagnostic(Severity::Error, message, &error.hint);
        diagnostic.help.take_if(|help| help.is_empty());
        diagnostic
    }

    /// Finds an object such as `service shop/web` or `volume shop_data`.
    fn find(&self, namespace: &str, object: &str) -> Option<&Declaration> {
        let is_named = |(kind, key): &(&str, String)| {
            let names = [
                format!("{kind} {namespace}/{key}"),
                format!("{kind} {namespace}_{key}"),
                format!("{kind} {key}"),
            ];
            names.iter().any(|name| name == object)
        };
        self.0
            .iter()
            .find(|(key, _)| is_named(key))
            .map(|(_, declaration)| declaration)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn load(text: &str) -> (LoadResult, Declarations) {
        let source = Source {
            name: "manifest".to_string(),
            text: text.to_string(),
        };
        load_text(source, Options::default())
    }

    #[test]
    fn whatever_needs_a_file_is_a_located_error_that_refers_to_the_cli() {
        for line in [
            "include: [/etc/passwd]",
            "services: {web: {extends: {file: /etc/passwd, service: root}}}",
            "services: {web: {image: a, env_file: /etc/passwd}}",
            "services: {web: {image: a, env_file: [{path: .env, required: false}]}}",
            "services: {web: {image: a, label_file: /etc/passwd}}",
            "services: {web: {image: a, security_opt: ['seccomp:/etc/passwd']}}",
            "services: {web: {image: a, configs: [c]}}\nconfigs: {c: {file: /etc/passwd}}",
            "services: {web: {image: a, secrets: [s]}}\nsecrets: {s: {file: /etc/passwd}}",
            "services: {web: {image: a, volumes: ['./data:/data']}}",
            "services: {web: {image: a, build: .}}",
        ] {
            let (loaded, _) = load(&format!("name: shop\n{line}\n"));
            let refers = |diagnostic: &Diagnostic| {
                let is_located_error = diagnostic.severity == Severity::Error && diagnostic.span.is_some();
                is_located_error && diagnostic.help.as_ref().is_some_and(|help| help.starts_with(USE_CLI))
            };
            assert!(loaded.application.is_none(), "{line}");
            assert!(
                loaded.diagnostics.iter().any(refers),
                "{line}: {:?}",
                loaded.diagnostics
            );
        }
    }

    #[test]
    fn the_hint_for_a_variable_names_no_file() {
        let (loaded, _) = load("name: shop\nservices: {web: {image: 'a${TAG}'}}");
        let help = loaded.diagnostics[0].help.as_deref();
        assert_eq!(help, Some("set it under Compose options, or use ${TAG:-default}"));
    }

    #[test]
    fn a_project_without_a_name_is_asked_for_one() {
        let (loaded, _) = load("services: {web: {image: a}}");
        assert_eq!(loaded.diagnostics[0].message, "the project has no name");
    }

    #[test]
    fn aliases_expand_to_fewer_values_than_in_a_file() {
        let items = ["1"; 1000].join(",");
        let copies = ["*a"; 200].join(",");
        let (loaded, _) = load(&format!("name: shop\nx-a: &a [{items}]\nx-b: [{copies}]\n"));
        assert!(loaded.diagnostics[0].message.contains("more than 100000 values"));
    }

    #[test]
    fn errors_of_the_cluster_are_located() {
        let (_, declarations) = load(
            "name: shop\nservices:\n  web:\n    image: a\n    ports: ['80:80']\nvolumes:\n  data:\n    external: true\n",
        );
        let taken = ApiError::conflict("service shop/web", "any text").caused_by(Cause::Setting("ports".to_string()));
        assert_eq!(
            declarations.diagnostic("shop", &taken).span.map(|span| span.line),
            Some(5)
        );
        for (object, reason, line) in [
            ("service shop/web", "is being deleted", Some(3)),
            ("volume shop_data", "not found", Some(7)),
            ("service shop2/web", "is being deleted", None),
            ("user victor", "permission denied", None),
        ] {
            let diagnostic = declarations.diagnostic("shop", &ApiError::invalid(object, reason));
            assert_eq!(diagnostic.span.map(|span| span.line), line, "{object}: {reason}");
        }
    }

    #[test]
    fn copies_of_a_variable_are_limited() {
        for (item, expected) in [("V", "copies of variables"), ("A=$V", "after interpolation")] {
            let mut text = "name: shop\nservices:\n".to_string();
            for index in 0..65 {
                text.push_str(&format!("  s{index}: {{image: a, environment: ['{item}']}}\n"));
            }
            let options = Options {
                environment: [("V".to_string(), "x".repeat(64 << 10))].into(),
                ..Options::default()
            };
            let name = "manifest".to_string();
            let (loaded, _) = load_text(Source { name, text }, options);
            assert!(
                loaded.diagnostics.iter().any(|found| found.message.contains(expected)),
                "{item}"
            );
        }
    }

    #[test]
    fn copies_of_volume_options_are_limited() {
        let options = "x".repeat(4000);
        let mounts = Vec::from_iter((0..1100).map(|index| format!("'v:/m{index}'"))).join(",");
        let volumes = format!("volumes: {{v: {{driver_opts: {{type: ext4, device: /dev/sdb, o: {options}}}}}}}");
        let (loaded, _) = load(&format!(
            "name: shop\n{volumes}\nservices: {{a: {{image: a, volumes: [{mounts}]}}}}"
        ));
        assert!(
            loaded
                .diagnostics
                .iter()
                .any(|found| found.message.contains("volume options exceed"))
        );
    }
}
