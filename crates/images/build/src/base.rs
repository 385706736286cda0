//! Base images: loads them from the store, pulling if necessary, and converts their configuration.

use std::sync::{Arc, PoisonError};

use gantry_dockerfile::{Config, Platform};
use gantry_image_store::{ConfigDocument, GcNode, HistoryEntry, RuntimeConfig, parse_config};
use gantry_model::build::BuildEvent;
use gantry_model::{ApiError, Digest, ErrorCode, ImageReference};
use serde_json::json;

use crate::client::BaseImageRequest;
use crate::error::{BuildError, Result};
use crate::work::{BaseImage, BuildJob, TopLayer};

impl BuildJob<'_> {
    /// Returns the image for the target platform.
    pub(crate) fn image(&self, reference: &ImageReference) -> Result<Arc<BaseImage>> {
        self.image_for(reference, &self.graph.platform, None)
    }

    /// Ensures that the image is stored and unpacked. Progress is reported on `step`, or on a new internal step if it
    /// is `None`.
    pub(crate) fn image_for(
        &self,
        reference: &ImageReference,
        platform: &Platform,
        step: Option<u32>,
    ) -> Result<Arc<BaseImage>> {
        let mut images = self.images.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (reference.clone(), platform.clone());
        if let Some(image) = images.get(&key) {
            return Ok(Arc::clone(image));
        }
        let id = step.unwrap_or_else(|| {
            let id = self.announce(&format!("[internal] load {}", reference.familiar()), None);
            self.started(id);
            id
        });
        let loaded = self.load(reference, platform, id);
        if step.is_none() {
            match &loaded {
                Ok(_) => self.done(id, false),
                Err(error) => self.failed(id, error),
            }
        }
        let image = Arc::new(loaded?);
        images.insert(key, Arc::clone(&image));
        Ok(image)
    }

    /// Loads an image for a platform.
    fn load(&self, reference: &ImageReference, platform: &Platform, step: u32) -> Result<BaseImage> {
        let config = &self.builder.config;
        let progress = |what: &str, current: u64, total: u64| {
            self.client.event(BuildEvent::Progress {
                id: step,
                what: what.to_string(),
                current,
                total,
            });
        };
        let namespace = self.request.namespace();
        let wanted = BaseImageRequest {
            reference,
            platform,
            fresh: self.request.spec.pull,
            namespace: namespace.as_ref().map(|namespace| namespace.as_str()),
            auth: &self.request.registry_auth,
            is_local: self.request.is_local,
        };
        let digest = match self.image_of_layout(reference, platform)? {
            Some(digest) => digest,
            None => config
                .images
                .ensure(&wanted, &progress)
                .map_err(|error| self.with_hint(reference, error))?,
        };
        self.lease.retain(GcNode::Manifest(digest))?;
        self.client.admit_image(reference, digest)?;
        let info = config.store.info(digest)?;
        let bytes = read(&config.store, info.config_digest)?;
        let mut document = parse_config(&reference.familiar(), &bytes)?;
        document.normalize_history();
        self.graph.budget().charge_copy(&document)?;
        Ok(BaseImage {
            digest,
            top: TopLayer(self.store.top_layer(digest)?),
            document,
        })
    }

    /// Adds a hint if a missing image's name resembles a stage name.
    fn with_hint(&self, reference: &ImageReference, error: ApiError) -> ApiError {
        match self.graph.similar_stage(reference) {
            Some(stage) if error.code == ErrorCode::NotFound => {
                error.hint(format!("did you mean the stage {stage:?}?"))
            }
            _ => error,
        }
    }
}

fn read(store: &gantry_image_store::Store, digest: Digest) -> Result<Vec<u8>> {
    use std::io::Read;
    let mut bytes = Vec::new();
    let blob = store.read_blob(digest, 0)?;
    blob.take(gantry_image_store::limits::DOCUMENT_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(BuildError::io("read", digest.to_string()))?;
    Ok(bytes)
}

/// Converts an image configuration to the Dockerfile frontend's representation.
pub(crate) fn config_of(document: &ConfigDocument) -> Config {
    let config = &document.config;
    let pair = |text: &String| match text.split_once('=') {
        Some((name, value)) => (name.to_string(), value.to_string()),
        None => (text.clone(), String::new()),
    };
    Config {
        env: config.env.iter().map(pair).collect(),
        entrypoint: config.entrypoint.clone(),
        cmd: config.cmd.clone(),
        user: config.user.clone(),
        working_dir: config.working_dir.clone(),
        exposed_ports: config.exposed_ports.keys().cloned().collect(),
        volumes: config.volumes.keys().cloned().collect(),
        labels: config.labels.clone(),
        stop_signal: config.stop_signal.clone(),
        healthcheck: config.healthcheck.clone(),
        shell: config.shell.clone(),
        on_build: config.on_build.clone(),
        author: document.author.clone().unwrap_or_default(),
    }
}

/// Builds an image configuration with the given history and the platform of `base`.
pub(crate) fn document_of(config: &Config, base: &ConfigDocument, history: Vec<HistoryEntry>) -> ConfigDocument {
    let set = |names: &std::collections::BTreeSet<String>| names.iter().map(|name| (name.clone(), json!({}))).collect();
    let runtime = RuntimeConfig {
        user: config.user.clone(),
        exposed_ports: set(&config.exposed_ports),
        env: config
            .env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        entrypoint: config.entrypoint.clone(),
        cmd: config.cmd.clone(),
        healthcheck: config.healthcheck.clone(),
        volumes: set(&config.volumes),
        working_dir: config.working_dir.clone(),
        on_build: config.on_build.clone(),
        labels: config.labels.clone(),
        stop_signal: config.stop_signal.clone(),
        shell: config.shell.clone(),
        ..RuntimeConfig::default()
    };
    ConfigDocument {
        created: history.iter().rev().find_map(|entry| entry.created.clone()),
        author: Some(config.author.clone()).filter(|author| !author.is_empty()),
        architecture: base.architecture.clone(),
        variant: base.variant.clone(),
        os: base.os.clone(),
        config: runtime,
        history,
        ..ConfigDocument::default()
    }
}
