//! The TLS files of Docker's clients. They are kept in the context, so that they follow the renewals of its identity.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::{ApiError, NodeId};
use gantry_pki::{Identity, node_selector};

use crate::error::file_error;

/// In a context: a directory for each node, named after its ID.
const DOCKER_DIR: &str = "docker";

/// The files in such a directory, with the names that `DOCKER_CERT_PATH` requires.
pub const FILES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];

/// Writes the files with which a Docker client reaches a node as this identity, and returns their directory.
///
/// # Errors
/// Fails if the context cannot be written.
pub fn save(context: &Path, identity: &Identity, node: NodeId) -> Result<PathBuf, ApiError> {
    let node = node.to_string();
    let dir = context.join(DOCKER_DIR).join(&node);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.map_err(|error| file_error("be created", &dir, &error))?;
    let chain = format!("{}\n{}", identity.cert_pem.trim_end(), node_selector(&node)?);
    for (name, text) in FILES.into_iter().zip([&identity.ca_pem, &chain, &identity.key_pem]) {
        let path = dir.join(name);
        let written = write_atomic(&path, text.as_bytes(), WriteOptions::PRIVATE.concurrent());
        written.map_err(|error| file_error("be written", &path, &error))?;
    }
    Ok(dir)
}

/// Rewrites the files of every node for a changed identity.
pub(crate) fn refresh(context: &Path, identity: &Identity) -> Result<(), ApiError> {
    for entry in fs::read_dir(context.join(DOCKER_DIR)).into_iter().flatten().flatten() {
        let node = entry.file_name().to_str().and_then(|name| name.parse().ok());
        if let Some(node) = node.filter(|_| entry.path().is_dir()) {
            save(context, identity, node)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use gantry_env::{Env, System};
    use gantry_model::DurationMs;
    use gantry_model::object::Role;
    use gantry_pki::{CertificateAuthority, Subject, Validity, certificate_der, certificates_der, selected_node};

    use super::*;
    use crate::Context;

    #[test]
    fn the_files_follow_a_renewal() {
        let context = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::generate("test", &System).unwrap();
        let subject = Subject {
            role: Role::User,
            id: "0123456789abc".to_string(),
        };
        let validity = Validity::starting(System.now(), DurationMs::secs(60));
        let issue = || ca.issue(&subject, validity, &System).unwrap();
        let dir = save(context.path(), &issue(), NodeId(7)).unwrap();
        let renewed = issue();
        Context::default().save_in(context.path(), &renewed).unwrap();
        let chain = certificates_der(&fs::read_to_string(dir.join("cert.pem")).unwrap()).unwrap();
        assert_eq!(chain[0], certificate_der(&renewed.cert_pem).unwrap());
        assert_eq!(selected_node(&chain[1]), Some(NodeId(7).to_string()));
        assert_eq!(fs::read_to_string(dir.join("key.pem")).unwrap(), renewed.key_pem);
    }
}
