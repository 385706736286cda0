//! The volumes whose files the node writes: `configMap`, `secret`, `downwardAPI` and `projected`.

use gantry_kube_objects::{FieldError, Json};
use gantry_model::Name;
use gantry_model::spec::{DataKind, DataReference, FileSource, ProjectedFile, Projection, TokenProjection};
use serde_json::Value;

use super::TOKEN_LIFETIME_DEFAULT;
use super::environment::reference;
use super::{Translation, number, seconds};

/// The default of `defaultMode`.
const MODE_DEFAULT: u32 = 0o644;

/// The ConfigMap with the cluster's CA certificate that Kubernetes puts into every namespace, and its key.
const ROOT_CA: (&str, &str) = ("kube-root-ca.crt", "ca.crt");

impl Translation<'_> {
    /// Translates the source of a volume. `kind` is the name of its field.
    pub(super) fn projection(&mut self, path: &str, kind: &str, volume: &Value) -> Projection {
        let mode = number(volume, "defaultMode").unwrap_or(MODE_DEFAULT);
        if kind != "projected" {
            let files = self.files(path, kind, volume, mode);
            return Projection { files };
        }
        let mut files = Vec::new();
        for (index, sources) in volume.items("sources").iter().enumerate() {
            let sources = sources.as_object().into_iter().flatten();
            for (kind, source) in sources.filter(|(_, source)| !source.is_null()) {
                files.extend(self.files(&format!("{path}.sources[{index}].{kind}"), kind, source, mode));
            }
        }
        Projection { files }
    }

    /// Kubernetes does not validate the name in a volume. One that no object can have is replaced by one that none of its objects has.
    fn volume_reference(&mut self, path: &str, kind: DataKind, source: &Value) -> DataReference {
        let mut found = reference(kind, source);
        if source.has("secretName") {
            found.name = source.text("secretName").to_string();
        }
        if Name::long(&found.name).is_err() {
            self.warn(
                path,
                format_args!(
                    "no object can have the name {:?}, so it will never be found",
                    found.name
                ),
            );
            let readable = found
                .name
                .replace(|character: char| !character.is_ascii_alphanumeric(), "_");
            found.name = format!("invalid-name_{readable:.200}");
        }
        found
    }

    fn files(&mut self, path: &str, kind: &str, source: &Value, mode: u32) -> Vec<ProjectedFile> {
        let name_bytes = source.text("name").len() + source.text("secretName").len();
        if self
            .spend(path, name_bytes.saturating_mul(source.items("items").len()))
            .is_none()
        {
            return Vec::new();
        }
        match kind {
            "configMap" => keys(self.volume_reference(path, DataKind::Config, source), source, mode),
            "secret" => keys(self.volume_reference(path, DataKind::Secret, source), source, mode),
            "downwardAPI" => {
                let field = |(index, item): (usize, &Value)| {
                    let field = self.field(&format!("{path}.items[{index}]"), item, &Value::Null);
                    item_file(item, mode, FileSource::Field(field))
                };
                source.items("items").iter().enumerate().map(field).collect()
            }
            "serviceAccountToken" => {
                let token = TokenProjection {
                    audience: source.text("audience").to_string(),
                    lifetime: seconds(source, "expirationSeconds").unwrap_or(TOKEN_LIFETIME_DEFAULT),
                };
                vec![file(source.text("path"), mode, FileSource::Token(token))]
            }
            _ => {
                let error = FieldError::forbidden(path, "Gantry does not support this type of projection");
                self.errors.push(error);
                Vec::new()
            }
        }
    }
}

fn keys(source: DataReference, volume: &Value, mode: u32) -> Vec<ProjectedFile> {
    let is_root_ca = source.kind == DataKind::Config && source.name == ROOT_CA.0;
    let key = |item: &Value| match item.text("key") {
        key if is_root_ca && key == ROOT_CA.1 => FileSource::CaCertificate,
        key => FileSource::Key {
            source: source.clone(),
            key: key.to_string(),
        },
    };
    match volume.items("items") {
        [] if is_root_ca => vec![file(ROOT_CA.1, mode, FileSource::CaCertificate)],
        [] => vec![file("", mode, FileSource::AllKeys(source.clone()))],
        items => items.iter().map(|item| item_file(item, mode, key(item))).collect(),
    }
}

fn item_file(item: &Value, default_mode: u32, source: FileSource) -> ProjectedFile {
    file(item.text("path"), number(item, "mode").unwrap_or(default_mode), source)
}

fn file(path: &str, mode: u32, source: FileSource) -> ProjectedFile {
    let path = path.to_string();
    ProjectedFile { path, mode, source }
}
