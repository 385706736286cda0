//! What webhooks and admission policies need from the state. The server calls them; see `docs/design/kubernetes.md`.

mod annotations;
mod authorizer;
mod native_ingress;
mod native_template;
mod parameters;
mod requests;

pub use authorizer::is_authorized;
pub use parameters::{ParameterError, parameters};
pub use requests::{Effects, Request, Restored, amend, controller_of};
