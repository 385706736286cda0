//! The routing table, built from the node's assignments and looked up by host and path.
//!
//! **Invariant:** building it is pure. The same services yield the same table on every node.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};

use gantry_dialer::AddressPolicy;
use gantry_model::ReplicaId;
use gantry_model::assignment::{FrontendAssignment, PreviousRoute};
use gantry_model::cluster_network::is_cluster_name;
use gantry_model::spec::{HostPattern, IngressRule, PathPattern};

/// A rule and its backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The service, such as `shop/web`.
    pub service: String,
    /// The rule.
    pub rule: IngressRule,
    /// The replicas that may receive requests.
    pub backends: Vec<Backend>,
    /// If set, the only backend is this host outside the cluster, and has only the port of its address.
    pub external_name: Option<String>,
    /// The percentage of requests for canary backends, or `None` without a canary.
    pub canary_percent: Option<u32>,
}

/// A replica and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    /// The replica.
    pub replica: ReplicaId,
    /// Its listen address.
    pub address: SocketAddr,
    /// Whether it runs the canary revision.
    pub is_canary: bool,
}

/// All routes of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    routes: Vec<Route>,
    /// Route indexes per host, in order of precedence.
    exact: HashMap<String, Vec<usize>>,
    /// The same for wildcard hosts, keyed by the parent domain.
    wildcard: HashMap<String, Vec<usize>>,
    any: Vec<usize>,
    /// ACME challenge responses by host and token.
    challenges: HashMap<(String, String), String>,
    /// Where external names may lead. Without it, they lead nowhere.
    pub address_policy: Option<AddressPolicy>,
}

/// Path prefix of ACME HTTP-01 challenges (RFC 8555, 8.3).
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

impl Table {
    /// Builds the table from the node's services.
    pub fn of<'a>(services: impl IntoIterator<Item = &'a FrontendAssignment>) -> Self {
        let mut table = Self::default();
        for service in services {
            table.routes.extend(routes(service));
            let Some(ingress) = &service.ingress else { continue };
            for (token, answer) in &ingress.challenges {
                for rule in &ingress.rules {
                    if let HostPattern::Exact(host) = &rule.host {
                        table.challenges.insert((host.clone(), token.clone()), answer.clone());
                    }
                }
            }
        }
        for (index, route) in table.routes.iter().enumerate() {
            let list = match &route.rule.host {
                HostPattern::Exact(host) => table.exact.entry(host.clone()).or_default(),
                HostPattern::Wildcard(parent) => table.wildcard.entry(parent.clone()).or_default(),
                HostPattern::Any => &mut table.any,
            };
            list.push(index);
        }
        let lists = table.exact.values_mut().chain(table.wildcard.values_mut());
        for list in lists.chain([&mut table.any]) {
            list.sort_by_key(|index| table.routes.get(*index).map(precedence));
        }
        table
    }

    /// Returns all routes.
    #[must_use]
    pub fn routes(&self) -> &[Route] {
        &self.routes
    }

    /// Returns whether any route needs HTTPS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.routes.iter().any(|route| route.rule.tls.is_some())
    }

    /// Returns the response to a pending ACME challenge of a service that routes the host. A service chooses its CA and so its tokens,
    /// and could otherwise obtain a certificate for any host of the cluster.
    #[must_use]
    pub fn challenge(&self, host: &str, path: &str) -> Option<&str> {
        let token = path.strip_prefix(CHALLENGE_PATH)?;
        let key = (host.to_string(), token.to_string());
        self.challenges.get(&key).map(String::as_str)
    }

    /// Finds the route for a path and a lower-case host without port. The most specific host with a matching path wins;
    /// among its rules, an exact path comes first and then the longest prefix.
    #[must_use]
    pub fn find(&self, host: &str, path: &str) -> Option<usize> {
        let parent = host.split_once('.').filter(|(label, _)| !label.is_empty());
        let lists = [
            self.exact.get(host),
            parent.and_then(|(_, parent)| self.wildcard.get(parent)),
            Some(&self.any),
        ];
        let mut candidates = lists.into_iter().flatten().flatten().copied();
        candidates.find(|index| {
            let route = self.routes.get(*index);
            route.is_some_and(|route| route.rule.path.matches(path))
        })
    }
}

/// Returns a sort key. Smaller keys take precedence.
fn precedence(route: &Route) -> (bool, std::cmp::Reverse<usize>) {
    match &route.rule.path {
        PathPattern::Exact(path) => (false, std::cmp::Reverse(path.len())),
        PathPattern::Prefix(path) => (true, std::cmp::Reverse(path.len())),
    }
}

/// Returns the host outside the cluster that the frontend's rules lead to.
pub(crate) fn external_name(service: &FrontendAssignment) -> Option<&str> {
    service.external_name.as_deref().filter(|name| !is_cluster_name(name))
}

fn routes(service: &FrontendAssignment) -> impl Iterator<Item = Route> + '_ {
    let ingress = service.ingress.as_ref();
    let rules = ingress.into_iter().flat_map(|ingress| &ingress.rules);
    rules.enumerate().map(move |(index, rule)| {
        let split = ingress.and_then(|ingress| ingress.split.as_ref());
        let earlier = move |rule: usize, replica: ReplicaId| {
            let mut earlier = ingress.into_iter().flat_map(|ingress| &ingress.earlier);
            let is_match = |previous: &&PreviousRoute| (previous.rule, previous.replica) == (rule, replica);
            earlier.find(is_match).map(|previous| previous.port)
        };
        let backends = rule.port.into_iter().flat_map(|port| {
            service.endpoints.iter().filter_map(move |endpoint| {
                let port = earlier(index, endpoint.replica).unwrap_or(Some(port))?;
                Some(Backend {
                    replica: endpoint.replica,
                    address: SocketAddr::from((endpoint.address, port)),
                    is_canary: split.is_some_and(|split| split.replicas.contains(&endpoint.replica)),
                })
            })
        });
        let external_name = external_name(service);
        let external = external_name.and(rule.port).map(|port| Backend {
            replica: ReplicaId(service.id.0),
            address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)),
            is_canary: false,
        });
        Route {
            service: format!("{}/{}", service.namespace, service.name),
            rule: rule.clone(),
            backends: external.map_or_else(|| backends.collect(), |backend| vec![backend]),
            external_name: external_name.map(str::to_string),
            canary_percent: split.map(|split| split.percent),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::assignment::{Endpoint, FrontendIngress, TrafficSplit};
    use gantry_model::object::Slot;
    use gantry_model::{NodeId, ServiceId};

    fn service(id: u64, name: &str, rules: &[(&str, &str)]) -> FrontendAssignment {
        let rule = |(host, path): &(&str, &str)| {
            let host = host.parse().expect("a host");
            let path = path.parse().expect("a path");
            IngressRule::new(host, path, Some(80))
        };
        let endpoint = |replica: u64| Endpoint {
            earlier_ports: Default::default(),
            replica: ReplicaId(replica),
            node: NodeId(1),
            address: [10, 0, 0, u8::try_from(replica).expect("small")].into(),
            slot: Slot::Index(1),
        };
        let mut service: FrontendAssignment = serde_json::from_value(serde_json::json!({
            "id": ServiceId(id), "namespace": "shop", "name": name, "endpoint_mode": "vip",
        }))
        .expect("a service");
        service.endpoints = vec![endpoint(1), endpoint(2)];
        service.ingress = Some(FrontendIngress {
            rules: rules.iter().map(rule).collect(),
            split: Some(TrafficSplit {
                percent: 10,
                replicas: vec![ReplicaId(2)],
            }),
            is_counted: false,
            challenges: [("token".to_string(), "answer".to_string())].into(),
            earlier: Vec::new(),
        });
        service
    }

    #[test]
    fn most_specific_rule_wins_in_any_order() {
        let mut services = vec![
            service(1, "all", &[("*", "/")]),
            service(2, "below", &[("*.example.com", "/"), ("*.example.com", "/api")]),
            service(
                3,
                "shop",
                &[("shop.example.com", "/api"), ("shop.example.com", "=/api")],
            ),
            service(4, "deep", &[("shop.example.com", "/api/v1")]),
        ];
        for _ in 0..services.len() {
            services.rotate_left(1);
            let table = Table::of(&services);
            let found = |host: &str, path: &str| {
                let route = table.find(host, path).and_then(|index| table.routes().get(index))?;
                Some((route.service.clone(), route.rule.path.to_string()))
            };
            for (host, path, service, rule) in [
                ("shop.example.com", "/api", "shop/shop", "=/api"),
                ("shop.example.com", "/api/x", "shop/shop", "/api"),
                ("shop.example.com", "/api/v1/x", "shop/deep", "/api/v1"),
                ("shop.example.com", "/other", "shop/below", "/"),
                ("a.example.com", "/api", "shop/below", "/api"),
                ("example.com", "/", "shop/all", "/"),
                ("", "/", "shop/all", "/"),
            ] {
                assert_eq!(
                    found(host, path),
                    Some((service.to_string(), rule.to_string())),
                    "{host}{path}"
                );
            }
        }
        assert_eq!(Table::of(&services[..0]).find("a", "/"), None);
    }

    #[test]
    fn backends_are_the_endpoints_at_the_port_of_the_rule() {
        let table = Table::of(&[service(1, "web", &[("*", "/")])]);
        let route = &table.routes()[0];
        let seen: Vec<_> = route
            .backends
            .iter()
            .map(|backend| (backend.address.to_string(), backend.is_canary))
            .collect();
        assert_eq!(
            seen,
            [("10.0.0.1:80".to_string(), false), ("10.0.0.2:80".to_string(), true)]
        );
        assert_eq!(route.canary_percent, Some(10));
    }

    #[test]
    fn earlier_revision_replicas_use_their_own_ports() {
        let mut web = service(1, "web", &[("*", "/"), ("*", "/api")]);
        let earlier = |rule, port| PreviousRoute {
            replica: ReplicaId(1),
            rule,
            port,
        };
        web.ingress.as_mut().expect("service has rules").earlier = vec![earlier(0, None), earlier(1, Some(8080))];
        let table = Table::of(&[web]);
        let ports = |path: &str| -> Vec<u16> {
            let route = table.routes().iter().find(|route| route.rule.path.to_string() == path);
            let backends = &route.expect("a route").backends;
            backends.iter().map(|backend| backend.address.port()).collect()
        };
        assert_eq!((ports("/"), ports("/api")), (vec![80], vec![8080, 80]));
    }

    #[test]
    fn acme_challenge_is_served_only_for_the_hosts_of_its_service() {
        let table = Table::of(&[service(1, "web", &[("a.test", "/api")])]);
        let pending = "/.well-known/acme-challenge/token";
        assert_eq!(table.challenge("a.test", pending), Some("answer"));
        assert_eq!(table.challenge("b.test", pending), None);
        for path in [
            "/.well-known/acme-challenge/other",
            "/.well-known/acme-challenge/",
            "/token",
        ] {
            assert_eq!(table.challenge("a.test", path), None, "{path}");
        }
    }
}
