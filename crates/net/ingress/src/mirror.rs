//! Sends copies of requests to mirrors, and discards their responses.
//!
//! **Invariant:** a mirror never delays or fails the original request. A copy for which there is no room is dropped, and wakes nothing.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gantry_model::StaticDefault as _;
use gantry_model::spec::{BackendTransport, INGRESS_TIMEOUT};
use hyper::body::Body as _;

use crate::backends::Backend;
use crate::demand::Counting;
use crate::forward::Attempt;
use crate::headers::Outgoing;
use crate::leasing::lease_now;
use crate::request_body::ClientBody;
use crate::response_body::ServerBody;
use crate::worker::Worker;

/// What a copy takes of the mirrors' memory besides its body and the added headers: the size of the largest request head.
const HEAD_BYTES: u32 = 64 << 10;
/// Maximum concurrent copies per replica and worker, so that one slow mirror leaves room for others.
const IN_FLIGHT_MAX: u32 = 64;
/// How long a mirror may take for the start of its response, and again for the rest.
const TIMEOUT: Duration = INGRESS_TIMEOUT.to_std();

/// Starts a copy of a request whose body has not been read. Returns `None` if it is dropped.
pub(crate) fn start(worker: &Worker, backend: &Backend, request: &Outgoing<'_>, body: &mut ClientBody) -> Option<()> {
    let now_us = (worker.clock)();
    let pool = worker.routing.pool(backend)?;
    let lease = lease_now(worker, &pool, Counting::Exempt)?;
    let upstream = Some(Rc::clone(lease.upstream())).filter(|upstream| upstream.in_flight() <= IN_FLIGHT_MAX)?;
    let memory = &worker.routing.mirror_memory;
    let edits = [request.edits[0], request.edits[1], &backend.request_headers];
    let added_bytes: usize = edits.iter().map(|edits| edits.bytes()).sum();
    let head_bytes = HEAD_BYTES + u32::try_from(added_bytes).ok()?;
    let permit = Arc::clone(memory).try_acquire_many_owned(head_bytes).ok()?;
    let mut body = body.copy(memory);
    let common = Arc::clone(&worker.common);
    let parts = request.parts.clone();
    let origin = request.origin.clone();
    let client_info = request.client_info;
    let host = request.host_override.map(str::to_string);
    let conventions = request.conventions;
    let id = request.id.map(str::to_string);
    let target = request.target().concat();
    let edits = edits.map(Clone::clone);
    tokio::task::spawn_local(async move {
        let request = Outgoing {
            host_override: host.as_deref(),
            path: &target,
            query: None,
            conventions,
            id: id.as_deref(),
            edits: edits.each_ref(),
            ..Outgoing::new(&parts, &origin, client_info)
        };
        let attempt = Attempt {
            upstream: &upstream,
            request: &request,
            limits: &common.limits,
            transport: BackendTransport::static_default(),
            timeout: TIMEOUT,
            is_retryable: false,
            now_us,
            sent_on: None,
        };
        if let Ok(response) = attempt.send(&mut body).await {
            let lease = lease.responded(common.env.monotonic_us(), None);
            let mut body = ServerBody::from_replica(response.into_body(), lease);
            let discard =
                async { while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {} };
            // Otherwise the connection is closed.
            let _ = tokio::time::timeout(TIMEOUT, discard).await;
        }
        drop(permit);
    });
    Some(())
}
