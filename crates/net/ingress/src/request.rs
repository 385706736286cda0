//! Handles one request: routing, the rule's filters, forwarding and logging.
//!
//! **Invariant:** a request is forwarded only by the rule that has admitted it. If its rule changes before a replica has received it,
//! the request starts over with the new table. Filters therefore never modify the request itself.

mod unavailable;

use std::cell::OnceCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use gantry_model::spec::{Redirect, Scheme, UpstreamProtocol, WorkError};
use gantry_model::{ByteSize, DurationMs, ReplicaId};
use hyper::body::{Body as _, Incoming};
use hyper::header::{
    ALLOW, CONNECTION, HeaderValue, LOCATION, RETRY_AFTER, SET_COOKIE, STRICT_TRANSPORT_SECURITY, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Method, Response, StatusCode, Version};

use crate::access_record::{AccessRecord, RequestTrace};
use crate::backends::Backend;
use crate::budget::Exceeded;
use crate::buffering::{self, Buffering};
use crate::client::Client;
use crate::computed::{self, Computed, Outcome};
use crate::delivery::{DeliveredBody, Delivery};
use crate::edits::HeaderEdits;
use crate::forward::{ForwardError, Forwarded, Forwarding, History, Policy, forward};
use crate::guard::{Admission, Guard};
use crate::headers::{self, Outgoing};
use crate::leasing::LeaseError;
use crate::reply::{self, text};
use crate::request_body::{BodyError, ClientBody};
use crate::response_body::{ReplicaBody, ServerBody};
use crate::rule::Rule;
use crate::scope::Scope;
use crate::slots::network;
use crate::spool::Owner;
use crate::stats::RouteStats;
use crate::table::Table;
use crate::target::{self, Target, TargetError};
use crate::work::{NamespaceMeter, Work};
use crate::worker::Worker;
use crate::{affinity, compression, conventions, cors, grpc, mirror, upgrade};

/// The status in the access log of a request whose client has left before the response, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Handles a request. Always produces a response.
pub(crate) async fn handle(
    worker: &Worker,
    delivery: Rc<Delivery>,
    request: &mut Parts,
    body: Incoming,
) -> Response<DeliveredBody> {
    let client = delivery.client();
    headers::normalize(&mut request.headers);
    let upgrade = UpgradeRequest::of(request, &worker.common.upgrades);
    let progress = Progress {
        trace: RequestTrace {
            started_us: (worker.clock)(),
            ..RequestTrace::default()
        },
        has_body: !body.is_end_stream(),
        body: ClientBody::new(
            body,
            request.version,
            worker.common.limits.body_timeout,
            &client.slot,
            Rc::<Delivery>::clone(&delivery),
        ),
        upgrade,
        history: History::default(),
        is_mirrored: false,
        has_passed_maintenance: false,
        earlier_rule: None,
        rerouted: None,
    };
    let request = &*request;
    let mut open = OpenRequest {
        worker,
        client,
        request,
        progress,
        is_answered: false,
    };
    let id = OnceCell::new();
    let routed = route(worker, &delivery, request, &id, &mut open.progress).await;
    open.is_answered = true;
    let mut response = routed.unwrap_or_else(|error| bad_request(request, error));
    // An HTTP/1 connection has one response at a time, which its limit covers.
    if request.version == Version::HTTP_2
        && !response.body().is_end_stream()
        && let Err(exceeded) = delivery.admit(&worker.common.unrouted_requests, request, 0)
    {
        response = too_many_requests(exceeded, request.version);
    }
    let status = response.status().as_u16();
    let error = reply::present(request, &mut response);
    let trace = open.progress.final_trace();
    trace.first_byte_us = (worker.clock)();
    if let Some(reason) = &error {
        worker.errors.note(request, trace, status, reason);
    }
    match &trace.stats {
        Some(stats) => stats.record(&trace.outcome(request, Some(status))),
        None => drop(worker.common.unrouted.fetch_add(1, Relaxed)),
    }
    if worker.common.log.is_some() {
        let mut record = AccessRecord::new(&worker.common, client, request, trace, status);
        record.error = error;
        response.body_mut().record(Box::new(record));
    }
    drop(open);
    response.map(|body| DeliveredBody::new(body, delivery))
}

/// Counts and logs a request as abandoned if it is dropped without a response, which is all that hyper does when a client leaves.
struct OpenRequest<'a> {
    worker: &'a Worker,
    client: &'a Client,
    request: &'a Parts,
    progress: Progress,
    is_answered: bool,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }
        let common = &self.worker.common;
        let trace = self.progress.final_trace();
        trace.first_byte_us = (self.worker.clock)();
        if let Some(stats) = &trace.stats {
            stats.record(&trace.outcome(self.request, None));
        }
        if common.log.is_some() {
            AccessRecord::new(common, self.client, self.request, trace, CLIENT_CLOSED_REQUEST).write(0);
        }
    }
}

/// The state of a request that outlasts a change of its rule.
struct Progress {
    trace: RequestTrace,
    has_body: bool,
    body: ClientBody,
    upgrade: Option<UpgradeRequest>,
    history: History,
    is_mirrored: bool,
    /// Whether `earlier_rule` has let the request pass, other than as an ACME challenge.
    has_passed_maintenance: bool,
    /// The rule that had the request before it started over.
    earlier_rule: Option<Arc<Rule>>,
    /// The head with which the request starts over, if a rewrite has rerouted it.
    rerouted: Option<Box<Parts>>,
}

impl Progress {
    /// Returns the trace with the latest attempt, whether or not that has succeeded.
    fn final_trace(&mut self) -> &mut RequestTrace {
        if let Some((replica, number)) = self.history.latest {
            self.trace.replica = Some(replica);
            self.trace.attempts = u32::try_from(number).unwrap_or(u32::MAX);
        }
        &mut self.trace
    }
}

async fn route(
    worker: &Worker,
    delivery: &Rc<Delivery>,
    parts: &Parts,
    id: &OnceCell<Box<str>>,
    progress: &mut Progress,
) -> Result<Response<ServerBody>, TargetError> {
    let client = delivery.client();
    let host = target::host(parts.version, &parts.uri, &parts.headers)?;
    let path = target::path(&parts.uri)?;
    let protocol = progress.upgrade.as_ref().map(|upgrade| upgrade.to.clone());
    let client_info = headers::client_info(&parts.headers, &client.origin, &worker.common.trusted);
    let mut request = Outgoing {
        path: &path,
        upgrade: protocol.as_ref(),
        ..Outgoing::new(parts, &client.origin, client_info)
    };
    let target = Target {
        parts,
        host: &host,
        path: &path,
    };
    loop {
        let table = worker.routing.table();
        let work = Work::new(&worker.shares);
        let scope = client.scope(&host);
        if let Some(answer) = table.challenge(&scope, &host, &path) {
            return Ok(Response::new(ServerBody::text(Bytes::from(answer.to_string()))));
        }
        if scope.is_misdirected {
            return Ok(text(
                StatusCode::MISDIRECTED_REQUEST,
                "this host needs another connection",
            ));
        }
        let Some(rule) = table.route(&scope, &target, &work)?.cloned() else {
            return Ok(text(StatusCode::NOT_FOUND, "no route matches this host and path"));
        };
        apply_conventions(worker, &rule, id, &mut request, &mut progress.trace);
        let computed = Computed::of(&rule, &target, &request, &work)?;
        let matched = Matched {
            worker,
            client,
            delivery,
            table: Rc::downgrade(&table),
            scope: &scope,
            rule: &rule,
            target: &target,
            work: &work,
            computed: computed.as_deref(),
            request: &request,
        };
        // A request may wait for long, and must then keep only its own rule in memory.
        drop(table);
        if let Some(response) = matched.answer(progress).await {
            return Ok(response);
        }
        progress.has_passed_maintenance = !rule.spec.solves_challenge(&target);
        progress.earlier_rule = Some(Arc::clone(&rule));
        progress.trace.stats = None;
        progress.trace.service.clear();
        if let Some(rerouted) = progress.rerouted.take() {
            return Box::pin(route(worker, delivery, &rerouted, id, progress)).await;
        }
    }
}

/// Gives a request the conventions of its rule. One that starts over keeps its `id`.
fn apply_conventions<'a>(
    worker: &Worker,
    rule: &Rule,
    id: &'a OnceCell<Box<str>>,
    request: &mut Outgoing<'a>,
    trace: &mut RequestTrace,
) {
    request.conventions = rule.spec.conventions;
    if request.conventions.sets_request_id {
        let id: &str = id.get_or_init(|| conventions::request_id(&request.parts.headers, &*worker.common.env));
        request.id = Some(id);
        trace.request_id = worker.common.log.is_some().then(|| id.to_string());
    }
}

/// A request and its rule.
struct Matched<'a> {
    worker: &'a Worker,
    client: &'a Rc<Client>,
    delivery: &'a Rc<Delivery>,
    /// Identifies the table in which the rule was found.
    table: Weak<Table>,
    scope: &'a Scope,
    rule: &'a Arc<Rule>,
    target: &'a Target<'a>,
    work: &'a Work<'a>,
    computed: Option<&'a Computed>,
    /// The request before any rewrite.
    request: &'a Outgoing<'a>,
}

impl Matched<'_> {
    /// Returns the response after all of the rule's filters, or `None` if the request must start over.
    async fn answer(&self, progress: &mut Progress) -> Option<Response<ServerBody>> {
        if let Err(exceeded) = self.admit(progress) {
            return Some(self.own(too_many_requests(exceeded, self.request.parts.version), progress));
        }
        let mut response = self.respond(progress).await?;
        let filters = &self.rule.spec.filters;
        if response.status().as_u16() >= 400 && !filters.error_pages.is_empty() {
            response = Box::pin(self.page_request().replace(response)).await;
        }
        self.edit_headers(&mut response);
        if let Some(settings) = &filters.compression
            && let Some(encoding) = compression::negotiate(settings, self.request.parts, &mut response)
        {
            let compressor = &self.worker.compressor;
            Box::pin(compressor.compress(&mut response, encoding, &self.rule.setting, self.delivery)).await;
        }
        Some(response)
    }

    /// Reserves the memory of the request. One that starts over has its reservation, but would keep one more rule in memory.
    fn admit(&self, progress: &Progress) -> Result<(), Exceeded> {
        let namespace = &self.rule.setting.account;
        let computed_bytes = self.computed.map_or(0, |computed| computed.bytes as u64);
        if progress.earlier_rule.is_some()
            && (self.client.slot.usage(namespace).is_exhausted()
                || (computed_bytes > 0 && !self.delivery.grow(computed_bytes)))
        {
            return Err(Exceeded::Namespace);
        }
        self.delivery
            .admit(namespace, self.request.parts, self.rule.header_bytes + computed_bytes)
    }

    /// Takes the steps that [`gantry_model::spec::IngressRule`] lists. Returns `None` if the request must start over.
    async fn respond(&self, progress: &mut Progress) -> Option<Response<ServerBody>> {
        let spec = &self.rule.spec;
        if let Some(response) = self.refusal().or_else(|| self.https_redirect(progress)) {
            return Some(self.own(response, progress));
        }
        let guard = Guard {
            worker: self.worker,
            scope: self.scope,
            rule: self.rule,
            work: self.work,
            computed: self.computed,
            delivery: self.delivery,
            host: self.target.host,
            request: self.request,
        };
        if let Some(response) = guard.screen(progress.earlier_rule.as_deref(), progress.trace.started_us) {
            return Some(self.own(response, progress));
        }
        if spec.filters.cors.is_some() && cors::is_preflight(self.request.parts) {
            return Some(self.own(text(StatusCode::NO_CONTENT, ""), progress));
        }
        if let Some(response) = self.maintenance(progress) {
            return Some(self.own(response, progress));
        }
        let mut admission = Admission::default();
        if self.rule.authentication.is_some() && self.is_challenge(progress) {
            admission = Admission::anonymous(&spec.protections);
        } else if let Some(authentication) = &self.rule.authentication {
            self.count_for(self.rule.backends.first(), &mut progress.trace);
            match Box::pin(guard.authenticate(authentication)).await {
                Ok(admitted) => admission = admitted,
                // The service may have been replaced together with the rule.
                Err(response) if response.status().is_server_error() && !self.is_current() => return None,
                Err(response) => return Some(self.own(response, progress)),
            }
        }
        let mut response = self.serve(&admission.edits, progress).await?;
        for cookie in admission.cookies {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
        Some(response)
    }

    /// Redirects or forwards a request that the protections have admitted with these edits.
    async fn serve(&self, edits: &HeaderEdits, progress: &mut Progress) -> Option<Response<ServerBody>> {
        let Rule { spec, filters, .. } = &**self.rule;
        if let Some(Outcome::Reroute(target)) = self.computed.and_then(|computed| computed.outcome.as_ref()) {
            progress.rerouted = computed::reroute(self.request, target);
            if progress.rerouted.is_some() {
                return None;
            }
        }
        if let Some(response) = self.direct_response().or_else(|| self.redirect()) {
            return Some(self.own(response, progress));
        }
        if let Err(error) = progress.body.limit(spec.body_max.map_or(u64::MAX, |most| most.0)) {
            return Some(self.own(ForwardError::Body(error).response(), progress));
        }
        if progress.body.is_unbuffered()
            && let Some(memory_max) = buffering::memory_max(spec, self.request.parts, &progress.body)
            && let Err(error) = Box::pin(self.buffer(&mut progress.body, memory_max)).await
        {
            return Some(self.own(ForwardError::Body(error).response(), progress));
        }
        let rewritten = match filters
            .as_ref()
            .map(|filters| filters.rewrite(spec, self.request, &self.meter()))
            .transpose()
        {
            Ok(rewritten) => rewritten,
            Err(error) => return Some(self.own(bad_request(self.request.parts, error), progress)),
        };
        let sticky = affinity::replica_of_cookie(spec, &self.request.parts.headers);
        let hash = affinity::hash(&spec.hash_by, self.target, self.request.client_info.address);
        let backend = self.or_fallback(self.choose_backend(sticky, hash));
        let with_prefix = filters
            .as_ref()
            .map(|filters| filters.with_prefix(spec, self.request.path, edits, &self.meter()));
        let with_prefix = match with_prefix.transpose() {
            Ok(edits) => edits.flatten(),
            Err(error) => return Some(self.own(bad_request(self.request.parts, error.into()), progress)),
        };
        let mut request = *self.request;
        let raw_path = self.raw_path(rewritten.as_ref().map(|(path, _)| &**path));
        request.path = raw_path.unwrap_or(request.path);
        request.edits = [
            with_prefix.as_ref().unwrap_or(edits),
            HeaderEdits::none(),
            &backend.request_headers,
        ];
        if let Some((filters, (path, query))) = filters.as_ref().zip(rewritten.as_ref()) {
            request.path = raw_path.unwrap_or(path);
            request.query = *query;
            request.host_override = spec.filters.rewrite_host.as_deref();
            request.edits[1] = &filters.request_headers;
            if let Some(computed) = self.computed {
                computed.change_request(&mut request);
            }
            if request.upgrade.is_none() && !std::mem::replace(&mut progress.is_mirrored, true) {
                for mirror in filters.mirrors.iter().filter(|mirror| mirror.takes_next()) {
                    mirror::start(self.worker, &mirror.backend, &request, &mut progress.body);
                }
            }
        }
        let forwarding = Forwarding {
            backend,
            request: &request,
            delivery: self.delivery,
            may_be_probe: request.upgrade.is_none(),
            policy: Policy::of(spec, progress.trace.started_us),
            sticky,
            hash,
            is_current: &|| self.is_current() && (raw_path.is_none() || self.raw_path(None).is_some()),
        };
        self.proxy(&forwarding, progress).await
    }

    /// Receives the body, unless the client may wait for the response before it ends the body.
    async fn buffer(&self, body: &mut ClientBody, memory_max: ByteSize) -> Result<(), BodyError> {
        // A header alone must not let a slow client occupy a replica that cannot speak gRPC.
        let is_http1 = |backend: &Backend| {
            backend
                .destination
                .as_ref()
                .is_some_and(|destination| destination.protocol == UpstreamProtocol::Http)
        };
        if grpc::is_call(self.request.parts) && !self.rule.backends.all().iter().all(is_http1) {
            return Ok(());
        }
        let owner = Owner {
            namespace: self.rule.setting.source.namespace.clone(),
            client: network(self.request.client_info.address),
        };
        let reservation = self.delivery.reservation().expect("the request has been admitted");
        let buffering = Buffering::new(self.worker, reservation, owner, memory_max);
        let timeout = self.rule.spec.request_timeout.map_or(Duration::MAX, DurationMs::to_std);
        let buffered = tokio::time::timeout(timeout, buffering.run(body)).await;
        buffered.unwrap_or(Err(BodyError::TimedOut))
    }

    async fn proxy(&self, forwarding: &Forwarding<'_>, progress: &mut Progress) -> Option<Response<ServerBody>> {
        let backend = forwarding.backend;
        let protocol = backend.destination.as_ref().map(|destination| destination.protocol);
        if protocol == Some(UpstreamProtocol::H2c) && grpc::is_call(self.request.parts) {
            progress.body.expect_grpc();
        }
        let body_progress = progress.body.progress();
        self.count_for(backend, &mut progress.trace);
        let mut response = match forward(self.worker, forwarding, &mut progress.body, &mut progress.history).await {
            Ok(forwarded) => self.finish(forwarded, forwarding, progress.upgrade.take()),
            Err(ForwardError::Lease(LeaseError::Outdated)) => return None,
            Err(error @ ForwardError::Lease(LeaseError::Asleep)) => error.response(),
            Err(error @ ForwardError::Lease(LeaseError::Shed(_))) => {
                backend.stats.shed.fetch_add(1, Relaxed);
                error.response()
            }
            Err(error) => {
                backend.stats.unserved.fetch_add(1, Relaxed);
                tracing::debug!(%error, host = self.target.host, path = self.target.path, "failed to proxy request");
                error.response()
            }
        };
        if let Some(body_progress) = body_progress {
            response.body_mut().report_to(body_progress);
        }
        Some(response)
    }

    /// Returns the client's spelling of the path if it is forwarded instead of `filtered`, the result of the rule's filters.
    fn raw_path(&self, filtered: Option<&str>) -> Option<&str> {
        // A rewrite that has matched prescribes the spelling, even if its result is equal to the normalized path.
        if filtered.is_some_and(|path| !std::ptr::eq(path, self.request.path)) {
            return None;
        }
        conventions::raw_path(self.worker, self.scope, self.rule, self.target)
    }

    /// Returns whether the worker's current table has the same rule for the request.
    fn is_current(&self) -> bool {
        let table = self.worker.routing.table();
        let work = Work::new(&self.worker.shares);
        let found = || table.route(self.scope, self.target, &work).ok().flatten();
        Rc::as_ptr(&table) == self.table.as_ptr() || found().is_some_and(|rule| Arc::ptr_eq(rule, self.rule))
    }

    /// Returns the backend that has the client's replica, or else one by weight.
    fn choose_backend(&self, sticky: Option<ReplicaId>, hash: Option<u64>) -> &Backend {
        let backends = &self.rule.backends;
        let own = sticky.filter(|_| backends.all().len() > 1).and_then(|replica| {
            let has_replica = |backend: &&Backend| {
                self.worker
                    .routing
                    .pool(backend)
                    .is_some_and(|pool| pool.contains(replica))
            };
            backends.all().iter().find(has_replica)
        });
        own.unwrap_or_else(|| hash.map_or_else(|| backends.next(), |hash| backends.for_hash(hash)))
    }

    /// Counts a response that the rule gives without a backend.
    fn own(&self, response: Response<ServerBody>, progress: &mut Progress) -> Response<ServerBody> {
        self.count_for(self.rule.backends.first(), &mut progress.trace);
        response
    }

    fn count_for(&self, backend: &Backend, trace: &mut RequestTrace) {
        trace.stats = Some(Arc::clone(&backend.stats));
        if self.worker.common.log.is_some() {
            trace.service = self.worker.routing.table().service_of(backend);
        }
    }

    fn meter(&self) -> NamespaceMeter<'_> {
        self.work.meter(&self.rule.setting.source.namespace)
    }

    fn refusal(&self) -> Option<Response<ServerBody>> {
        if let Some(status) = self.rule.refusal {
            return Some(text(status, "this route is not served: see gantry explain"));
        }
        let reason = match self.request.parts.method {
            Method::CONNECT => "CONNECT is not supported",
            Method::TRACE if self.request.conventions.refuses_trace => "TRACE is not allowed",
            _ => return None,
        };
        let mut response = text(StatusCode::METHOD_NOT_ALLOWED, reason);
        let methods = HeaderValue::from_static("GET, HEAD, POST, PUT, DELETE, PATCH, OPTIONS");
        response.headers_mut().insert(ALLOW, methods);
        Some(response)
    }

    /// Returns whether the request is an ACME challenge for a solver, spelled as a CA does and without a body.
    fn is_challenge(&self, progress: &Progress) -> bool {
        self.rule.spec.solves_challenge(self.target)
            && !self.rule.setting.is_attached
            && self.request.parts.uri.path() == self.target.path
            && !progress.has_body
    }

    /// Applies the rule's changes to the headers of a response.
    fn edit_headers(&self, response: &mut Response<ServerBody>) {
        self.inherit_hsts(response);
        if let Some(filters) = &self.rule.filters {
            if let Some(cors) = &self.rule.spec.filters.cors {
                cors::apply(cors, self.request.parts, response.headers_mut());
            }
            filters.response_headers.apply(response.headers_mut());
            if let Some(value) = filters.hsts.as_ref().filter(|_| self.request.client_info.is_https) {
                response.headers_mut().insert(STRICT_TRANSPORT_SECURITY, value.clone());
            }
        }
        if let Some(computed) = self.computed {
            computed.change_response(response);
        }
    }

    /// Adds the `Strict-Transport-Security` of the host to a response over HTTPS that has none.
    fn inherit_hsts(&self, response: &mut Response<ServerBody>) {
        if self.request.client_info.is_https
            && let Some(value) = self.worker.routing.table().inherited_hsts(self.rule, self.target.host)
        {
            response
                .headers_mut()
                .entry(STRICT_TRANSPORT_SECURITY)
                .or_insert_with(|| value.clone());
        }
    }

    fn https_redirect(&self, progress: &Progress) -> Option<Response<ServerBody>> {
        let filters = &self.rule.spec.filters;
        let may_redirect = (filters.requires_https || filters.prefers_https) && !self.request.client_info.is_https;
        if !may_redirect
            || !self.worker.routing.table().requires_https(self.rule, self.target.host)
            || self.is_challenge(progress)
        {
            return None;
        }
        // The HTTPS port of a gateway or of a trusted proxy is unknown.
        let is_own_port = !self.rule.setting.is_attached && !self.client.origin.is_trusted;
        let redirect = Redirect {
            scheme: Some(Scheme::Https),
            port: self.worker.common.https_port.filter(|_| is_own_port),
            ..Redirect::with_status(
                self.rule
                    .spec
                    .filters
                    .https_status_for(self.request.parts.method.as_str()),
            )
        };
        let origin = redirect.origin(Scheme::Http, self.target.host, Scheme::Http.default_port());
        let mut target = self.request.target();
        if self.request.conventions.keeps_raw_path {
            target[0] = self.request.parts.uri.path();
        }
        if let Some(rerouted) = self.request.parts.extensions.get::<target::Rerouted>() {
            target = [rerouted.original.as_str(), "", ""];
        }
        Some(redirection(redirect.status, origin + &target.concat()))
    }

    /// Returns the response of a conditional rewrite that cannot pass the request on, or else the rule's own.
    fn direct_response(&self) -> Option<Response<ServerBody>> {
        match &self.computed?.outcome {
            Some(Outcome::Redirect(status, location)) => Some(redirection(*status, location.clone())),
            Some(Outcome::Reroute(_)) => Some(text(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the route's rewrites form a cycle",
            )),
            Some(Outcome::Forward(_)) => None,
            None => self
                .rule
                .spec
                .filters
                .respond
                .as_ref()
                .map(|spec| computed::respond(spec, self.request.parts)),
        }
    }

    fn redirect(&self) -> Option<Response<ServerBody>> {
        let port = || {
            // The port of the connection does not apply if a trusted proxy has changed the scheme.
            let is_direct = self.request.client_info.is_https == self.client.origin.is_https;
            match &self.scope.listener {
                Some(listener) if self.rule.setting.is_attached && is_direct => Some(listener.port),
                Some(_) | None => Authority::try_from(self.request.original_host()).ok()?.port_u16(),
            }
        };
        let filters = self.rule.filters.as_ref()?;
        let redirect = filters.redirect(&self.rule.spec, self.request, self.target.host, port, &self.meter());
        let (status, location) = match redirect {
            Ok(found) => found?,
            Err(error) => return Some(bad_request(self.request.parts, error.into())),
        };
        let method = self.request.parts.method.as_str();
        Some(redirection(self.rule.spec.filters.status_for(method, status), location))
    }

    /// Builds the response for the client.
    fn finish(
        &self,
        forwarded: Forwarded,
        forwarding: &Forwarding<'_>,
        upgrade: Option<UpgradeRequest>,
    ) -> Response<ServerBody> {
        let replica = forwarded.lease.replica();
        let mut response = if forwarded.response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let joined = upgrade.and_then(|upgrade| upgrade.join(self.delivery, forwarded, &forwarding.backend.stats));
            // The client did not request this upgrade.
            joined.unwrap_or_else(|| ForwardError::Broken.response())
        } else {
            forwarded.into_response()
        };
        *response.version_mut() = Version::HTTP_11;
        if self.request.conventions.hides_server_headers {
            if response.headers().contains_key("x-accel-redirect") {
                // The response only stands in for a file, so a client would save an empty download.
                let reason = "X-Accel-Redirect is not supported: let the application send the file itself";
                return text(StatusCode::BAD_GATEWAY, reason);
            }
            conventions::hide_server_headers(response.headers_mut());
        }
        forwarding.backend.response_headers.apply(response.headers_mut());
        if forwarding.sticky != Some(replica)
            && let Some(cookie) = affinity::cookie(&self.rule.spec, replica, self.request.client_info)
        {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
        response
    }
}

/// A protocol upgrade request.
struct UpgradeRequest {
    to: HeaderValue,
    client: hyper::upgrade::OnUpgrade,
}

impl UpgradeRequest {
    /// A request that offers another protocol is served without an upgrade (RFC 9110, 7.8), as clients that offer `h2c` expect.
    fn of(request: &mut Parts, named: &[String]) -> Option<Self> {
        if request.version != Version::HTTP_11 {
            return None;
        }
        let client = request.extensions.remove()?;
        let to = headers::upgrade(&request.headers)?;
        if !headers::is_allowed_upgrade(&to, named) {
            tracing::debug!(protocol = ?to, "ignored an upgrade that --ingress-upgrade does not name");
            return None;
        }
        Some(Self { to, client })
    }

    /// Connects the client to a replica that has switched to a protocol that it was offered.
    fn join(self, delivery: &Rc<Delivery>, handle: Forwarded, stats: &RouteStats) -> Option<Response<ServerBody>> {
        let (mut head, ReplicaBody::Http1(reply)) = handle.response.into_parts() else {
            return None;
        };
        let is_offered =
            |protocol: &str| headers::tokens(&self.to).any(|offered| offered.eq_ignore_ascii_case(protocol));
        if !head
            .headers
            .get_all(UPGRADE)
            .iter()
            .flat_map(headers::tokens)
            .all(is_offered)
        {
            return None;
        }
        upgrade::join(Rc::clone(delivery), self.client, reply.into_stream()?, handle.lease);
        stats.upgrades.fetch_add(1, Relaxed);
        head.headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        head.headers.entry(UPGRADE).or_insert(self.to);
        Some(Response::from_parts(head, ServerBody::text(Bytes::new())))
    }
}

fn redirection(status: u16, location: String) -> Response<ServerBody> {
    let (Ok(status), Ok(location)) = (
        StatusCode::from_u16(status),
        HeaderValue::try_from(location.into_bytes()),
    ) else {
        return text(StatusCode::INTERNAL_SERVER_ERROR, "the route's redirect is invalid");
    };
    let mut response = text(status, "");
    response.headers_mut().insert(LOCATION, location);
    response
}

fn too_many_requests(exceeded: Exceeded, version: Version) -> Response<ServerBody> {
    let status = match exceeded {
        Exceeded::Client => StatusCode::TOO_MANY_REQUESTS,
        Exceeded::Namespace => StatusCode::SERVICE_UNAVAILABLE,
    };
    let mut response = text(status, &exceeded.to_string());
    // A client could leave the body unread, and keep the stream in memory outside the budget.
    if version == Version::HTTP_2 {
        *response.body_mut() = ServerBody::text(Bytes::new());
    }
    response
        .headers_mut()
        .insert(RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

fn bad_request(request: &Parts, error: TargetError) -> Response<ServerBody> {
    let status = if error == TargetError::Work(WorkError::Share) {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::BAD_REQUEST
    };
    let mut response = text(status, &error.to_string());
    // The rest of the connection cannot be trusted either.
    if request.version != Version::HTTP_2 {
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}
