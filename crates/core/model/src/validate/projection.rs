//! Rules for what a node resolves for a replica: projected files, references to configs and secrets, and its names.

use super::container::{check_field, check_subpath};
use super::field::Field;
use crate::limits::{AUDIENCE_BYTES_MAX, MOUNTED_FILES_MAX, POD_TOKENS_MAX, TOKEN_LIFETIME_MIN};
use crate::spec::{FileSource, Identity, PodNaming, ProjectedFile, Projection, ReplicaTemplate};
use crate::{LONG_NAME_LENGTH_MAX, Name};

pub(super) fn check_identity(at: Field<'_>, identity: &Identity) {
    if let Some(
        PodNaming::Generated { prefix }
        | PodNaming::Ordinal { prefix }
        | PodNaming::Indexed { prefix }
        | PodNaming::Fixed(prefix),
    ) = &identity.naming
    {
        at.key("naming").valid(Name::long(prefix));
    }
    for (key, label) in [("hostname", &identity.hostname), ("subdomain", &identity.subdomain)] {
        at.key(key).valid(label.as_ref().map(Name::new).transpose());
    }
    let account = identity.service_account.as_deref().unwrap_or_default();
    at.key("service_account").length(account.len(), LONG_NAME_LENGTH_MAX);
}

pub(super) fn check_references(at: Field<'_>, template: &ReplicaTemplate) {
    for reference in template.references() {
        at.key("references").valid(Name::long(&reference.name));
    }
    at.key("tokens").count(template.tokens().len(), POD_TOKENS_MAX);
}

pub(super) fn check_projection(at: Field<'_>, projection: &Projection) {
    at.key("files").list(&projection.files, MOUNTED_FILES_MAX, file);
}

fn file(at: Field<'_>, file: &ProjectedFile) {
    at.key("mode").at_most(file.mode, 0o777_u32);
    check_subpath(at.key("path"), &file.path);
    // Names that start with two dots are the node's own.
    let first = file.path.split('/').find(|part| !matches!(*part, "" | "."));
    if !matches!(file.source, FileSource::AllKeys(_)) && first.is_none_or(|name| name.starts_with("..")) {
        at.key("path").reject("must name a file, and not start with '..'");
    }
    if let FileSource::Field(value) = &file.source {
        check_field(at, value);
    }
    if let Some(token) = file.source.token() {
        at.key("audience").length(token.audience.len(), AUDIENCE_BYTES_MAX);
        if token.lifetime < TOKEN_LIFETIME_MIN {
            at.key("lifetime")
                .reject(format_args!("must be at least {TOKEN_LIFETIME_MIN}"));
        }
    }
}
