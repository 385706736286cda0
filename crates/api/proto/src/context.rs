//! Splits the listing of a build context into messages.

use gantry_model::build::ContextEntry;

use crate::api::ContextEntries;
use crate::convert::Convert;

/// Keeps a message below the size limit of a request, even with paths of several hundred bytes.
const ENTRIES_PER_MESSAGE: usize = 5_000;

/// Returns the messages that list a context. An empty context has one.
pub fn context_messages(context: &str, entries: &[ContextEntry]) -> impl Iterator<Item = ContextEntries> {
    let count = entries.len().div_ceil(ENTRIES_PER_MESSAGE).max(1);
    (0..count).map(move |index| {
        let batch = entries[index * ENTRIES_PER_MESSAGE..].iter().take(ENTRIES_PER_MESSAGE);
        ContextEntries {
            context: context.to_string(),
            entries: batch.map(Convert::to_proto).collect(),
            last: index + 1 == count,
        }
    })
}
