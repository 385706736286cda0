//! Publishes the progress of the watches that may feed a proxy, so that drains wait for them.

use std::sync::Arc;

use gantry_kube_objects::KubeKind;
use gantry_model::Name;
use tokio::sync::watch;

use super::format::Format;
use super::history::Mark;
use super::hub::Hub;
use super::request::Request;
use super::selection::Selection;
use crate::context::OpenWatch;

/// The position that a watch has passed to its connection.
pub struct Progress {
    sent: watch::Sender<Mark>,
    _registration: Arc<OpenWatch>,
}

impl Progress {
    /// Registers a watch that has sent nothing yet. Returns `None` if a proxy cannot follow endpoints with it.
    pub fn register(request: &Request, selection: &Selection, format: Format, hub: &Hub) -> Option<Self> {
        let follows_endpoints = match request.resource().built_in_kind() {
            KubeKind::EndpointSlice | KubeKind::Endpoints => true,
            // A watch of one pod, or of those on one node, is that of `kubectl wait` or a log collector.
            KubeKind::Pod => request.target.name.is_empty() && selection.fields.is_everything(),
            _ => false,
        };
        let namespace = request.target.namespace.clone();
        let is_namespace_valid = namespace.is_empty() || Name::new(namespace.as_str()).is_ok();
        // A table is for display, and metadata has no address.
        if !follows_endpoints || format != Format::Object || !is_namespace_valid {
            return None;
        }
        let (sent, position) = watch::channel(Mark::end_of(0));
        let log = hub.subscribe();
        let revision = move || {
            let mark = *position.borrow();
            log.borrow().skip_empty(mark).completed_revision()
        };
        let call = &request.call;
        let registration = request.context.watches.register(OpenWatch {
            client: format!("{} at {} ({})", call.authenticated, call.source, call.credential),
            namespace,
            revision: Box::new(revision),
            replica: None,
        });
        Some(Self {
            sent,
            _registration: registration,
        })
    }

    /// Records that the connection has taken every event up to `mark`.
    pub fn advance(&self, mark: Mark) {
        self.sent.send_replace(mark);
    }
}
