//! Finds the ports, networks, endpoints, ingress hosts, authentication services, file shares, existing volumes, priorities and process limits that affect other namespaces, which
//! only an administrator assigns.
//!
//! They give no access to a node, so as in Kubernetes no Pod Security level forbids them, and an editor keeps what an object has.
//!
//! **Invariant:** a description has every value that the assignment covers, because a write may keep those that are described alike.
//! **Invariant:** as in `pod_security`, structs are destructured without `..`.

use std::collections::BTreeSet;

use gantry_model::Name;
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::limits::PIDS_UNPRIVILEGED_MAX;
use gantry_model::object::Node;
use gantry_model::resource::{FrontendSpec, Isolation, ListedEndpoint, TrafficPolicy};
use gantry_model::spec::{
    ForwardAuth, HostPattern, IngressRule, LabelAffinity, Mount, MountKind, NetworkAttachment, PortMapping, PortMode,
    PortSpec, Protections, Protocol, ServiceAffinityRule, ServiceSpec, UserNamespace, VolumeDevice,
};
use gantry_reconcile::claims::AddressAllocator;
use gantry_state::{Claimant, Source, State};

use super::{isolation, ownership};
use crate::admission::networking::hosts;

/// The first port that a process can bind without privileges.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// The default size of a user namespace. A larger one could use up a node's IDs, which isolated namespaces need.
const USER_IDS_UNPRIVILEGED_MAX: u32 = 65_536;

/// The file systems that the kernel mounts from a file server, whatever the source is.
const SHARE_FILE_SYSTEMS: [&str; 4] = ["cifs", "nfs", "nfs4", "smb3"];

/// The names of the loopback addresses in the `/etc/hosts` of common distributions, with any domain.
const LOOPBACK_NAMES: [&str; 5] = ["localhost", "localhost4", "localhost6", "ip6-localhost", "ip6-loopback"];

/// Returns whether a pattern has a host with which clients reach a machine rather than a site: a loopback name, an IP address, or the
/// name of a node.
#[must_use]
pub fn names_machine(state: &State, pattern: &HostPattern) -> bool {
    let host = pattern.to_string();
    let last_label = host.rsplit('.').next().unwrap_or(&host);
    // As in the URL Standard, a host that ends in a number is an IPv4 address, such as `127.1`.
    let is_address = last_label.starts_with("0x") || last_label.bytes().all(|byte| byte.is_ascii_digit());
    // RFC 6761 reserves the domain `localhost` too.
    let is_loopback = LOOPBACK_NAMES.contains(&first_label(&host)) || last_label == "localhost";
    let is_named_by = |node: &Node| {
        let advertised = node.address.rsplit_once(':').map_or("", |(advertised, _)| advertised);
        let names = [node.name.as_str(), first_label(&node.name), advertised];
        names.iter().any(|name| pattern.matches(&name.to_ascii_lowercase()))
    };
    is_address || is_loopback || state.nodes().any(is_named_by)
}

fn first_label(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

/// Returns whether a volume is the share of a file server. The option `bind` makes any type a directory of the node.
pub(super) fn is_file_share(device: &VolumeDevice) -> bool {
    SHARE_FILE_SYSTEMS.contains(&device.kind.as_str()) && !device.is_bind()
}

/// Describes each reserved setting of a service.
pub(super) fn of_service(state: &State, namespace: &Name, spec: &ServiceSpec) -> Vec<String> {
    let mut finder = Finder::new(state, namespace);
    if spec.placement.priority > 0 {
        finder.found.push(format!("priority {}", spec.placement.priority));
    }
    // It keeps the replicas of other namespaces off nodes.
    for affinity in &spec.placement.label_affinity {
        if affinity.rule == ServiceAffinityRule::AntiAffinity && !affinity.is_local() {
            finder.found.push(describe_anti_affinity(affinity));
        }
    }
    for container in spec.template.all() {
        for mount in &container.spec.mounts {
            finder.mount(mount);
        }
        if let UserNamespace::Auto { size: Some(size) } = container.spec.userns
            && size > USER_IDS_UNPRIVILEGED_MAX
        {
            let name = &container.name;
            finder.found.push(format!(
                "more than {USER_IDS_UNPRIVILEGED_MAX} user IDs ({size}) in container {name}"
            ));
        }
        if let Some(limit) = container
            .resources
            .pids_limit
            .filter(|limit| *limit > PIDS_UNPRIVILEGED_MAX)
        {
            let name = &container.name;
            finder.found.push(format!(
                "more than {PIDS_UNPRIVILEGED_MAX} processes ({limit}) in container {name}"
            ));
        }
    }
    for volume in ownership::volumes(namespace, spec) {
        if ownership::is_foreign_volume(state, namespace, &volume) {
            finder.found.push(format!(
                "volume '{volume}', which was created or last used outside the namespace"
            ));
        }
    }
    for port in &spec.ports {
        finder.port(port);
    }
    for (key, attachment) in spec.networks.iter() {
        finder.network(key, attachment);
    }
    for rule in &spec.ingress {
        finder.ingress(rule, true);
    }
    finder.found
}

fn describe_anti_affinity(affinity: &LabelAffinity) -> String {
    let LabelAffinity {
        selector,
        namespaces,
        namespace_selector,
        within,
        rule: _,
    } = affinity;
    let listed = namespaces.iter().map(Name::to_string);
    let selected = namespace_selector
        .iter()
        .map(|text| format!("those with labels {text:?}"));
    let reached = listed.chain(selected).collect::<Vec<_>>().join(", ");
    let domain = within.as_ref().map(|key| format!(" within {key}")).unwrap_or_default();
    format!("anti-affinity to labels {selector:?}{domain} in other namespaces ({reached})")
}

/// Describes each reserved setting of a stored frontend, route or gateway.
#[must_use]
pub fn of_claimant(state: &State, claimant: Claimant<'_>) -> Vec<String> {
    let mut finder = Finder::new(state, claimant.namespace);
    if let Source::Frontend(FrontendSpec {
        networks,
        published,
        endpoints,
        ports,
        traffic,
        // These affect only connections to replicas of the namespace.
        selector: _,
        endpoint_mode: _,
        balance: _,
        includes_unready: _,
        external_name,
        // Derived from the other fields.
        status: _,
    }) = claimant.source
    {
        published.iter().for_each(|port| finder.port(port));
        finder.traffic(traffic, ports);
        // The ingress connects to it from a node's network.
        let leaves_namespace = claimant
            .frontend()
            .is_some_and(|frontend| frontend.alias_of().is_none());
        if let Some(name) = external_name
            .as_ref()
            .filter(|_| leaves_namespace && finder.isolation.is_some())
        {
            finder
                .found
                .push(format!("external name '{name}' in an isolated namespace"));
        }
        for endpoint in endpoints {
            finder.endpoint(endpoint, ports);
        }
        for network in networks {
            finder.network(claimant.name, &network.attachment());
        }
    }
    // Also the ports that are taken now, because the gateway gets them once they are free.
    if let Source::Gateway(gateway) = claimant.source
        && gateway.allows_node_ports
    {
        for mapping in &gateway.status.frontend.ports {
            finder.port(&PortSpec {
                target: mapping.port,
                ..mapping.published(mapping.port)
            });
        }
    }
    for rule in claimant.rules() {
        finder.ingress(rule, claimant.attachments().is_empty());
    }
    finder.found
}

struct Finder<'a> {
    state: &'a State,
    namespace: &'a Name,
    /// What an administrator has already assigned to the namespace, if it is isolated.
    isolation: Option<&'a Isolation>,
    found: Vec<String>,
}

impl<'a> Finder<'a> {
    fn new(state: &'a State, namespace: &'a Name) -> Self {
        Self {
            state,
            namespace,
            isolation: state.isolation(namespace),
            found: Vec::new(),
        }
    }

    /// The node mounts a share from its own address, which the file server may trust.
    fn mount(&mut self, mount: &Mount) {
        let MountKind::Volume {
            name,
            node_name,
            device: Some(device),
            subpath,
            no_copy: _,
        } = &mount.kind
        else {
            return;
        };
        if !is_file_share(device) {
            return;
        }
        let VolumeDevice {
            kind,
            device: source,
            options,
        } = &**device;
        let volume = ownership::volume_name(self.namespace, name.as_ref(), node_name.as_deref()).unwrap_or_default();
        let access = if mount.read_only { "read-only" } else { "writable" };
        let mut setting = format!("{access} {kind} share {source:?} with options {options:?} as volume {volume:?}");
        if let Some(path) = subpath {
            setting = format!("{setting} at subpath {path:?}");
        }
        self.found.push(setting);
    }

    fn port(&mut self, port: &PortSpec) {
        let PortSpec {
            published,
            mode,
            host_ip,
            interface,
            target: _,
            published_last: _,
            protocol,
            name: _,
        } = port;
        match mode {
            PortMode::Host => self.found.push(format!("host-mode port {port}")),
            PortMode::Ingress => {}
        }
        let address = host_ip.filter(|address| !address.is_unspecified());
        let mut place = address.map_or_else(String::new, |address| format!(" on host address {address}"));
        if let Some(interface) = interface {
            place = format!("{place} on interface {interface}");
        }
        let is_given = |number| {
            self.isolation
                .is_some_and(|isolation| isolation.has_port(*protocol, number))
        };
        let is_foreign = |number| {
            let mut others = isolation::others(self.state, self.namespace);
            !is_given(number) && others.any(|other| other.has_port(*protocol, number))
        };
        if published.is_some_and(is_foreign) {
            self.found.push(format!("port {port} of an isolated namespace{place}"));
        } else if published.is_some_and(|number| number < UNPRIVILEGED_PORT_MIN && !is_given(number)) {
            self.found
                .push(format!("published port {port} below {UNPRIVILEGED_PORT_MIN}{place}"));
        } else if !place.is_empty() {
            self.found.push(format!("port {port}{place}"));
        }
    }

    /// An external address takes the connections that all replicas and nodes open to it (CVE-2020-8554).
    fn traffic(&mut self, traffic: &TrafficPolicy, mappings: &[PortMapping]) {
        let TrafficPolicy {
            external_addresses,
            health_check_port,
            // These affect only connections to the frontend.
            affinity_timeout: _,
            is_internal_local: _,
            is_external_local: _,
            restricted_ports: _,
            allowed_clients: _,
            has_other_proxy: _,
            resolves_to_ipv6: _,
            // An administrator has set the pool aside for this.
            wants_floating_address: _,
            requested_floating_address: _,
        } = traffic;
        if let Some(port) = *health_check_port
            && self
                .state
                .port_reserved_for(self.namespace.as_str(), Protocol::Tcp, port)
                .is_some()
        {
            self.found
                .push(format!("health check port {port} of an isolated namespace"));
        }
        for address in external_addresses {
            for mapping in mappings {
                let port = mapping.port;
                let protocol = mapping.protocol;
                self.found
                    .push(format!("external address {address} with port {port}/{protocol}"));
            }
        }
    }

    /// The ingress and published ports would lead past network isolation and policies, to whatever the nodes can reach.
    fn endpoint(&mut self, endpoint: &ListedEndpoint, mappings: &[PortMapping]) {
        let ListedEndpoint {
            address,
            ports,
            replica,
            // It is below the frontend's own name.
            hostname: _,
        } = endpoint;
        let is_foreign = |id| {
            self.state
                .replica(id)
                .is_some_and(|replica| replica.namespace != *self.namespace)
        };
        if replica.is_none_or(is_foreign) {
            let ports = match mappings {
                [] => "all ports".to_string(),
                _ => format!("ports {:?}", ports.values().collect::<BTreeSet<_>>()),
            };
            self.found
                .push(format!("endpoint {address} outside the namespace with {ports}"));
        }
    }

    fn network(&mut self, key: &Name, attachment: &NetworkAttachment) {
        let NetworkAttachment {
            ipv4_address,
            ipv6_address,
            subnet,
            // Checked through `name_in`.
            network: _,
            // These affect only the members of the network.
            aliases: _,
            links: _,
            internal: _,
            ipv6: _,
            attachable: _,
            policy: _,
        } = attachment;
        let name = attachment.name_in(self.namespace, key);
        // All namespaces share the pod network. Validation denies it the options that would affect other members.
        let is_shared = name == POD_NETWORK;
        if !is_shared && !ownership::owns_network(self.state, self.namespace, &name) {
            self.found.push(format!("network '{name}' outside the namespace"));
        }
        // A static virtual IP could capture traffic to an address outside the cluster, also in the rest of a service pool.
        let is_harmless = |address| is_shared && AddressAllocator::of(self.state).allocates_by_default(address);
        let ipv4_address = ipv4_address.filter(|address| !is_harmless(*address));
        let addresses = [
            ipv4_address.as_ref().map(ToString::to_string),
            ipv6_address.as_ref().map(ToString::to_string),
            subnet.as_ref().map(ToString::to_string),
        ];
        for address in addresses.into_iter().flatten() {
            self.found.push(format!("static address {address} on network '{name}'"));
        }
    }

    /// The host of a rule that is attached to a gateway affects only that gateway.
    fn ingress(&mut self, rule: &IngressRule, is_on_default_listeners: bool) {
        let IngressRule {
            host,
            path,
            conditions,
            is_stream,
            protections,
            // Validation keeps their frontends and secrets within the namespace.
            backends: _,
            filters: _,
            tls: _,
            // These affect only requests for the host and path.
            conventions: _,
            sticky: _,
            hash_by: _,
            body_buffer: _,
            transport: _,
            timeout: _,
            request_timeout: _,
            backend_timeout: _,
            retries: _,
            body_max: _,
        } = rule;
        if is_on_default_listeners {
            // A condition takes precedence over an older rule, and a connection carries the requests for all paths.
            let requests = match (is_stream, conditions.is_default()) {
                (true, _) => "TLS connections".to_string(),
                (false, true) => format!("path {path}"),
                (false, false) => format!("path {path} with {}", **conditions),
            };
            self.host(host, &requests);
        }
        let Protections {
            forward,
            deny: _,
            allow: _,
            rate_limits: _,
            rate_limit_status: _,
            basic: _,
        } = &**protections;
        if let Some(forward) = forward {
            self.authentication(forward);
        }
    }

    /// The node sends the request from its own address, past network isolation and policies, and the client may see the response.
    fn authentication(&mut self, forward: &ForwardAuth) {
        let ForwardAuth {
            url,
            backend,
            method,
            sign_in: _,
            request_headers: _,
            response_headers: _,
            relays_denial: _,
        } = forward;
        let place = match backend.as_ref().map(|backend| &backend.target) {
            // The proxy looks this host up among the rules of the namespace, and never connects to it.
            None if matches!(url.split('/').nth(2), Some("$host" | "$http_host")) => return,
            None => "outside the cluster".to_string(),
            Some(Some(target)) if target.namespace_or(self.namespace) != self.namespace => format!("at {target}"),
            Some(_) => return,
        };
        let method = method.as_deref().unwrap_or("GET");
        self.found
            .push(format!("authentication service {place} ({method} {url})"));
    }

    /// The pattern for all hosts reserves none, or no other namespace could have one.
    fn is_given_to_another(&self, host: &HostPattern) -> bool {
        let mut given = isolation::others(self.state, self.namespace).flat_map(|other| &other.hosts);
        given.any(|given| *given != HostPattern::Any && given.covers(host))
    }

    fn host(&mut self, host: &HostPattern, requests: &str) {
        let is_given = self.isolation.is_some_and(|isolation| isolation.has_host(host));
        let setting = match host {
            HostPattern::Wildcard(_) | HostPattern::Suffix(_) if is_given => None,
            HostPattern::Any => Some("ingress rule without a host".to_string()),
            HostPattern::Wildcard(_) | HostPattern::Suffix(_) => Some(format!("wildcard ingress host '{host}'")),
            HostPattern::Exact(name) if names_machine(self.state, host) => {
                Some(format!("ingress host '{name}' of a machine"))
            }
            HostPattern::Exact(name) => (hosts::is_routed_elsewhere(self.state, self.namespace, name)
                || (!is_given && self.is_given_to_another(host)))
            .then(|| format!("ingress host '{name}' of another namespace")),
        };
        self.found
            .extend(setting.map(|setting| format!("{setting} for {requests}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wider_anti_affinity_is_another_setting() {
        let namespace = Name::new("shop").unwrap();
        let settings = |selector: &str, namespaces: &str| {
            let mut spec = ServiceSpec::default();
            spec.placement.label_affinity.push(LabelAffinity {
                selector: selector.to_string(),
                namespaces: Vec::new(),
                namespace_selector: Some(namespaces.to_string()),
                within: None,
                rule: ServiceAffinityRule::AntiAffinity,
            });
            of_service(&State::default(), &namespace, &spec)
        };
        assert_ne!(settings("app=db", "team=a"), settings("", "team=a"));
        assert_ne!(settings("app=db", "team=a"), settings("app=db", ""));
    }
}
