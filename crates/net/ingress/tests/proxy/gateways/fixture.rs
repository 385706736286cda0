//! An ingress with one gateway, whose assignments a test changes and applies.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use gantry_ingress::{Certificates, Config, SnapshotDelta};
use gantry_model::assignment::{FrontendAssignment, GatewayAssignment, RouteAssignment};
use gantry_model::object::DataRecord;
use gantry_model::resource::{Attachment, Listener, ListenerProtocol};
use gantry_model::spec::{
    BackendRef, DataKind, IngressRule, IngressTls, PathPattern, PortMapping, Protocol, ResolvedBackend, SecretRef,
    WeightedBackend,
};
use gantry_model::{Bytes64, DataId, Name, ServiceId, Timestamp};

use super::pki::Identity;
use crate::rig::{Rig, TIMEOUT, address, read_body, read_head, service};

const GATEWAY: ServiceId = ServiceId(1_000);

pub struct Fixture {
    pub rig: Rig,
    pub gateway: GatewayAssignment,
    pub routes: Vec<RouteAssignment>,
    pub frontends: Vec<FrontendAssignment>,
    secrets: Vec<DataRecord>,
}

fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

impl Fixture {
    pub fn new(change: impl FnOnce(&mut Config)) -> Self {
        let rig = Rig::new(|config| {
            config.limits.connect_timeout = TIMEOUT;
            change(config);
        });
        let gateway = GatewayAssignment {
            id: GATEWAY,
            namespace: name("shop"),
            name: name("edge"),
            created_at: Timestamp(0),
            listeners: Vec::new(),
            backend_client_certificate: None,
            ports: Vec::new(),
            node_ports: BTreeSet::new(),
        };
        Self {
            rig,
            gateway,
            routes: Vec::new(),
            frontends: Vec::new(),
            secrets: Vec::new(),
        }
    }

    /// Adds a listener that is named after its port and hosts, and returns it.
    pub fn listen(&mut self, port: u16, protocol: ListenerProtocol, host: &str) -> &mut Listener {
        let mapping = PortMapping {
            name: None,
            protocol: protocol.transport(),
            port,
            target: 0,
            target_name: None,
        };
        if !self.gateway.ports.contains(&mapping) {
            self.gateway.ports.push(mapping);
        }
        self.gateway.listeners.push(Listener {
            host: host.parse().expect("a host"),
            ..Listener::new(format!("{port}{host}"), port, protocol)
        });
        self.gateway.listeners.last_mut().expect("a listener")
    }

    /// Adds a listener with certificates.
    pub fn listen_with(&mut self, port: u16, protocol: ListenerProtocol, host: &str, identities: &[&Identity]) {
        let secrets = identities.iter().map(|identity| self.secret(&identity.0));
        let certificates = secrets.map(IngressTls::from_secret).collect();
        self.listen(port, protocol, host).certificates = certificates;
    }

    /// Adds a route with one rule to the last listener, and returns the rule.
    pub fn route(&mut self, host: &str, backends: Vec<WeightedBackend>) -> &mut IngressRule {
        let listener = self.gateway.listeners.last().expect("a listener");
        let id = self.routes.len() as u64 + 1;
        self.routes.push(RouteAssignment {
            id: ServiceId(100 + id),
            namespace: name("shop"),
            name: name(&format!("route-{id}")),
            created_at: Timestamp(id),
            attachments: vec![Attachment {
                namespace: name("shop"),
                gateway: name("edge"),
                listener: listener.name.clone(),
            }],
            rules: vec![IngressRule {
                is_stream: listener.protocol.is_stream(),
                backends,
                ..IngressRule::new(host.parse().expect("a host"), PathPattern::all(), None)
            }],
            maintenance: None,
            challenges: Default::default(),
        });
        &mut self.routes.last_mut().expect("a route").rules[0]
    }

    /// Adds a frontend with these replicas, and returns a port of it.
    pub fn backend(&mut self, replicas: &[u64], port: u16) -> WeightedBackend {
        let mut frontend = service(Vec::new(), replicas);
        frontend.id = ServiceId(self.frontends.len() as u64 + 1);
        frontend.name = name(&format!("backend-{}", frontend.id.0));
        let mut target = BackendRef::named(frontend.name.clone(), port);
        target.resolved = Some(ResolvedBackend {
            frontend: frontend.id,
            port,
            is_direct: true,
            hostname: None,
        });
        self.frontends.push(frontend);
        target.into()
    }

    pub fn secret(&mut self, pem: &str) -> SecretRef {
        let id = DataId(self.secrets.len() as u64 + 1);
        let source = name(&format!("secret-{}", id.0));
        self.secrets.push(DataRecord {
            id,
            kind: DataKind::Secret,
            namespace: name("shop"),
            name: source.clone(),
            version: 1,
            data: Arc::new([("pem".to_string(), Bytes64(pem.into()))].into()),
            binary_keys: Vec::new(),
            labels: Default::default(),
            created_at: Timestamp(0),
        });
        SecretRef {
            id: Some(id),
            ..SecretRef::new(source)
        }
    }

    /// Applies the assignments, and returns the problems.
    pub fn apply(&self) -> Vec<String> {
        let table = self.rig.ingress.table().updated(SnapshotDelta {
            is_full: true,
            frontends: self.frontends.iter().cloned().map(Arc::new).collect(),
            routes: self.routes.iter().cloned().map(Arc::new).collect(),
            gateways: vec![Arc::new(self.gateway.clone())],
            secrets: self.secrets.iter().cloned().map(Arc::new).collect(),
            gateway_address: Some(Ipv4Addr::LOCALHOST.into()),
            ..SnapshotDelta::default()
        });
        let (certificates, problems) = Certificates::default().updated(table.snapshot());
        let applied = self.rig.ingress.apply(table, certificates);
        self.rig.runtime.block_on(applied).expect("workers are running");
        [problems, self.rig.ingress.problems()].concat()
    }

    pub fn socket(&self, protocol: Protocol, port: u16) -> Option<SocketAddr> {
        self.rig.ingress.gateway_socket(GATEWAY, protocol, port)
    }

    pub fn connect(&self, port: u16) -> TcpStream {
        connect(self.socket(Protocol::Tcp, port).expect("the port is bound"))
    }
}

pub fn connect(to: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(to).expect("the ingress listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.set_nodelay(true).expect("an option");
    stream
}

/// Sends a request, and returns the status and the body.
pub fn get(stream: &mut (impl Read + Write), host: &str) -> io::Result<(u16, String)> {
    exchange(stream, &format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n"))
}

pub fn exchange(stream: &mut (impl Read + Write), request: &str) -> io::Result<(u16, String)> {
    stream.write_all(request.as_bytes())?;
    stream.flush()?;
    let mut reader = BufReader::new(stream);
    let head = read_head(&mut reader)?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let body = String::from_utf8(read_body(&mut reader, &head)?).expect("text");
    Ok((head[9..12].parse().expect("a status"), body))
}

/// Serves each connection to a new port of a replica in a thread, and returns the port.
pub fn serve(replica: u64, handle: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static) -> u16 {
    let listener = TcpListener::bind((address(replica), 0)).expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let handle = Arc::new(handle);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let handle = Arc::clone(&handle);
            std::thread::spawn(move || handle(stream));
        }
    });
    port
}
