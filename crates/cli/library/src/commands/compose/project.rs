//! The project that a `gantry compose` command acts on.

use gantry_model::{ApiError, ErrorCode};

use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::workflows::manifest::{self, Manifest, ManifestArgs};
use crate::workflows::project::selection::{Names, Services};

/// A project: a namespace, and its manifest unless the project was selected by name.
#[derive(Debug)]
pub struct Project {
    /// The project name.
    pub namespace: String,
    /// The global options, with the project as the namespace.
    pub global: Global,
    /// The manifest, if it was read.
    pub manifest: Option<Manifest>,
}

impl Project {
    /// Selects the project. As in Compose, the manifest is not read if there is `--project-name` and no `--file`, and is optional
    /// with `COMPOSE_PROJECT_NAME`.
    ///
    /// # Errors
    /// Fails if the manifest is needed, and is missing or invalid.
    pub fn select(global: &Global, files: &ManifestArgs) -> Result<Self, Failure> {
        let uses_file = |name: &str| {
            let is_variable = std::env::var("COMPOSE_PROJECT_NAME").is_ok_and(|value| value == name);
            let is_missing = || manifest::discover(global, files).is_err_and(|error| error.code == ErrorCode::NotFound);
            files.has_files() || (is_variable && !is_missing())
        };
        let (namespace, manifest) = match files.project_name().or(global.namespace.as_deref()) {
            Some(name) if !name.is_empty() && !uses_file(name) => (name.to_string(), None),
            Some(_) | None => {
                let manifest = manifest::identify(global, files)?;
                (manifest.application.namespace.to_string(), Some(manifest))
            }
        };
        let global = Global {
            namespace: Some(namespace.clone()),
            ..global.clone()
        };
        Ok(Self {
            namespace,
            global,
            manifest,
        })
    }

    /// Like [`Services::named_to_stop`]. Without a manifest, an unknown name is skipped, because its service may have been removed.
    ///
    /// # Errors
    /// See [`Services::named_to_stop`].
    pub fn named_to_stop(&self, services: &Services<'_>, names: &[String]) -> Result<Names, ApiError> {
        let is_known = |name: &String| self.manifest.is_some() || services.find(name).is_ok();
        let (known, unknown): (Vec<String>, Vec<String>) = names.iter().cloned().partition(is_known);
        for name in &unknown {
            output::note(&format!("project {} has no service {name}", self.namespace));
        }
        match known.is_empty() && !unknown.is_empty() {
            true => Ok(Names::new()),
            false => services.named_to_stop(&known),
        }
    }
}

/// Prints what `--dry-run` leaves undone.
pub fn preview(verb: &str, namespace: &str, names: &[String]) -> Outcome {
    for name in names {
        output::emit(&format!("would {verb} service {namespace}/{name}\n"))?;
    }
    Ok(())
}
