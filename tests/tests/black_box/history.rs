//! Checks that reads and writes through any of three servers are linearizable while leaders are killed and partitioned.
//!
//! Each register is a node label. Each server is called from its own host, so that a partitioned server still receives
//! requests and must not serve stale data.

use std::collections::BTreeMap;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;

use gantry_linearizable::{Call, History};
use gantry_tests::{Cluster, ClusterSpec, Lab, machine_ms};
use serde_json::Value;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 3,
    agents: 1,
    lease_s: 5,
};

/// Number of registers. The linearizability checker handles at most 128 calls per register.
const REGISTERS: usize = 6;
/// Total number of calls.
const CALLS: usize = 600;
const _: () = assert!(CALLS.div_ceil(REGISTERS) <= 128);
/// Concurrent calls per server.
const CALLERS_PER_SERVER: usize = 2;

/// Faults to inject, each after the given number of completed calls.
const FAULTS: [(usize, Fault); 6] = [
    (100, Fault::KillLeader),
    (180, Fault::Restart),
    (260, Fault::DisconnectLeader),
    (360, Fault::Heal),
    (420, Fault::KillLeader),
    (500, Fault::Restart),
];

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillLeader,
    Restart,
    DisconnectLeader,
    Heal,
}

/// A completed call.
struct CompletedCall {
    server: String,
    call: Call,
    at_ms: u64,
    output: Output,
}

struct Run<'a> {
    cluster: &'a Cluster,
    history: History,
    begun: usize,
    /// Each call's register, and whether it is a read.
    call_info: BTreeMap<Call, (usize, bool)>,
    /// Numbers of successful writes and reads.
    succeeded: [usize; 2],
    /// The host that was last killed or disconnected.
    victim: String,
}

#[test]
fn calls_are_linearizable() {
    let cluster = Cluster::start(SHAPE);
    let mut run = Run {
        cluster: &cluster,
        history: History::default(),
        begun: 0,
        call_info: BTreeMap::new(),
        succeeded: [0; 2],
        victim: String::new(),
    };
    let (sender, receiver) = mpsc::channel();
    for server in cluster.servers().iter().cycle().take(3 * CALLERS_PER_SERVER) {
        run.begin(server, &sender);
    }
    let mut fault = FAULTS.into_iter().peekable();
    for completed in 1..=CALLS {
        let outcome = receiver.recv().expect("calls are in flight");
        let server = run.end(outcome);
        if run.begun < CALLS {
            run.begin(&server, &sender);
        }
        if let Some((_, what)) = fault.next_if(|(after, _)| *after <= completed) {
            run.inject(what);
        }
    }
    let [writes, reads] = run.succeeded;
    println!("FIGURE history: {writes} writes and {reads} reads of {CALLS} calls succeeded");
    assert!(
        writes > CALLS / 6 && reads > CALLS / 6,
        "too few successful calls for a meaningful check"
    );
    if let Some((register, calls)) = run.history.find_violation() {
        panic!("the history of register {register} is not linearizable: {calls:#?}");
    }
}

impl Run<'_> {
    /// Starts a call to a server from its own host. Two in five calls are writes.
    fn begin(&mut self, server: &str, sender: &mpsc::Sender<CompletedCall>) {
        let number = self.begun;
        self.begun += 1;
        let register = (number / REGISTERS + number) % REGISTERS;
        let is_read = number % 5 > 1;
        let written = (!is_read).then_some(number as u64);
        let address = format!("{}:7600", Lab::address(server));
        let label = format!("register{register}={number}");
        let arguments: &[&str] = match is_read {
            true => &["node", "inspect", "h4", "-o", "json"],
            false => &["node", "update", "h4", "--label-add", &label],
        };
        let mut command = self
            .cluster
            .command(server, &[&["--server", &address], arguments].concat());
        let call = self.history.invoke(machine_ms(), register, written);
        self.call_info.insert(call, (register, is_read));
        let sender = sender.clone();
        let server = server.to_string();
        std::thread::spawn(move || {
            let output = outcome(&mut command);
            let at_ms = machine_ms();
            // The receiver is gone only if the test has already failed.
            let _ = sender.send(CompletedCall {
                server,
                call,
                at_ms,
                output,
            });
        });
    }

    /// Records a call's result and returns its server. A failed call may have taken effect, or may still do so.
    fn end(&mut self, completed: CompletedCall) -> String {
        let (register, is_read) = self.call_info[&completed.call];
        if completed.output.status.success() {
            self.succeeded[usize::from(is_read)] += 1;
            let value = is_read.then(|| value(&completed.output.stdout, register)).flatten();
            self.history.complete(completed.at_ms, completed.call, value);
        }
        completed.server
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::KillLeader => {
                self.victim = self.cluster.leader();
                self.cluster.process("server", &self.victim).kill();
            }
            Fault::Restart => self.cluster.start_server(&self.victim),
            Fault::DisconnectLeader => {
                self.victim = self.cluster.leader();
                self.cluster.lab.disconnect(&self.victim);
            }
            Fault::Heal => self.cluster.lab.reconnect(&self.victim),
        }
    }
}

fn outcome(command: &mut Command) -> Output {
    command.stdin(Stdio::null()).output().expect("gantry can be run")
}

/// Extracts a register's value from `node inspect` output; `None` before its first write.
fn value(printed: &[u8], register: usize) -> Option<u64> {
    let nodes: Value = serde_json::from_slice(printed).expect("inspect prints JSON");
    let node = if nodes.is_array() { &nodes[0] } else { &nodes };
    assert_eq!(node["name"], "h4", "{nodes}");
    node["labels"][format!("register{register}")].as_str()?.parse().ok()
}
