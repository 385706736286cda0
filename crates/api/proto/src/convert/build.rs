//! Conversions for `build.proto`.

use gantry_model::{build, spec};

use crate::api;

message! { build::BuildRequest => api::BuildRequest {
    spec, dockerfile, dockerfile_name, tags, annotations, source_date_epoch, contexts, push, output, registry_auth,
} except { is_local: false, limits: build::BuildLimits::default() } }

message! { build::BuildLimits => crate::internal::BuildLimits { isolation, egress, cpu as cpu_millis, memory as memory_bytes } }

message! { spec::BuildSpec => api::BuildSpec }

enumeration! { build::BuildOutputKind => api::BuildOutputKind { Image, Tar, Oci, Docker, Discard } default Image }

message! { spec::BuildSecret => api::BuildSecret }

enumeration! { spec::Provenance => api::Provenance { None, Min, Max } default None }

message! { build::ContextEntry => api::ContextEntry }

oneof! { build::ContextEntryKind => api::ContextEntryKind, kind: api::context_entry_kind::Kind {
    Dir,
    File { digest, size } in api::context_entry_kind::File,
    Link { target } in api::context_entry_kind::Link,
} }

oneof! { build::BuildEvent => api::BuildEvent, kind: api::build_event::Kind {
    Step { id, title, line } in api::build_event::Step,
    Started { id, at as at_ms } in api::build_event::Started,
    Progress { id, what, current, total } in api::build_event::Progress,
    Log { id, stream, data } in api::build_event::Log,
    Done { id, at as at_ms, cached } in api::build_event::Done,
    Failed { id, at as at_ms, reason, exit_code } in api::build_event::Failed,
    Warning { rule, message, line } in api::build_event::Warning,
} }

message! { build::BuildResult => api::BuildResult {
    digest, pushed_digest, images, config_digest, references, size_bytes, caches,
} }
