//! The limits of every route. Those of a gRPC method follow from its definition.

use std::time::Duration;

use gantry_proto::MethodType;
use hyper::Method;
use hyper::http::request::Parts;

use super::Class;
use crate::http::{DockerNode, is_grpc, is_registry, split_proxy_path};
use crate::limits::{
    DOCUMENT_BYTES_MAX, MANIFEST_BYTES_MAX, RELAY_BYTES, REQUEST_BYTES, REQUEST_BYTES_MAX, RESPONSE_TIMEOUT,
    SMALL_MESSAGE_BYTES_MAX,
};

/// How a client expects errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    GrpcWeb,
    Kubernetes,
    Registry,
    Plain,
}

/// The form of a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    /// One gRPC message.
    Message,
    /// Any number of gRPC messages.
    Messages,
    /// Bytes that the handler needs as a whole.
    Document,
    /// Bytes that the handler passes on.
    Upload,
}

/// The form of a response body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Output {
    /// The client must keep reading it.
    Prompt,
    /// The client may stop reading it for a while, as a pager does.
    Pausable,
    /// Like `Pausable`, with buffers on the way from a node.
    Relayed,
    /// A file whose content all responses share.
    Shared,
}

/// The limits of one route.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub(super) protocol: Protocol,
    pub(super) input: Input,
    pub(super) output: Output,
    /// The largest message or document.
    pub(super) message_bytes_max: usize,
    /// When the response must have started; `None` if it waits for an upload, or for a node or a server that does the work.
    pub(super) response_timeout: Option<Duration>,
    /// The definition of a gRPC method of Gantry.
    pub(super) method: Option<MethodType>,
    /// Whether HTTP defines the request as free of effects.
    pub(super) is_safe: bool,
}

impl Route {
    /// Returns the limits of the route that the listener selects for a request.
    pub(super) fn of(head: &Parts) -> Self {
        let path = head.uri.path();
        let lowest = Self {
            protocol: Protocol::Plain,
            input: Input::Document,
            output: Output::Prompt,
            message_bytes_max: SMALL_MESSAGE_BYTES_MAX,
            response_timeout: Some(RESPONSE_TIMEOUT),
            method: None,
            is_safe: head.method.is_safe(),
        };
        if head.extensions.get::<DockerNode>().is_some() {
            // Its handler reads nothing for a caller who is not root on the node.
            return Self {
                input: Input::Upload,
                output: Output::Relayed,
                response_timeout: None,
                ..lowest
            };
        }
        if is_registry(path) {
            return lowest.registry(head);
        }
        if is_grpc(&head.headers) {
            return lowest.grpc(Protocol::Grpc, path);
        }
        match path.split('/').nth(1).unwrap_or_default() {
            "api" | "apis" | "openapi" => lowest.kubernetes(path),
            "ui" => lowest.with_output(Output::Shared),
            _ if MethodType::of(path).is_none() => lowest,
            _ if head.method == Method::POST => lowest.grpc(Protocol::GrpcWeb, path),
            // The console's terminal.
            _ => lowest.with_output(Output::Relayed),
        }
    }

    /// Returns what a request costs apart from its messages. An anonymous one is never relayed.
    pub(super) fn request_bytes(&self, class: Class) -> usize {
        match self.output == Output::Relayed && class != Class::Anonymous {
            true => RELAY_BYTES,
            false => REQUEST_BYTES,
        }
    }

    const fn with_output(self, output: Output) -> Self {
        Self { output, ..self }
    }

    fn grpc(mut self, protocol: Protocol, path: &str) -> Self {
        self.protocol = protocol;
        self.method = MethodType::of(path);
        let Some(method) = self.method else {
            // Health and reflection.
            let is_reflection = path.starts_with("/grpc.reflection.");
            self.input = if is_reflection { Input::Messages } else { Input::Message };
            return self;
        };
        let (service, name) = path.rsplit_once('/').unwrap_or_default();
        let service = service.rsplit('.').next().unwrap_or_default();
        if service != "Enrollment" {
            self.message_bytes_max = REQUEST_BYTES_MAX;
        }
        self.input = match method.has_request_stream() {
            true => Input::Messages,
            false => Input::Message,
        };
        if self.input == Input::Messages
            || service == "Engine"
            || name == "BackUpVolume"
            || path.starts_with("/gantry.internal.")
        {
            self.response_timeout = None;
        }
        let is_stream = method.has_request_stream() || method.has_response_stream();
        self.with_output(match (service, name) {
            // It holds a past state, and clients resume it.
            ("Resources", "Watch") => Output::Prompt,
            ("Cluster", "WatchEvents" | "WatchWorkloads") | ("Summaries" | "Session" | "Relay", _) if is_stream => {
                Output::Pausable
            }
            // Each has its own connection to a node.
            ("Engine", _) | ("Cluster", "BackUpVolume" | "ListVolumeSnapshots" | "RestoreVolume" | "CloneVolume") => {
                Output::Relayed
            }
            _ if is_stream => Output::Relayed,
            _ => Output::Prompt,
        })
    }

    fn kubernetes(mut self, path: &str) -> Self {
        self.protocol = Protocol::Kubernetes;
        self.message_bytes_max = DOCUMENT_BYTES_MAX;
        if split_proxy_path(path).is_some() {
            self.input = Input::Upload;
            self.response_timeout = None;
            return self.with_output(Output::Relayed);
        }
        // Logs and sessions are what remains of the subresources, because a client can percent-encode their names.
        let segments: Vec<&str> = path.trim_matches('/').splitn(8, '/').collect();
        match segments.as_slice() {
            [
                "api",
                ..,
                "status" | "eviction" | "token" | "resize" | "ephemeralcontainers",
            ] => self,
            ["api", _, _, _, _, _, _] => self.with_output(Output::Relayed),
            _ => self,
        }
    }

    fn registry(mut self, head: &Parts) -> Self {
        self.protocol = Protocol::Registry;
        // The name of a repository can contain these words too, but not in the last two segments.
        let mut segments = head.uri.path().trim_end_matches('/').rsplit('/');
        let last = segments.next().unwrap_or_default();
        match (segments.next().unwrap_or_default(), last) {
            ("manifests", _) => {
                self.message_bytes_max = MANIFEST_BYTES_MAX;
                self.output = Output::Relayed;
            }
            ("uploads", _) | ("blobs", "uploads") => {
                self.input = Input::Upload;
                self.output = Output::Relayed;
                self.response_timeout = None;
            }
            ("blobs" | "referrers", _) => self.output = Output::Relayed,
            _ => {}
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_requests_for_content_count_with_their_connection_in_every_spelling() {
        for (path, input, output) in [
            ("/v2/web/blobs/sha256:1", Input::Document, Output::Relayed),
            ("/v2/web/manifests/v1", Input::Document, Output::Relayed),
            ("/v2/web/manifests/uploads", Input::Document, Output::Relayed),
            ("/v2/web/referrers/sha256:1", Input::Document, Output::Relayed),
            ("/v2/web/blobs/uploads", Input::Upload, Output::Relayed),
            ("/v2/web/blobs/uploads/1", Input::Upload, Output::Relayed),
            ("/v2/web/tags/list", Input::Document, Output::Prompt),
            ("/v2", Input::Document, Output::Prompt),
        ] {
            for suffix in ["", "/"] {
                let request = hyper::Request::put(format!("{path}{suffix}")).body(()).unwrap();
                let route = Route::of(&request.into_parts().0);
                assert_eq!((route.input, route.output), (input, output), "{path}{suffix}");
            }
        }
    }
}
