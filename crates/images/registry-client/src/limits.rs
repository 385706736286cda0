//! Size limits, concurrency limits and timeouts of the registry client.

use std::time::Duration;

/// Maximum size of a manifest or index. Registries must accept 4 MiB (OCI distribution specification, "Pushing
/// Manifests"); anything larger would only waste memory.
pub const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// Maximum size of any other JSON response: tags and tokens. A page of 1,000 tags of 128 bytes is 128 KiB.
pub const RESPONSE_BYTES_MAX: u64 = 4 << 20;
/// Maximum bytes read from an error body. Registries send a few hundred.
pub const ERROR_BYTES_MAX: u64 = 64 << 10;
/// Concurrent downloads per registry: Docker's `max-concurrent-downloads`.
pub const DOWNLOADS_MAX: usize = 3;
/// Concurrent uploads per registry: Docker's `max-concurrent-uploads`.
pub const UPLOADS_MAX: usize = 5;
/// Maximum redirects per request. Real registries need one or two; Go's and curl's defaults are 10 and 50.
pub const REDIRECTS_MAX: usize = 10;
/// Maximum attempts without progress. Doubling from [`BACKOFF_MIN`], the delays total about 8 s.
pub const ATTEMPTS_MAX: u32 = 6;
/// Maximum attempts if connecting fails, so that a wrong name or a closed port is reported quickly.
pub const CONNECT_ATTEMPTS_MAX: u32 = 3;
/// Delay before the second attempt.
pub const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Maximum delay between attempts.
pub const BACKOFF_MAX: Duration = Duration::from_secs(20);
/// A longer `Retry-After` is reported as an error instead of being waited for. Docker Hub's rate limit lasts hours.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// Timeout for name resolution, TCP and TLS combined.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A transfer is stalled if no data moves in either direction for this long.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for completing an upload. A registry on object storage copies the whole blob before it responds.
pub const COMMIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout of a credential helper, which may prompt the user for a key.
pub const HELPER_TIMEOUT: Duration = Duration::from_secs(60);
/// Blobs up to this size are sent in the single request that completes the upload.
pub const MONOLITHIC_BYTES_MAX: u64 = 1 << 20;
/// Size of one PATCH request, which is the most that is resent if the connection drops and the registry loses its
/// offset. Large, because some registries write one object per chunk.
pub const CHUNK_BYTES: u64 = 256 << 20;
/// Size of a disk read during an upload.
pub(crate) const READ_BYTES: usize = 256 << 10;
/// Download chunks buffered for the disk. hyper reads up to 400 KiB at a time, so a download holds at most about 3 MiB.
pub(crate) const BUFFERED_CHUNKS_MAX: usize = 8;
/// Maximum memory for the tags of a repository: about 100,000 of 16 bytes.
pub const TAG_LIST_BYTES_MAX: usize = 4 << 20;
/// Maximum pages of a listing.
pub const PAGES_MAX: usize = 10_000;
/// Token lifetime if the service specifies none (Docker token specification: 60 s).
pub(crate) const TOKEN_LIFETIME_DEFAULT: Duration = Duration::from_secs(60);
/// A token is renewed this long before it expires, so that it does not expire in flight.
pub(crate) const TOKEN_MARGIN: Duration = Duration::from_secs(10);
/// Maximum size of a token. Servers accept 8 to 64 KiB of headers.
pub(crate) const TOKEN_BYTES_MAX: usize = 64 << 10;
/// A longer `WWW-Authenticate` header is ignored. Registries send a few hundred bytes.
pub(crate) const CHALLENGE_BYTES_MAX: usize = 4 << 10;
/// Maximum number of cached tokens, and of cached challenges.
pub(crate) const TOKENS_MAX: usize = 256;
/// Maximum children of an index that are pulled or pushed. Public images have about 20, including attestations.
pub const INDEX_CHILDREN_MAX: usize = 256;

const _: () = assert!(MONOLITHIC_BYTES_MAX < CHUNK_BYTES);
const _: () = assert!(CONNECT_ATTEMPTS_MAX <= ATTEMPTS_MAX);
const _: () = assert!(STALL_TIMEOUT.as_secs() < COMMIT_TIMEOUT.as_secs());
const _: () = assert!(BACKOFF_MIN.as_millis() < BACKOFF_MAX.as_millis());
