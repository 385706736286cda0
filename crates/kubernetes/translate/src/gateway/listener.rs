//! The listeners of Gateways and ListenerSets, and their conflicts.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::Json;
use gantry_leader::admission::hosts::host_pattern;
use gantry_model::limits::RULES_MAX;
use gantry_model::resource::{ClientValidation, GATEWAY_API_GROUP, Kind, Listener, ListenerProtocol, ResourceKey};
use gantry_model::spec::{HostPattern, IngressTls, Protocol};
use serde_json::{Value, json};

use super::approval;
use super::condition::{ACCEPTED, CONFLICTED, Condition, Failure, PROGRAMMED, RESOLVED_REFS, Stamp};
use super::reader::{Namespaces, Reader};
use super::subject::{Document, Subject, Type, number, text_or};
use crate::acme;

/// Maximum number of listeners of a Gateway with its sets.
const LISTENERS_MAX: usize = 4096;

/// Maximum size of those listeners as JSON, in bytes, which leaves room for the rest of a native gateway.
const LISTENERS_BYTES_MAX: usize = 1 << 20;

/// What decides whether and where a route attaches to a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Section {
    pub(super) name: String,
    /// Its name in the native gateway.
    pub(super) native_name: String,
    pub(super) port: u16,
    pub(super) host: HostPattern,
    pub(super) kinds: Vec<Type>,
    pub(super) namespaces: Namespaces,
    pub(super) terminates_tls: bool,
    /// Whether the Gateway has left it out of the native gateway.
    pub(super) is_refused: bool,
}

/// A listener as it is written, and what has become of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) section: Section,
    /// Absent if it holds no port and host. One without a usable certificate holds them, and fails every handshake.
    pub(super) native: Option<Listener>,
    /// Whether its author may take its port on the nodes.
    pub(super) is_approved: bool,
    /// Whether an administrator has written its hostname into a ListenerSet.
    pub(super) is_host_approved: bool,
    pub(super) unresolved: Option<Failure>,
    rejected: Option<Failure>,
    is_conflicted: bool,
    /// Whether the cluster has yet to obtain its certificate.
    pub(super) awaits_certificate: bool,
    ignored: Vec<String>,
}

/// Returns the name of a listener in the native gateway. A route keeps the hosts that it has on a listener of that name without another
/// check, so the name includes the hostname: changing that must not widen what was granted. The exception is a Gateway's listener for its
/// own namespace, whose routes are not checked.
fn native_name(owner: &Subject, listener: &Value) -> String {
    let name = listener.text("name");
    let hostname = listener.text("hostname");
    let is_shared = matches!(listener.text("allowedRoutes.namespaces.from"), "All" | "Selector");
    let has_host = host_pattern(hostname).is_ok_and(|host| host != HostPattern::Any);
    match owner.kind {
        Type::Gateway if is_shared && has_host => format!("{name}@{hostname}"),
        Type::Gateway => name.to_string(),
        _ if hostname.is_empty() => format!("{}/{}/{name}", owner.namespace, owner.name),
        _ => format!("{}/{}/{name}/{hostname}", owner.namespace, owner.name),
    }
}

impl Candidate {
    /// Returns the listeners of the Gateway or ListenerSet that is being read.
    pub(super) fn all(reader: &mut Reader<'_>, document: &Document<'_>) -> Vec<Self> {
        let written = document.spec().items("listeners").iter();
        written.map(|listener| Self::new(reader, document, listener)).collect()
    }

    fn new(reader: &mut Reader<'_>, document: &Document<'_>, listener: &Value) -> Self {
        let owner = reader.subject;
        let name = listener.text("name");
        let options = listener.string_map("tls.options").into_keys();
        let mut candidate = Self {
            section: Section {
                name: name.to_string(),
                native_name: native_name(owner, listener),
                port: number(listener, "port").unwrap_or_default(),
                host: HostPattern::Any,
                kinds: Vec::new(),
                namespaces: Namespaces::None,
                terminates_tls: false,
                is_refused: false,
            },
            native: None,
            is_approved: approval::is_approved(document.stored, listener),
            is_host_approved: host_pattern(listener.text("hostname"))
                .is_ok_and(|host| approval::is_host_approved(document.stored, &host)),
            unresolved: None,
            rejected: None,
            is_conflicted: false,
            awaits_certificate: false,
            ignored: options.map(|key| format!("tls.options[{key}]")).collect(),
        };
        candidate.rejected = candidate.resolve(reader, listener).err();
        candidate
    }

    fn resolve(&mut self, reader: &mut Reader<'_>, listener: &Value) -> Result<(), Failure> {
        let unsupported = |message: String| Failure::new("UnsupportedValue", message);
        let (protocol, kinds) = protocol(listener)?;
        let mut native = Listener::new(self.section.native_name.as_str(), self.section.port, protocol);
        if native.port == 0 || self.section.name.is_empty() {
            return Err(unsupported("a listener needs a name and a port".to_string()));
        }
        // These separate the parts of native names. A CRD without its pattern must not let a listener pose as another.
        if self.section.name.contains(['/', '@']) {
            return Err(unsupported(
                "the name of a listener must not contain '/' or '@'".to_string(),
            ));
        }
        if !matches!(protocol, ListenerProtocol::Tcp | ListenerProtocol::Udp) {
            native.host = host_pattern(listener.text("hostname")).map_err(|error| unsupported(error.to_string()))?;
        }
        if protocol.terminates_tls() {
            let references = listener.items("tls.certificateRefs");
            let options = listener.at("tls.options");
            native.certificates = match references.is_empty() && acme::is_requested(options) {
                true => Vec::from_iter(self.issued_certificate(reader, options, &native.host)),
                false => self.certificates(reader, references),
            };
        }
        self.section.host = native.host.clone();
        self.section.terminates_tls = protocol.terminates_tls();
        self.native = Some(native);
        self.allow_kinds(listener.items("allowedRoutes.kinds"), kinds);
        self.section.namespaces = Namespaces::of(reader.subject, listener.at("allowedRoutes.namespaces"), "Same")
            .map_err(|why| unsupported(format!("allowedRoutes.namespaces.selector: {why}")))?;
        Ok(())
    }

    fn certificates(&mut self, reader: &mut Reader<'_>, references: &[Value]) -> Vec<IngressTls> {
        const REASON: &str = "InvalidCertificateRef";
        if references.is_empty() {
            self.note(Failure::new(REASON, "it has no certificate: add tls.certificateRefs"));
        }
        let mut certificates = Vec::new();
        for reference in references {
            match reader.certificate(reference, REASON) {
                Ok(secret) => certificates.push(IngressTls::from_secret(secret)),
                Err(failure) => self.note(failure),
            }
        }
        certificates
    }

    /// Only a Gateway can order one, because the provider's secret and the certificate are in its namespace.
    fn issued_certificate(
        &mut self,
        reader: &mut Reader<'_>,
        options: &Value,
        host: &HostPattern,
    ) -> Option<IngressTls> {
        self.ignored
            .retain(|path| !acme::KEYS.iter().any(|key| *path == format!("tls.options[{key}]")));
        let subject = reader.subject;
        let issued = match acme::certificate(options, host) {
            Ok(_) if subject.kind != Type::Gateway => Err(acme::AcmeError::NotAGateway),
            Ok(tls) if tls.dns_secret().is_none() => Err(acme::AcmeError::ListenerWithoutDns),
            issued => issued,
        };
        match issued {
            Ok(tls) => {
                let key = ResourceKey::new(Kind::Secret, &subject.namespace, tls.secret.source.as_str());
                self.awaits_certificate = reader.resource(key).is_none();
                Some(tls)
            }
            Err(why) => {
                self.note(Failure::new("InvalidCertificateRef", format!("tls.options: {why}")));
                None
            }
        }
    }

    fn allow_kinds(&mut self, written: &[Value], supported: &[Type]) {
        let is_written = |kind: &Type| {
            written
                .iter()
                .any(|entry| Type::referenced_by(entry, "") == Some(*kind))
        };
        let allowed = supported.iter().filter(|kind| written.is_empty() || is_written(kind));
        self.section.kinds = allowed.copied().collect();
        let is_supported = |entry: &Value| Type::referenced_by(entry, "").is_some_and(|kind| supported.contains(&kind));
        if let Some(entry) = written.iter().find(|entry| !is_supported(entry)) {
            let names: Vec<&str> = supported.iter().map(|kind| kind.name()).collect();
            let message = format!(
                "its protocol supports {}, not {}",
                names.join(" and "),
                entry.text("kind")
            );
            self.note(Failure::new("InvalidRouteKinds", message));
        }
    }

    fn note(&mut self, unresolved: Failure) {
        self.unresolved.get_or_insert(unresolved);
    }

    /// Makes an HTTPS listener verify clients. Without any CA, it accepts no connection.
    pub(super) fn verify_clients(&mut self, validation: &ClientValidation, failure: Option<&Failure>) {
        let Some(native) = &mut self.native else { return };
        if validation.ca.is_empty() {
            native.certificates.clear();
            let why = failure.map_or("spec.tls.frontend names no CA", |failure| failure.message.as_str());
            self.rejected = Some(Failure::new("NoValidCACertificate", why));
        } else {
            native.client_validation = Some(validation.clone());
        }
        if let Some(failure) = failure {
            self.note(failure.clone());
        }
    }

    /// Takes its port and host away.
    pub(super) fn reject(&mut self, failure: Failure) {
        self.native = None;
        self.rejected = Some(failure);
    }

    /// Rejects it in favor of another listener or namespace.
    pub(super) fn lose(&mut self, conflict: Failure) {
        self.is_conflicted = true;
        self.reject(conflict);
    }

    /// Returns why it serves nothing.
    pub(super) fn failure(&self) -> Option<Failure> {
        let lacks_certificate = |native: &Listener| self.section.terminates_tls && native.certificates.is_empty();
        self.rejected.clone().or_else(|| {
            let unresolved = self.unresolved.as_ref()?;
            let is_unusable = self.native.as_ref().is_some_and(lacks_certificate);
            is_unusable.then(|| Failure::new("Invalid", &unresolved.message))
        })
    }

    /// Returns its entry in a status. `unserved` is why its whole Gateway serves nothing.
    pub(super) fn status(&self, stamp: &Stamp, old: &Value, attached: usize, unserved: Option<&Failure>) -> Value {
        let mut conditions = vec![
            Condition::unless(ACCEPTED, self.rejected.as_ref()).ignoring(&self.ignored),
            Condition::unless(PROGRAMMED, self.failure().as_ref().or(unserved)),
            Condition::unless(RESOLVED_REFS, self.unresolved.as_ref()),
        ];
        let conflict = self.rejected.clone().filter(|_| self.is_conflicted);
        conditions.extend(conflict.map(|conflict| Condition::raised(CONFLICTED, conflict)));
        let kinds = self.section.kinds.iter();
        let kinds = kinds.map(|kind| json!({"group": GATEWAY_API_GROUP, "kind": kind.name()}));
        json!({
            "name": self.section.name,
            "supportedKinds": Vec::from_iter(kinds),
            "attachedRoutes": attached,
            "conditions": stamp.conditions(old, &conditions),
        })
    }
}

/// Returns the protocol of a listener, and the kinds of routes that it serves.
fn protocol(listener: &Value) -> Result<(ListenerProtocol, &'static [Type]), Failure> {
    const HTTP: &[Type] = &[Type::HttpRoute, Type::GrpcRoute];
    const TLS: &[Type] = &[Type::TlsRoute];
    const TCP: &[Type] = &[Type::TcpRoute];
    const UDP: &[Type] = &[Type::UdpRoute];
    match (listener.text("protocol"), text_or(listener, "tls.mode", "Terminate")) {
        ("HTTP", _) => Ok((ListenerProtocol::Http, HTTP)),
        ("HTTPS", "Terminate") => Ok((ListenerProtocol::Https, HTTP)),
        ("TLS", "Terminate") => Ok((ListenerProtocol::TlsTerminate, TLS)),
        ("TLS", "Passthrough") => Ok((ListenerProtocol::TlsPassthrough, TLS)),
        ("TCP", _) => Ok((ListenerProtocol::Tcp, TCP)),
        ("UDP", _) => Ok((ListenerProtocol::Udp, UDP)),
        (name @ ("HTTPS" | "TLS"), mode) => Err(Failure::new(
            "UnsupportedValue",
            format!("protocol {name} does not support the TLS mode {mode:?}"),
        )),
        (name, _) => Err(Failure::new(
            "UnsupportedProtocol",
            format!("unsupported protocol {name:?}: expected HTTP, HTTPS, TLS, TCP or UDP"),
        )),
    }
}

/// The listeners that a Gateway has accepted so far.
#[derive(Default)]
pub(super) struct Merged {
    pub(super) listeners: Vec<Listener>,
    ports: BTreeMap<(u16, Protocol), (ListenerProtocol, BTreeSet<HostPattern>)>,
    bytes: usize,
}

impl Merged {
    pub(super) fn has_port(&self, listener: &Listener) -> bool {
        self.ports.contains_key(&port_of(listener))
    }

    /// Adds the listeners of one object, apart from those that conflict with an earlier object's or with each other.
    pub(super) fn add(&mut self, candidates: &mut [Candidate]) {
        for candidate in candidates.iter_mut() {
            let earlier = candidate.native.as_ref().and_then(|native| {
                let (protocol, hosts) = self.ports.get(&port_of(native))?;
                conflict(native, *protocol, hosts.contains(&native.host))
            });
            mark(candidate, earlier);
        }
        let remaining = Vec::from_iter(candidates.iter().map(|candidate| candidate.native.clone()));
        for (index, native) in remaining.iter().enumerate() {
            let Some(native) = native else { continue };
            let others = remaining[..index].iter().chain(&remaining[index + 1..]).flatten();
            let mut sharing = others.filter(|other| port_of(other) == port_of(native));
            let found = sharing.find_map(|other| conflict(native, other.protocol, other.host == native.host));
            mark(&mut candidates[index], found);
        }
        for candidate in candidates {
            if candidate.native.as_ref().is_some_and(|native| !self.insert(native)) {
                let message =
                    format!("a Gateway can have {LISTENERS_MAX} listeners, {RULES_MAX} ports and 1 MiB of CAs");
                candidate.reject(Failure::new("TooManyListeners", message));
            }
        }
    }

    /// Returns whether there is room for the listener.
    fn insert(&mut self, listener: &Listener) -> bool {
        let bytes = self.bytes + serde_json::to_vec(listener).map_or(0, |json| json.len());
        let has_room = self.listeners.len() < LISTENERS_MAX
            && bytes <= LISTENERS_BYTES_MAX
            && (self.ports.len() < RULES_MAX || self.has_port(listener));
        if has_room {
            let port = self.ports.entry(port_of(listener));
            let (_, hosts) = port.or_insert_with(|| (listener.protocol, BTreeSet::new()));
            hosts.insert(listener.host.clone());
            self.listeners.push(listener.clone());
            self.bytes = bytes;
        }
        has_room
    }
}

pub(super) const fn port_of(listener: &Listener) -> (u16, Protocol) {
    (listener.port, listener.protocol.transport())
}

/// Returns the conflict of a listener with another one on its port.
fn conflict(listener: &Listener, other: ListenerProtocol, has_same_host: bool) -> Option<Failure> {
    let port = listener.port;
    if listener.protocol != other && !(listener.protocol.is_tls() && other.is_tls()) {
        let message = format!("another listener has port {port} with the protocol {other}");
        return Some(Failure::new("ProtocolConflict", message));
    }
    let message = || format!("another listener has port {port} and the same hostname");
    has_same_host.then(|| Failure::new("HostnameConflict", message()))
}

fn mark(candidate: &mut Candidate, conflict: Option<Failure>) {
    if let Some(conflict) = conflict {
        candidate.lose(conflict);
    }
}
