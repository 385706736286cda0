//! Decides which namespaces may serve a hostname on a Gateway that admits several. See `docs/design/ingress.md`.
//!
//! **Invariant:** a message names no other namespace.

use gantry_leader::admission::hosts::{
    ANNOTATION, Assignments, Holding, HostScope, host_pattern, intersects, is_of, narrower, set_namespace, without_host,
};
use gantry_leader::admission::policy::{names_machine, preview_hosts};
use gantry_leader::dispatch::listeners;
use gantry_model::Name;
use gantry_model::resource::Attachment;
use gantry_model::spec::HostPattern;
use gantry_state::{Claimant, Source, State};

use super::condition::Failure;
use super::listener::{Candidate, Section};
use super::reader::{Input, Reader};
use super::subject::{Subject, Type};

const NOT_ALLOWED: &str = "HostnameNotAllowed";

/// A hostname that a route wants to serve on a listener.
pub(super) struct Request<'a> {
    /// The Gateway or ListenerSet of the listener.
    pub(super) parent: &'a Subject,
    pub(super) section: &'a Section,
    /// The route's hostname, which intersects the listener's.
    pub(super) written: &'a HostPattern,
    /// Whether an administrator has written it.
    pub(super) is_approved: bool,
}

/// The hostnames of one Gateway.
pub(super) struct Hosts<'a> {
    state: &'a State,
    gateway: &'a Subject,
    assigned: &'a Assignments,
    /// Its native gateway.
    native: Option<Claimant<'a>>,
    scope: HostScope<'a>,
}

impl<'a> Hosts<'a> {
    pub(super) fn of(state: &'a State, gateway: &'a Subject, assigned: &'a Assignments) -> Self {
        let native = state.resource(&gateway.derived_key()).and_then(Claimant::of_resource);
        Self {
            state,
            gateway,
            assigned,
            native,
            scope: HostScope::of_gateway(state, native),
        }
    }

    /// Checks a hostname of the route that is being read, which is not in the Gateway's namespace.
    pub(super) fn check_route(&self, reader: &mut Reader<'_>, request: &Request<'_>) -> Result<(), Failure> {
        let route = reader.subject;
        let namespace = route.namespace.as_str();
        let section = request.section;
        let host = narrower(request.written, &section.host);
        let is_kept = self.is_attached(request, namespace);
        if !is_kept && !request.is_approved {
            check_not_given(reader, namespace, host)?;
        }
        if let Some((entry, is_listed)) = self.assigned.decide(host, namespace) {
            return unless_assigned((!is_listed).then_some(entry));
        }
        if request.is_approved && *request.written == HostPattern::Any {
            return Ok(());
        }
        unless_assigned(self.assigned.foreign_part(host, namespace))?;
        if !request.is_approved {
            self.check_reserved(request, namespace)?;
            // The hostname of the namespace's own listener has been checked already.
            if request.parent.namespace != route.namespace || section.host == HostPattern::Any {
                check_wildcard(reader, namespace, host)?;
            }
        }
        if is_kept {
            return Ok(());
        }
        let mut rivals = self.scope.rivals(host, namespace);
        // A namespace that has a listener in a set decides itself who shares it.
        let is_resident = |owner: &str| owner == self.gateway.namespace.as_str();
        rivals.retain(|held| {
            let is_inviting = is_resident(held.namespace) || held.namespace == request.parent.namespace.as_str();
            held.gateway != Some(held.holder) || !is_inviting
        });
        // A namespace cannot block a listener that the Gateway reserves for others.
        if request.parent.kind == Type::Gateway {
            rivals.retain(|held| {
                !self.serves(held)
                    || is_resident(held.namespace)
                    || reader.is_among(held.namespace, &section.namespaces)
            });
        }
        self.conflict(reader, namespace, host, &rivals)
    }

    /// Returns whether a stored route of the namespace already has the hostname on that listener. A new hostname of the listener cannot
    /// widen an exact one, which is therefore kept.
    fn is_attached(&self, request: &Request<'_>, namespace: &str) -> bool {
        let name = request.section.native_name.as_str();
        let is_here = |attachment: &Attachment| {
            self.native.is_some_and(|native| is_of(attachment, native))
                && (attachment.listener == name || was_offered(&attachment.listener, name, request.written))
        };
        let mut same = self.state.claimants_of_host(request.written);
        same.any(|other| other.namespace.as_str() == namespace && other.attachments().iter().any(is_here))
    }

    /// Checks the hostname of a ListenerSet's listener, which would get the requests of all less specific listeners.
    pub(super) fn check_listener(
        &self,
        reader: &mut Reader<'_>,
        set: &Subject,
        listener: &Candidate,
    ) -> Result<(), Failure> {
        let host = &listener.section.host;
        let namespace = set.namespace.as_str();
        if *host == HostPattern::Any {
            return Ok(());
        }
        let mut stored = self.native.into_iter().flat_map(listeners);
        let is_kept = stored.any(|stored| stored.host == *host && set_namespace(&stored.name) == Some(namespace));
        if !is_kept {
            check_preview(self.state, namespace, host)?;
        }
        if set.namespace == self.gateway.namespace {
            return Ok(());
        }
        if !is_kept {
            check_not_given(reader, namespace, host)?;
        }
        if let Some((entry, is_listed)) = self.assigned.decide(host, namespace) {
            return unless_assigned((!is_listed).then_some(entry));
        }
        unless_assigned(self.assigned.foreign_part(host, namespace))?;
        if !listener.is_host_approved {
            check_wildcard(reader, namespace, host)?;
        }
        if is_kept {
            return Ok(());
        }
        let mut rivals = self.scope.rivals(host, namespace);
        // The listener would be kept when the Gateway gets the nodes' ports, and answer the handshakes for the default rules.
        let may_get_ports = self.native.is_none_or(|native| {
            matches!(native.source, Source::Gateway(spec) if spec.allows_node_ports)
                && native
                    .frontend()
                    .is_none_or(|frontend| frontend.floating_address.is_none())
        });
        if rivals.is_empty() && may_get_ports {
            rivals = HostScope::of_nodes(self.state).rivals(host, namespace);
            rivals.retain(|held| held.gateway.is_none());
        }
        self.conflict(reader, namespace, host, &rivals)
    }

    /// Refuses what only an administrator can write into an Ingress, unless the listener leaves the route no choice.
    fn check_reserved(&self, request: &Request<'_>, namespace: &str) -> Result<(), Failure> {
        let listened = &request.section.host;
        let owner = request.parent.namespace.as_str();
        let host = narrower(request.written, listened);
        let is_bounded = matches!(host, HostPattern::Exact(_)) || (owner == namespace && *host != HostPattern::Any);
        let is_chosen = owner == self.gateway.namespace.as_str() && host == listened;
        let reason = if *request.written == HostPattern::Any && !is_bounded {
            "without spec.hostnames, it would get requests for the hosts of other namespaces".to_string()
        } else if !is_chosen && names_machine(self.state, host) {
            format!("hostname {} stands for a machine", as_written(host))
        } else {
            return Ok(());
        };
        let remedy = "name the hosts of your site, or have a cluster admin create the route";
        Err(Failure::new(NOT_ALLOWED, format!("{reason}: {remedy}")))
    }

    fn serves(&self, held: &Holding<'_>) -> bool {
        self.native.is_some_and(|native| held.gateway == Some(native.id))
    }

    /// Fails if there is a rival. The object that is being read is evaluated again when that may have changed.
    fn conflict(
        &self,
        reader: &mut Reader<'_>,
        namespace: &str,
        host: &HostPattern,
        rivals: &[Holding<'_>],
    ) -> Result<(), Failure> {
        let Some(rival) = rivals.first() else { return Ok(()) };
        reader.inputs.insert(Input::Holder(rival.holder));
        reader.inputs.insert(Input::DefaultRules(namespace.into()));
        if !self.serves(rival) {
            reader.inputs.insert(Input::Addresses);
        }
        let host = as_written(host);
        let message = format!(
            "another namespace serves {host}: choose another hostname, or have it shared in the Gateway's annotation {ANNOTATION}"
        );
        Err(Failure::new("HostnameConflict", message))
    }
}

/// Returns whether `former` is an earlier native name of the listener `current`, under which that matched the exact hostname `written`.
fn was_offered(former: &str, current: &str, written: &HostPattern) -> bool {
    let (name, hostname) = former.split_once('@').unwrap_or((former, ""));
    name == without_host(current)
        && matches!(written, HostPattern::Exact(_))
        && host_pattern(hostname).is_ok_and(|offered| offered.covers(written))
}

/// Fails if the namespace is a preview to which the host does not belong.
fn check_preview(state: &State, namespace: &str, host: &HostPattern) -> Result<(), Failure> {
    let hosts = Name::new(namespace).ok().and_then(|name| preview_hosts(state, &name));
    if hosts.is_none_or(|hosts| hosts.iter().any(|own| own.covers(host))) {
        return Ok(());
    }
    let message = format!(
        "hostname {} does not belong to preview {namespace}: use its name under the domain of its CI rule",
        as_written(host)
    );
    Err(Failure::new(NOT_ALLOWED, message))
}

/// Fails for a wildcard that the namespace has not been given. It would get the requests for all unused hosts of the domain, and keep
/// other namespaces from them.
fn check_wildcard(reader: &mut Reader<'_>, namespace: &str, host: &HostPattern) -> Result<(), Failure> {
    let is_wildcard = matches!(host, HostPattern::Wildcard(_) | HostPattern::Suffix(_));
    if !is_wildcard || reader.isolation(namespace).is_some_and(|own| own.has_host(host)) {
        return Ok(());
    }
    let message = format!(
        "hostname {} is a wildcard: name the hosts of your site, or have it assigned in the Gateway's annotation {ANNOTATION}",
        as_written(host)
    );
    Err(Failure::new(NOT_ALLOWED, message))
}

/// Fails if a part of `host` has been given to an isolated namespace, unless `namespace` has been given the host too. The pattern for
/// all hosts reserves none, or no other namespace could have one, and as a fallback it takes none.
fn check_not_given(reader: &mut Reader<'_>, namespace: &str, host: &HostPattern) -> Result<(), Failure> {
    if *host == HostPattern::Any {
        return Ok(());
    }
    let is_reserving = |given: &HostPattern| *given != HostPattern::Any && intersects(given, host);
    let state = reader.state;
    let mut others = state
        .isolated_namespaces()
        .filter(|(name, _)| name.as_str() != namespace);
    let Some((owner, _)) = others.find(|(_, isolation)| isolation.hosts.iter().any(is_reserving)) else {
        return Ok(());
    };
    if reader.isolation(namespace).is_some_and(|own| own.has_host(host)) {
        return Ok(());
    }
    // The object is evaluated again if the host is taken from the owner.
    reader.isolation(owner.as_str());
    let message = format!(
        "{} is reserved for an isolated namespace: choose another hostname",
        as_written(host)
    );
    Err(Failure::new(NOT_ALLOWED, message))
}

/// Fails if there is an entry of the annotation, which lists only other namespaces.
fn unless_assigned(entry: Option<&HostPattern>) -> Result<(), Failure> {
    let Some(entry) = entry.map(as_written) else {
        return Ok(());
    };
    let message = format!("the Gateway's annotation {ANNOTATION} assigns {entry} to other namespaces");
    Err(Failure::new(NOT_ALLOWED, message))
}

/// Returns a pattern in the notation of the API.
fn as_written(host: &HostPattern) -> String {
    host.to_string().replace("**", "*")
}
