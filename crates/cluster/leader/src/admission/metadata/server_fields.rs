//! Classifies every field of a resource's spec as the client's or the server's.
//!
//! `SecretRef { client: source namespace; server: id; }` means that `id` is reset in a request, wherever the reference is. A struct or
//! enum in a field of the client has its own entry.
//!
//! **Invariant:** each entry is an exhaustive pattern, and the type of each field of the client needs an entry, so a new field or
//! variant at any depth does not compile until it is classified.
//! Out of scope: which client may write a field (`policy`), and the spec of a service, which `apply` resolves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use gantry_model::net::{AddressRange, Cidr, Ipv4Net, LinkName};
use gantry_model::resource::*;
use gantry_model::spec::*;
use gantry_model::{BoxedOrDefault, ByteSize, Bytes64, DurationMs, Name, StaticDefault, Text, Timestamp, Uid};

pub(crate) trait Classified {
    /// Resets the fields that only the server writes to their defaults, at any depth.
    fn discard_server_fields(&mut self);
}

fn client(field: &mut impl Classified) {
    field.discard_server_fields();
}

fn server<T: Default>(field: &mut T) {
    *field = T::default();
}

macro_rules! structs {
    ($($type:ident { $($writer:ident: $($field:ident)+;)+ })+) => {$(
        impl Classified for $type {
            fn discard_server_fields(&mut self) {
                let Self { $($($field,)+)+ } = self;
                $($($writer($field);)+)+
            }
        }
    )+};
}

/// All fields of a variant are the client's.
macro_rules! enums {
    ($($type:ident { $($variant:ident $(($($item:ident)+))? $({ $($field:ident)+ })?,)+ })+) => {$(
        impl Classified for $type {
            fn discard_server_fields(&mut self) {
                match self {$(
                    Self::$variant $(($($item),+))? $({ $($field),+ })? => {
                        $($(client($item);)+)?
                        $($(client($field);)+)?
                    }
                )+}
            }
        }
    )+};
}

macro_rules! enums_without_fields {
    ($($type:ty,)+) => {$(
        impl Classified for $type {
            fn discard_server_fields(&mut self) {
                // It compiles only while no variant has a field.
                let _discriminant = *self as u8;
            }
        }
    )+};
}

/// A client writes each of these as one number or text, or as a collection of them.
macro_rules! values {
    ($($type:ty,)+) => {$(
        impl Classified for $type {
            fn discard_server_fields(&mut self) {}
        }
    )+};
}

structs! {
    BackendRef { client: namespace frontend port; server: resolved; }
    ClusterNetwork { client: internal subnet; server: status; }
    DataObject { client: data_type data binary_keys; server: version; }
    FrontendSpec {
        client: selector endpoints networks endpoint_mode balance traffic ports published includes_unready
            external_name;
        server: status;
    }
    GatewaySpec {
        client: listeners backend_client_certificate addresses allows_node_ports;
        server: status certificates;
    }
    ListedEndpoint { client: address ports hostname; server: replica; }
    RouteSpec { client: attachments rules maintenance; server: certificates; }
    SecretRef { client: source namespace; server: id; }

    Acme { client: directory email dns; }
    AcmeDns { client: secret domain; }
    Attachment { client: namespace gateway listener; }
    BackendTransport { client: connect_timeout send_timeout idle_timeout retry_statuses retry_timeout; }
    BackendTls { client: server_name trust subject_alt_names client_certificate; }
    Balance { client: sticky near near_zone; }
    BasicAuth { client: secret users realm user_header strips_authorization; }
    ClientValidation { client: ca allows_insecure_fallback; }
    Compression { client: encodings default_encoding size_min types excluded_types; }
    ComputedHeader { client: target name value appends; }
    ConditionalRewrite { client: pattern replacement status reroutes; }
    Conditions { client: method headers query skips_rerouted priority; }
    CookieAttributes { client: domain same_site is_secure allows_scripts is_partitioned; }
    Cors { client: origins methods headers exposed_headers allows_credentials max_age; }
    ErrorPage { client: statuses html backend path status relays_status; }
    DirectResponse { client: status body content_type; }
    // Validation refuses any but the stored one.
    Expiry { client: lifetime renewed_at rule; }
    Filters {
        client: fixed_response requires_https https_status has_legacy_get_statuses url_redirects redirect rewrite_host
            prefers_https wants_default_certificate
            rewrites respond computed_headers
            rewrite_path forwards_prefix request_headers response_headers hsts mirrors
            fallback error_pages compression cors;
    }
    FixedResponse { client: status reason; }
    ForwardAuth { client: url backend method sign_in request_headers response_headers relays_denial; }
    FrontendNetwork { client: name aliases address; }
    // The bodies of some built-in types have settings of the server, so the native API refuses to write those types.
    GenericObject { client: generic_type body; }
    GenericType { client: group kind; }
    HeaderChanges { client: remove set add; }
    IngressRule {
        client: host path conditions is_stream backends protections filters conventions tls sticky timeout request_timeout
            backend_timeout retries body_max hash_by body_buffer transport;
    }
    IngressTls { client: secret key acme; }
    Isolation { client: nodes hosts ports allowed_addresses allowed_namespaces; }
    Listener { client: name port protocol host certificates client_validation; }
    Maintenance { client: host allow retry_after html; }
    Mirror { client: backend numerator denominator; }
    NamespaceSpec { client: pod_security allows_link_local isolation expiry; }
    OwnerReference { client: kind name uid; }
    PortMapping { client: name protocol port target target_name; }
    PortSpec { client: target published published_last protocol mode host_ip interface name; }
    Protections { client: deny allow rate_limits rate_limit_status basic forward; }
    ProxyConventions {
        client: keeps_raw_path sets_request_id sets_scheme_headers omits_forwarded has_strict_header_names
            hides_server_headers refuses_trace;
    }
    RateLimit { client: requests period burst exempt; }
    Redirect { client: scheme host port path status; }
    RoleBindingSpec { client: role subjects; }
    RoleSpec { client: rules aggregates; }
    Rule { client: api_groups resources verbs resource_names non_resource_urls; }
    StickyCookie { client: name path max_age attributes; }
    TrafficPolicy {
        client: affinity_timeout is_internal_local is_external_local health_check_port external_addresses
            wants_floating_address requested_floating_address restricted_ports allowed_clients has_other_proxy
            resolves_to_ipv6;
    }
    UrlRedirect { client: pattern location status; }
    UserSpec { client: groups; }
    ValueMatch { client: name value is_regex; }
    WeightedBackend { client: target weight protocol tls request_headers response_headers; }
}

enums! {
    BackendTrust { System, Pem(certificates), Secret(secret), Unverified, }
    HashSource { Header(name), Cookie(name), Query(name), Client, Host, Path, QueryString, }
    OwnerKind { Service, Node, Resource(kind), Generic(generic_type), }
    PathRewrite { Full(path), Prefix(prefix), Regex { pattern replacement }, }
    RoleRef { Role(name), ClusterRole(name), }
    Subject { User(name), Group(name), }
    SubjectAltName { Dns(name), Uri(uri), }
}

enums_without_fields! {
    HeaderTarget,
    ContentEncoding, EndpointMode, Kind, ListenerProtocol, PodSecurityLevel, PortMode, Protocol, Scheme, SameSite, UpstreamProtocol,
}

values! {
    bool, u16, u32, u64, String, (String, String), IpAddr, Ipv4Addr, BTreeSet<u16>, BTreeSet<Ipv4Addr>,
    AddressRange, ByteSize, Bytes64, Cidr, Constraint, DataEntries, DurationMs, HostPattern, Ipv4Net, LinkName,
    Name, PathPattern, PolicyPorts, Text, Timestamp, Uid,
}

impl Classified for Spec {
    fn discard_server_fields(&mut self) {
        match self {
            Self::Config(object) | Self::Secret(object) => client(object),
            Self::Frontend(frontend) => client(frontend),
            Self::Gateway(gateway) => client(gateway),
            Self::Generic(generic) => client(generic),
            Self::Namespace(namespace) => client(namespace),
            Self::Network(network) => client(network),
            Self::Role(role) => client(role),
            Self::RoleBinding(binding) => client(binding),
            Self::Route(route) => client(route),
            Self::User(user) => client(user),
            // All their fields are the server's, so validation refuses every request.
            Self::AccessToken(_) | Self::Volume(_) => {}
        }
    }
}

impl<T: Classified> Classified for Box<T> {
    fn discard_server_fields(&mut self) {
        T::discard_server_fields(self);
    }
}

impl<T: Classified + StaticDefault> Classified for BoxedOrDefault<T> {
    fn discard_server_fields(&mut self) {
        discard_in_each(self.as_set_mut());
    }
}

impl<T: Classified> Classified for Option<T> {
    fn discard_server_fields(&mut self) {
        discard_in_each(self.as_mut());
    }
}

impl<T: Classified> Classified for Vec<T> {
    fn discard_server_fields(&mut self) {
        discard_in_each(self.iter_mut());
    }
}

impl<T: Classified> Classified for BTreeMap<String, T> {
    fn discard_server_fields(&mut self) {
        discard_in_each(self.values_mut());
    }
}

fn discard_in_each<'a, T: Classified + 'a>(values: impl IntoIterator<Item = &'a mut T>) {
    for value in values {
        value.discard_server_fields();
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::{DataId, ServiceId};

    use super::*;

    /// Returns a route that mirrors to a backend with these fields of the server.
    fn route(resolved: Option<ResolvedBackend>, id: Option<DataId>) -> Spec {
        let mut rule = IngressRule::new(HostPattern::Any, PathPattern::all(), Some(80));
        let mut backend = rule.backends[0].clone();
        backend.target.as_mut().expect("the rule has a port").resolved = resolved;
        backend.tls = Some(Box::new(BackendTls {
            server_name: None,
            trust: BackendTrust::Secret(SecretRef {
                source: Name::new("ca").expect("a valid name"),
                namespace: None,
                id,
            }),
            subject_alt_names: Vec::new(),
            client_certificate: None,
        }));
        rule.filters.mirrors.push(Mirror {
            backend,
            numerator: 1,
            denominator: 1,
        });
        Spec::Route(Box::new(RouteSpec {
            rules: vec![rule],
            ..RouteSpec::default()
        }))
    }

    #[test]
    fn nested_fields_of_the_server_are_discarded_and_the_others_kept() {
        let resolved = ResolvedBackend {
            frontend: ServiceId(7),
            port: 80,
            is_direct: true,
            hostname: None,
        };
        let mut requested = route(Some(resolved), Some(DataId(7)));
        requested.discard_server_fields();
        assert_eq!(requested, route(None, None));
    }
}
