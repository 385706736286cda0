//! Loads the packet rules of a build step into its network namespace.

use std::path::Path;

use gantry_netplan::BUILD_TABLE;

use crate::{NetworkError, namespace, nft};

/// Loads the result of [`gantry_netplan::render_build_rules`] into the network namespace that is mounted at `path`.
///
/// # Errors
/// Fails if the namespace cannot be entered, or `nft` is missing or rejects the rules.
pub async fn load_build_rules(path: &Path, rules: String) -> Result<(), NetworkError> {
    // A program starts in the namespace of the thread that starts it, so that thread needs a runtime of its own.
    let load = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(nft::commit(BUILD_TABLE, &rules)))
    };
    namespace::inside(path, load).await?
}
