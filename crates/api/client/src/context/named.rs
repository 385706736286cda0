//! Named contexts, which are directories in `~/.config/gantry/contexts`, and the selection of the current one.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::{ApiError, Name};
use gantry_pki::Identity;

use super::{default_read_dir, user_dir};
use crate::error::file_error;

/// The name of the context in the default directory.
const DEFAULT: &str = "default";
const CONTEXTS_DIR: &str = "contexts";
const CURRENT_FILE: &str = "current-context";

/// Returns the directory that `given`, or else [`select`], selects. `None` means the default context.
pub(super) fn resolve(given: Option<&Path>) -> Option<PathBuf> {
    resolve_in(user_dir().as_deref(), given)
}

fn resolve_in(config: Option<&Path>, given: Option<&Path>) -> Option<PathBuf> {
    let name = match given {
        Some(path) => match path.to_str().and_then(|text| Name::new(text).ok()) {
            Some(name) if config.is_some() && !Identity::exists(path) => name,
            Some(_) | None => return Some(path.to_path_buf()),
        },
        None => Name::new(fs::read_to_string(config?.join(CURRENT_FILE)).ok()?.trim()).ok()?,
    };
    (name.as_str() != DEFAULT).then_some(config?.join(CONTEXTS_DIR).join(name.as_str()))
}

/// Returns the name and directory of every context, starting with the default one. A directory may hold no identity.
pub fn all() -> Vec<(String, PathBuf)> {
    let entries = user_dir().and_then(|dir| fs::read_dir(dir.join(CONTEXTS_DIR)).ok());
    let entries = entries.into_iter().flatten().flatten();
    let mut contexts: Vec<(String, PathBuf)> = entries
        .map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
        .collect();
    contexts.sort();
    contexts.insert(0, (DEFAULT.to_string(), default_read_dir()));
    contexts
}

/// Makes a context the current one.
pub fn select(name: &Name) -> Result<(), ApiError> {
    if name.as_str() == DEFAULT {
        return clear_selection();
    }
    let path = config_with(name)?.join(CURRENT_FILE);
    write_atomic(&path, name.as_str().as_bytes(), WriteOptions::PRIVATE.concurrent())
        .map_err(|error| file_error("be written", &path, &error))
}

/// Deletes a context other than the default one, which becomes current if the deleted one was.
pub fn remove(name: &Name) -> Result<(), ApiError> {
    if name.as_str() == DEFAULT {
        return Err(ApiError::invalid("context default", "cannot be removed"));
    }
    let dir = config_with(name)?.join(CONTEXTS_DIR).join(name.as_str());
    if resolve(None).as_ref() == Some(&dir) {
        clear_selection()?;
    }
    fs::remove_dir_all(&dir).map_err(|error| file_error("be removed", &dir, &error))
}

fn clear_selection() -> Result<(), ApiError> {
    match user_dir()
        .map(|dir| dir.join(CURRENT_FILE))
        .filter(|path| path.exists())
    {
        Some(path) => fs::remove_file(&path).map_err(|error| file_error("be removed", &path, &error)),
        None => Ok(()),
    }
}

/// Returns the user's configuration directory, which must have the named context.
fn config_with(name: &Name) -> Result<PathBuf, ApiError> {
    let config = user_dir().filter(|dir| dir.join(CONTEXTS_DIR).join(name.as_str()).is_dir());
    config.ok_or_else(|| {
        ApiError::not_found(format!("context {name}"), "does not exist").hint("list contexts with `gantry context ls`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_takes_a_name_or_a_path_and_overrides_the_selection() {
        let config = tempfile::tempdir().expect("temporary directory");
        let resolved = |given: Option<&str>| resolve_in(Some(config.path()), given.map(Path::new));
        let named = |name: &str| Some(config.path().join(CONTEXTS_DIR).join(name));
        assert_eq!(resolved(None), None);
        fs::write(config.path().join(CURRENT_FILE), "prod\n").expect("the file can be written");
        assert_eq!(resolved(None), named("prod"));
        assert_eq!(resolved(Some("test")), named("test"));
        assert_eq!(resolved(Some("default")), None);
        for path in ["./test", "/etc/gantry", ".."] {
            assert_eq!(resolved(Some(path)), Some(PathBuf::from(path)));
        }
    }
}
