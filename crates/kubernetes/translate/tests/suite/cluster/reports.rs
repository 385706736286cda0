//! What agents report about containers that do not work, and the events that result.

use gantry_env::Env;
use gantry_kube_objects::Json;
use gantry_kube_translate::workloads::pods::replica_named;
use gantry_model::event::EventKind;
use gantry_model::object::Replica;
use gantry_model::phase::Observed;
use gantry_state::{NewEvent, Op, Transaction};

use super::Cluster;

impl Cluster {
    fn replica_of(&self, pod: &str) -> &Replica {
        replica_named(&self.state, "default", pod).expect("the pod exists")
    }

    /// Reports a status of a pod. The agent keeps it unless it changes the phase or the readiness.
    pub fn observe(&mut self, pod: &str, edit: impl FnOnce(&mut Observed)) {
        let replica = self.replica_of(pod);
        let mut observed = self.observed(replica, replica.observed.phase, replica.observed.ready);
        edit(&mut observed);
        let replica = replica.id;
        self.controller.report(vec![Op::Observe { replica, observed }]);
        self.settle();
    }

    /// Records an agent's warning about a pod.
    pub fn warn_about(&mut self, pod: &str, message: &str) {
        let event = NewEvent::new(self.replica_of(pod).reference(), EventKind::Warning, message);
        self.commit(&Transaction::new(self.env.now(), vec![Op::Record(event)]));
    }

    /// Lists the events of a type, such as `Pod/a BackOff: container main: exit code 1`.
    pub fn events(&self, kind: &str) -> Vec<String> {
        let events = self
            .list("Event")
            .into_iter()
            .filter(|event| event.text("type") == kind);
        let lines = events.map(|event| {
            let [kind, name, reason, message] =
                ["involvedObject.kind", "involvedObject.name", "reason", "message"].map(|path| event.text(path));
            format!("{kind}/{name} {reason}: {message}")
        });
        lines.collect()
    }
}
