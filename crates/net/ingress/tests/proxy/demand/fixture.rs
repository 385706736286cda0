//! An ingress with one service, whose replicas pass their requests to the test.

use std::cell::Cell;
use std::io::{self, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use gantry_ingress::{Config, RouteReport};
use gantry_model::ServiceId;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::demand::{DemandPolicy, Flow};
use gantry_model::spec::{BackendRef, IngressRule, ResolvedBackend, WeightedBackend};

use crate::rig::{Client, Rig, TIMEOUT, address, read_body, read_head, rule, service, until};

/// Replicas up to this one listen from the start.
const REPLICAS: u64 = 3;

pub struct Fixture {
    pub rig: Rig,
    pub port: u16,
    pub rule: IngressRule,
    /// The frontends besides the service.
    pub others: Vec<FrontendAssignment>,
    sender: mpsc::Sender<Received>,
    received: mpsc::Receiver<Received>,
    /// The service's flow since the start.
    flow: Cell<Flow>,
}

/// A request at a replica.
pub struct Received {
    pub replica: u64,
    pub path: String,
    pub body: Vec<u8>,
    pub stream: TcpStream,
}

impl Received {
    pub fn respond(mut self, status: u16) {
        self.write(&format!(
            "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
        ));
    }

    pub fn write(&mut self, text: &str) {
        self.stream.write_all(text.as_bytes()).expect("the connection is open");
    }
}

impl Fixture {
    pub fn new(change: impl FnOnce(&mut Config)) -> Self {
        let (port, listeners) = loop {
            let first = TcpListener::bind((address(1), 0)).expect("the loopback has ports");
            let port = first.local_addr().expect("bound").port();
            let others: io::Result<Vec<_>> = (2..=REPLICAS)
                .map(|id| TcpListener::bind((address(id), port)))
                .collect();
            if let Ok(others) = others {
                break (port, std::iter::once(first).chain(others));
            }
        };
        let (sender, received) = mpsc::channel();
        let fixture = Self {
            rig: Rig::new(|config| {
                config.limits.connect_timeout = TIMEOUT;
                change(config);
            }),
            port,
            rule: rule("web", "/", port),
            others: Vec::new(),
            sender,
            received,
            flow: Cell::default(),
        };
        for (replica, listener) in (1..).zip(listeners) {
            fixture.serve(replica, listener);
        }
        fixture
    }

    /// Passes the requests on a socket to the test.
    pub fn serve(&self, replica: u64, listener: TcpListener) {
        let sender = self.sender.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let sender = sender.clone();
                std::thread::spawn(move || receive(replica, stream).and_then(|request| sender.send(request).ok()));
            }
        });
    }

    pub fn service(&self, replicas: &[u64], policy: Option<DemandPolicy>) -> FrontendAssignment {
        let mut service = service(vec![self.rule.clone()], replicas);
        service.demand = policy.map(Box::new);
        service
    }

    pub fn apply(&self, replicas: &[u64], policy: Option<DemandPolicy>) {
        let mut services = self.others.clone();
        services.push(self.service(replicas, policy));
        self.rig.apply(&services);
    }

    /// Adds the frontend 2 with the host `other` and replica 3, and returns it as a backend.
    pub fn add_other(&mut self, policy: Option<DemandPolicy>) -> WeightedBackend {
        let mut other = service(vec![rule("other", "/", self.port)], &[3]);
        other.id = ServiceId(2);
        other.name = "other".parse().expect("a name");
        other.demand = policy.map(Box::new);
        let mut target = BackendRef::named(other.name.clone(), self.port);
        target.resolved = Some(ResolvedBackend {
            frontend: other.id,
            port: self.port,
            is_direct: true,
            hostname: None,
        });
        self.others = vec![other];
        target.into()
    }

    /// Sends a request on a new connection.
    pub fn send(&self, request_line: &str, rest: &str) -> Client {
        let mut client = self.rig.client();
        client.send(&format!("{request_line} HTTP/1.1\r\nhost: web\r\n{rest}"));
        client
    }

    pub fn get(&self, path: &str) -> Client {
        self.send(&format!("GET {path}"), "\r\n")
    }

    /// Sends a request, and waits until it is in the queue.
    pub fn enqueue(&self, request_line: &str, rest: &str) -> Client {
        let before = self.flow().waiting;
        let client = self.send(request_line, rest);
        self.until_waiting(before + 1);
        client
    }

    pub fn until_waiting(&self, requests: u32) {
        until(&format!("{requests} requests wait"), || self.flow().waiting == requests);
    }

    /// Waits for the next request at any replica.
    pub fn next(&self) -> Received {
        self.received.recv_timeout(TIMEOUT).expect("a request at a replica")
    }

    pub fn try_next(&self) -> Option<Received> {
        self.received.try_recv().ok()
    }

    pub fn flow(&self) -> Flow {
        let mut flow = self.flow.get();
        flow.extend(&self.rig.ingress.take_demand().remove(&ServiceId(1)).unwrap_or_default());
        self.flow.set(flow);
        flow
    }

    pub fn report(&self) -> RouteReport {
        self.rig.report().routes.remove(0)
    }
}

fn receive(replica: u64, stream: TcpStream) -> Option<Received> {
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    let mut reader = BufReader::new(stream);
    let head = read_head(&mut reader).ok()??;
    Some(Received {
        replica,
        path: head.split(' ').nth(1)?.to_string(),
        body: read_body(&mut reader, &head).ok()?,
        stream: reader.into_inner(),
    })
}

pub fn status(client: &mut Client) -> u16 {
    client.response(false).expect("a response").status
}
