//! Users of the Kubernetes API. They send the simulator's requests through the production translator.

use gantry_env::Seeded;
use gantry_model::MilliCpu;
use gantry_sim::kubernetes::{self, Request, Workload, api};

use super::World;

/// The garbage collectors must be done after this many steps.
const COLLECTOR_STEPS_MAX: usize = 50;

impl World {
    /// Creates one workload of each kind, and with some seeds a quota and a disruption budget.
    pub fn start_kubernetes(&mut self, seed: u64) {
        self.kubernetes_seed = Some(seed);
        self.write(gantry_sim::initial_objects(self.now));
        for request in kubernetes::initial_requests(seed) {
            assert!(self.request(&request), "refused: {request:?}");
        }
    }

    /// Returns whether the request is accepted.
    pub fn request(&mut self, request: &Request) -> bool {
        let env = Seeded::new(self.rng.next() | 1, self.now);
        let Ok(transaction) = api::decide(request, &self.state, &env) else {
            return false;
        };
        assert!(self.commit(transaction), "nothing is concurrent with {request:?}");
        self.collect_objects();
        true
    }

    /// Updates, scales or recreates a workload, or deletes or evicts pods.
    pub fn send_random_requests(&mut self, seed: u64) {
        for request in kubernetes::random_requests(seed, self.rng.next()) {
            self.request(&request);
        }
    }

    /// Runs the garbage collectors, which also manage the claims of StatefulSets.
    pub fn collect_objects(&mut self) {
        for _ in 0..COLLECTOR_STEPS_MAX {
            let env = Seeded::new(self.rng.next() | 1, self.now);
            let transaction = api::collect(&self.state, &env);
            if transaction.ops.is_empty() {
                return;
            }
            self.commit(transaction);
        }
        panic!("the garbage collectors do not converge: {:#?}", self.describe());
    }

    /// Makes room for every pod, and gives every workload a new template.
    pub fn repair_objects(&mut self) {
        self.broken.clear();
        for node in self.node_ids() {
            self.edit_node(node, |node| {
                node.facts.cpu = MilliCpu::cores(32);
                node.labels.insert("zone".to_string(), kubernetes::ZONE.to_string());
            });
        }
        // The nodes first report which pods they have stopped while they were down.
        self.rounds(1);
        for request in kubernetes::repairs(&self.state) {
            assert!(self.request(&request), "refused: {request:?}");
        }
    }

    /// Asserts that every workload has the pods that it asks for, that every Job has ended, and that nothing is left to do.
    pub fn assert_objects_converged(&mut self) {
        assert_eq!(
            kubernetes::unfulfilled_workload(&self.state),
            None,
            "{:#?}",
            self.describe()
        );
        for id in self.service_ids() {
            let service = self.state.service(id).expect("just listed");
            let is_done = match Workload::of(&service.spec) {
                Some(Workload::Job) => service.job.ended.is_some(),
                _ => gantry_reconcile::converged(&self.state, id).done,
            };
            assert!(is_done, "{}: {:#?}", service.object(), self.describe());
            let plan = self.plan(id);
            assert!(plan.is_empty() && plan.wake_at.is_none(), "{plan:?}");
        }
    }
}
