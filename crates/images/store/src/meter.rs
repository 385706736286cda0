//! Lets the owner of a lease limit and cancel the archiving of layers, whose files a container may have created.

use std::fmt::Debug;
use std::io;

/// Accounts for archiving one layer.
pub trait LayerMeter: Debug + Send + Sync {
    /// Returns a meter with the same limits that has reserved nothing.
    fn for_next_layer(&self) -> Box<dyn LayerMeter>;

    /// Charges for one operation that reads this many bytes.
    ///
    /// # Errors
    /// Fails if archiving must stop.
    fn charge(&self, bytes: u64) -> io::Result<()>;

    /// Holds at least this much memory until the meter is dropped.
    ///
    /// # Errors
    /// Fails if that much is not available.
    fn reserve(&mut self, total_bytes: usize) -> io::Result<()>;
}
