//! Finds the routes, gateways, secrets and frontends whose assignments a change may affect because of ingress rules.
//!
//! **Invariant:** the work depends on the changed object and on those that refer to it, not on the number of routes.

use std::collections::BTreeSet;

use gantry_model::ServiceId;
use gantry_model::assignment::AssignmentKey;
use gantry_model::object::DataRecord;
use gantry_state::{Change, Claimant, Frontend, Object, State};

use super::default_certificate;
use super::ingress_index::{IngressIndex, key_of};
use super::overlaps::twins;
use super::routes::secret_version;

/// What a batch of changes may affect. Every method takes the states before and after the batch.
#[derive(Debug, Default)]
pub struct IngressChanges {
    /// Routes and gateways.
    pub stored: BTreeSet<AssignmentKey>,
    /// Versions of secrets that the ingress may have started or ceased to need.
    pub secrets: BTreeSet<AssignmentKey>,
    /// Services whose own rules may resolve differently.
    pub services: BTreeSet<ServiceId>,
    /// Frontends that may have gained their first rule or lost their last.
    pub frontends: BTreeSet<ServiceId>,
}

impl IngressChanges {
    /// Notes any change.
    pub fn note(&mut self, states: [&State; 2], index: &IngressIndex, change: &Change) {
        let objects = [change.before.as_deref(), change.after.as_deref()];
        if let [Some(Object::Data(data)), _] | [_, Some(Object::Data(data))] = objects {
            self.note_data(states, index, data);
        }
        let sides = objects.map(|object| Claimant::of(object?));
        if sides.iter().any(Option::is_some) {
            self.note_rules(states, index, sides);
            self.note_frontend(states, sides.map(|side| side?.frontend()));
        }
    }

    /// Notes the users of the default certificate, if the batch has renewed it or changed its setting.
    pub fn note_default_certificate(&mut self, states: [&State; 2]) {
        let settings = states.map(default_certificate::setting);
        let versions = states.map(default_certificate::version);
        if settings[0] == settings[1] && versions[0] == versions[1] {
            return;
        }
        self.secrets
            .extend(versions.into_iter().flatten().map(AssignmentKey::Data));
        for claimant in states[1].all_claimants() {
            let is_allowed = settings
                .iter()
                .flatten()
                .any(|setting| setting.allows(claimant.namespace));
            if is_allowed && claimant.live_rules().next().is_some() {
                match key_of(claimant) {
                    Some(key) => self.stored.insert(key),
                    None => self.services.insert(claimant.id),
                };
            }
        }
    }

    /// Routes and gateways use the newest version of a secret.
    fn note_data(&mut self, states: [&State; 2], index: &IngressIndex, data: &DataRecord) {
        let mut users = index.users(data).peekable();
        if users.peek().is_some() {
            let newest = states.map(|state| state.data_named(data.kind, &data.namespace, &data.name));
            let versions = newest.into_iter().flatten();
            self.secrets
                .extend(versions.map(|record| AssignmentKey::Data(record.id)));
            self.stored.extend(users);
        }
    }

    /// Notes the change of the object that has rules or listeners.
    fn note_rules(&mut self, states: [&State; 2], index: &IngressIndex, sides: [Option<Claimant<'_>>; 2]) {
        let claimants = || sides.into_iter().flatten();
        self.stored.extend(claimants().filter_map(key_of));
        let [old_rules, new_rules] = sides.map(|side| side.into_iter().flat_map(Claimant::live_rules));
        let [old_secrets, new_secrets] = sides.map(|side| side.into_iter().flat_map(Claimant::secrets));
        let [old_place, new_place] = sides.map(|side| side.map(|side| (side.attachments(), side.is_deleting())));
        if old_place == new_place && old_rules.eq(new_rules) && old_secrets.eq(new_secrets) {
            return;
        }
        for claimant in claimants() {
            for state in states {
                let versions = claimant
                    .secrets()
                    .filter_map(|secret| secret_version(state, claimant, secret));
                self.secrets.extend(versions.map(AssignmentKey::Data));
            }
            self.note_twins(states[1], claimant);
        }
        let [old_names, new_names] = sides.map(|side| {
            side.into_iter()
                .flat_map(Claimant::named_frontends)
                .collect::<BTreeSet<_>>()
        });
        for (namespace, name) in old_names.symmetric_difference(&new_names) {
            let frontend = states[1].frontend_named(namespace, name);
            self.frontends.extend(frontend.map(|frontend| frontend.id));
        }
        if claimants().any(|claimant| claimant.rules().next().is_some()) {
            // It may take over a rule that a service retains for an outgoing revision.
            self.services.extend(index.retaining());
        }
    }

    /// Notes the rules that name a frontend or one of its aliases, if the name now resolves differently.
    fn note_frontend(&mut self, states: [&State; 2], sides: [Option<Frontend<'_>>; 2]) {
        let [before, after] = sides.map(|side| {
            side.map(|frontend| {
                // Nodes map the ports of other frontends themselves.
                let alias = frontend.external_name.map(|name| (name, frontend.vip_ports));
                (frontend.id, frontend.endpoint_mode, alias)
            })
        });
        if before == after {
            return;
        }
        let mut names = BTreeSet::new();
        for frontend in sides.into_iter().flatten() {
            names.insert((frontend.namespace, frontend.name));
            let aliases = states.into_iter().flat_map(|state| state.aliases_of(frontend));
            names.extend(aliases.map(|alias| (alias.namespace, alias.name)));
        }
        for (namespace, name) in names {
            for claimant in states[1].routes_naming(namespace, name) {
                match key_of(claimant) {
                    Some(key) => self.stored.insert(key),
                    None => self.services.insert(claimant.id),
                };
                self.note_twins(states[1], claimant);
            }
        }
    }

    /// Notes the routes, and the services being deleted, that may start or cease to yield to this one.
    fn note_twins(&mut self, state: &State, claimant: Claimant<'_>) {
        let others = claimant.rules().flat_map(|rule| twins(state, claimant, rule));
        self.stored.extend(others.filter_map(key_of));
        let same = claimant.default_rules().flat_map(|rule| state.claimants_of_route(rule));
        self.services
            .extend(same.filter(|other| other.is_deleting()).map(|other| other.id));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use gantry_model::id_map::mix;
    use gantry_model::object::{
        ClusterConfig, ClusterRecord, IngressRole, LABEL_INGRESS, Node, NodeFacts, RootCertificate, Service,
    };
    use gantry_model::resource::{DataObject, Resource, Spec};
    use gantry_model::{DataId, NodeId, Timestamp};
    use gantry_state::{Key, Op, Outcome, Transaction};
    use serde_json::{Value, from_value, json};

    use super::super::{AssignmentDelta, NodeSet, SharedAssignments, Subscriptions};
    use super::*;

    const HERE: NodeId = NodeId(1);

    fn node(runs_ingress: bool) -> Op {
        let node = json!({
            "id": HERE, "name": "alpha", "address": "10.0.0.1:7601", "status": "ready", "subnet": "10.1.1.0/24", "status_since": 0,
            "joined_at": 0, "facts": NodeFacts::default(), "labels": { LABEL_INGRESS: runs_ingress.to_string() },
        });
        Op::put(from_value::<Node>(node).expect("a node"))
    }

    /// Makes one of the secrets the default certificate.
    fn share(secret: u64, allows_all: bool) -> Op {
        let setting = json!({
            "namespace": "shop", "secret": format!("o{secret}"), "allowed_namespaces": [], "allows_all": allows_all,
        });
        Op::put(Object::from(ClusterRecord {
            name: "test".to_string(),
            created_at: Timestamp(1),
            keys: Default::default(),
            root: RootCertificate {
                certificate_pem: String::new(),
                key_pem: String::new(),
            },
            config: ClusterConfig {
                default_certificate: Some(from_value(setting).expect("a setting")),
                ..ClusterConfig::default()
            },
            subnets_allocated: 0,
            last_backup_at: None,
            recovery: None,
            tunnels: Default::default(),
        }))
    }

    /// Writes a service whose rule names another frontend, and has no credential or one of three kinds.
    fn service(frontend: u64, credential: u64) -> Op {
        let mut rule = json!({
            "host": "h0.test", "path": "/", "backends": [{ "target": { "frontend": format!("o{frontend}"), "port": 80 } }],
        });
        let token = json!([{ "name": "token", "value": "hunter2" }]);
        match credential {
            0 => rule["protections"] = json!({ "basic": { "users": ["ann:hunter2"] } }),
            1 => rule["conditions"] = json!({ "headers": token }),
            2 => rule["conditions"] = json!({ "query": token }),
            _ => {}
        }
        let template = json!({ "containers": [{ "name": "main", "spec": { "image": "i" } }] });
        let service = json!({
            "id": ServiceId(1), "namespace": "shop", "name": "web", "revision": 1, "created_at": 1, "updated_at": 1,
            "spec": { "mode": { "replicated": { "replicas": 1 } }, "template": template, "ingress": [rule] },
        });
        Op::put(from_value::<Service>(service).expect("a service"))
    }

    /// Writes or deletes one of a few objects that refer to each other, or changes whether the node runs the ingress.
    fn random_op(state: &State, index: u64) -> Op {
        let mut random = mix(index);
        let mut choose = |count: u64| {
            random = mix(random + 1);
            random % count
        };
        let parse = |spec: Value| from_value::<Spec>(spec).expect("a spec");
        let tls = json!({ "secret": { "source": format!("o{}", choose(3)) } });
        let spec = match choose(9) {
            0 if choose(3) == 0 => return share(choose(4), choose(3) > 0),
            0 => return node(choose(3) > 0),
            1 | 2 => Spec::Secret(DataObject {
                version: Some(DataId(index)),
                ..DataObject::default()
            }),
            3 | 4 => {
                let alias = (choose(3) == 0).then(|| format!("o{}.shop.svc.cluster.local", choose(3)));
                parse(json!({ "frontend": { "selector": {}, "networks": [], "external_name": alias } }))
            }
            5 if choose(2) == 0 => return service(choose(3), choose(5)),
            5 => {
                let listener =
                    json!({ "name": "https", "port": 443, "protocol": "https", "host": "*", "certificates": [tls] });
                parse(json!({ "gateway": { "listeners": [listener] } }))
            }
            _ => {
                let backend = json!({ "target": { "frontend": format!("o{}", choose(3)), "port": 80 } });
                let rule = json!({
                    "host": format!("h{}.test", choose(2)), "path": "/", "backends": [backend], "tls": tls,
                    "conditions": { "headers": [{ "name": "x-token", "value": "hunter2" }] },
                });
                parse(json!({ "route": { "rules": [rule] } }))
            }
        };
        let name = format!("o{}", choose(3)).parse().expect("a name");
        let mut resource = Resource::new("shop".parse().ok(), name, spec);
        match state.resource(&resource.key()) {
            Some(_) if choose(3) == 0 => return Op::Delete(Key::Resource(resource.key())),
            Some(stored) => resource.metadata = stored.metadata.clone(),
            None => resource.metadata.uid.0 = index,
        }
        Op::put(resource)
    }

    fn hashes(delta: &AssignmentDelta) -> BTreeMap<AssignmentKey, u64> {
        let put = delta.assignments().map(|hashed| hashed.assignment.key());
        let changed = delta
            .change
            .iter()
            .map(|(change, _)| AssignmentKey::Frontend(change.id));
        put.chain(changed).zip(delta.hashes()).collect()
    }

    #[test]
    fn late_and_batched_deltas_give_only_an_ingress_node_the_current_routes_and_keys() {
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), vec![share(0, true), node(true)]));
        let full = |state: &State| NodeSet::full(state, &mut SharedAssignments::of(state), (HERE, None), 1);
        let mut subscriptions = Subscriptions::of(state.clone());
        subscriptions.open(HERE);
        let (mut set, first) = full(&state);
        let mut held = hashes(&first);
        let mut batch = Vec::new();
        let mut most = 0;
        let mut redacted_routes = 0;
        for index in 2..3_000 {
            let transaction = Transaction::new(Timestamp(index), vec![random_op(&state, index)]);
            let (outcome, changes) = state.apply(index, 1, &transaction);
            assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
            batch.extend(changes);
            let delay = mix(index * 7) % 4;
            if delay > 0 {
                subscriptions.changed(state.clone(), &std::mem::take(&mut batch));
            }
            if delay < 2 {
                continue;
            }
            let pending = subscriptions.take(HERE);
            let (current, shared) = subscriptions.parts();
            if let Some(delta) = set.refresh(current, shared, pending) {
                held.extend(hashes(&delta));
                held.retain(|key, _| !delta.remove.contains(key));
            }
            let (_, expected) = full(&state);
            assert_eq!(held, hashes(&expected), "step {index}");
            let mut private = held.range(AssignmentKey::Data(DataId(0))..).count();
            let role = super::super::ingress::role_of(&state, HERE);
            if role == IngressRole::Draining {
                let routes = held.keys().filter(|key| matches!(key, AssignmentKey::Route(_))).count();
                private -= routes;
                redacted_routes += routes;
            }
            if role != IngressRole::Serving {
                assert!(
                    private == 0 && !format!("{expected:?}").contains("hunter2"),
                    "step {index}"
                );
            }
            most = most.max(private);
        }
        assert!(most > 6, "the node must once have secrets, routes and gateways");
        assert!(redacted_routes > 0, "the node must once drain");
    }
}
