//! Damage to a single file.

use std::fs;
use std::path::Path;

/// What a failing disk, or a careless operator, does to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Damage {
    /// Flips one bit of the byte in the middle. An empty file gets one byte instead.
    Flip,
    /// Cuts off the second half.
    Truncate,
    /// Deletes the file.
    Delete,
}

impl Damage {
    /// Every kind of damage.
    pub const ALL: [Self; 3] = [Self::Flip, Self::Truncate, Self::Delete];

    /// Damages a file in place.
    ///
    /// # Panics
    /// Panics if the file does not exist or cannot be changed.
    pub fn apply(self, path: impl AsRef<Path>) {
        let path = path.as_ref();
        if let Err(error) = self.try_apply(path) {
            panic!("failed to apply {self:?} to {}: {error}", path.display());
        }
    }

    fn try_apply(self, path: &Path) -> std::io::Result<()> {
        let mut content = fs::read(path)?;
        let middle = content.len() / 2;
        match self {
            Self::Flip if content.is_empty() => content.push(1),
            Self::Flip => content[middle] ^= 1,
            Self::Truncate => content.truncate(middle),
            Self::Delete => return fs::remove_file(path),
        }
        fs::write(path, content)
    }
}
