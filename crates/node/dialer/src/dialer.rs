//! Resolves a target, checks its addresses, and opens a TCP connection to one of them or to the proxy.

use std::error::Error as _;
use std::fmt;
use std::future::ready;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use gantry_model::build::BuildLimits;
use gantry_model::net::Ipv4Net;
use gantry_model::resource::Isolation;
use gantry_model::system_ports::host_of;
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::Service;

use crate::namespace::{NamespaceRules, internal_networks};
use crate::policy::local_addresses;
use crate::{AddressPolicy, ConnectError, Proxies, Scheme, Target, with_sources};

/// Timeout for resolving a name that a proxy will resolve again. Machines behind a proxy often have no working resolver, and then
/// wait this long for each connection.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for the addresses of one family, which share it equally. Linux sends a SYN four times within it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(12);

type PolicySource = Arc<dyn Fn() -> Option<AddressPolicy> + Send + Sync>;

/// Opens connections, through the proxies of the environment. Cheap to clone. It has no default, so that each client has to choose.
#[derive(Clone)]
pub struct Dialer {
    /// `None` if every address is allowed.
    policy: Option<PolicySource>,
    /// Set for a registry client: the registries that the machine's operator has configured.
    registries: Option<Arc<[String]>>,
    /// Set if the connections are for a namespace that restricts them further.
    namespace: Option<Arc<NamespaceRules>>,
    proxies: Proxies,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Dialer")
            .field("is_restricted", &self.is_restricted())
            .finish_non_exhaustive()
    }
}

impl Dialer {
    /// Creates a dialer for addresses that users supply. `policy` is called for each connection, which fails if it returns `None`.
    #[must_use]
    pub fn restricted(policy: impl Fn() -> Option<AddressPolicy> + Send + Sync + 'static) -> Self {
        Self {
            policy: Some(Arc::new(policy)),
            ..Self::unrestricted()
        }
    }

    /// Creates a dialer that connects anywhere: for the CLI, and for callers who may use the machine's network anyway.
    #[must_use]
    pub fn unrestricted() -> Self {
        Self {
            policy: None,
            registries: None,
            namespace: None,
            proxies: Proxies::from_env(),
        }
    }

    /// Also allows the registries that an admin has set up: the cluster's own, and `configured`, each as `HOST[:PORT]`.
    /// Use it only for a registry's own address, not for one that the registry refers to.
    #[must_use]
    pub fn with_registries(mut self, configured: impl IntoIterator<Item = String>) -> Self {
        self.registries = Some(configured.into_iter().collect());
        self
    }

    /// Returns a dialer for an isolated namespace, which also refuses private networks and those that this machine is attached to.
    /// An unrestricted dialer stays so.
    #[must_use]
    pub fn isolated(&self, namespace: &gantry_model::Name, isolation: &Isolation) -> Self {
        let limits = BuildLimits {
            isolation: Some(isolation.clone()),
            ..BuildLimits::default()
        };
        self.for_build(namespace, &limits)
    }

    /// Returns a dialer that also applies the isolation and the network policies of a build's namespace.
    #[must_use]
    pub fn for_build(&self, namespace: &gantry_model::Name, limits: &BuildLimits) -> Self {
        let rules = NamespaceRules {
            name: namespace.clone(),
            isolation: limits.isolation.clone(),
            egress: limits.egress.clone(),
        };
        Self {
            namespace: limits.restricts_network().then(|| Arc::new(rules)),
            ..self.clone()
        }
    }

    /// Returns the networks that an isolated namespace may not connect to. Blocks while it resolves the names of the servers.
    ///
    /// # Errors
    /// [`ConnectError::NoPolicy`], or if the machine's addresses cannot be listed.
    pub fn internal_networks(&self) -> Result<Vec<Ipv4Net>, ConnectError> {
        let policy = self.policy().ok_or(ConnectError::NoPolicy)?;
        internal_networks(&policy, &members(&policy)?).map_err(ConnectError::Tcp)
    }

    /// Returns the current policy, or `None` if the dialer is unrestricted or has none yet.
    #[must_use]
    pub fn policy(&self) -> Option<AddressPolicy> {
        self.policy.as_ref().and_then(|source| source())
    }

    /// Replaces the proxies of the environment.
    #[must_use]
    pub fn with_proxies(mut self, proxies: Proxies) -> Self {
        self.proxies = proxies;
        self
    }

    /// Returns whether any address is refused.
    #[must_use]
    pub const fn is_restricted(&self) -> bool {
        self.policy.is_some()
    }

    /// Returns the proxy configuration.
    #[must_use]
    pub const fn proxies(&self) -> &Proxies {
        &self.proxies
    }

    /// Opens a connection. If a proxy applies, it is a tunnel for HTTPS, and leads to the proxy for HTTP. The caller sets a timeout.
    ///
    /// # Errors
    /// As for [`Dialer::resolve`], or if no connection can be established.
    pub async fn connect(&self, target: &Target) -> Result<TcpStream, ConnectError> {
        let resolving = tokio::task::spawn_blocking({
            let dialer = self.clone();
            let target = target.clone();
            move || dialer.resolve(&target)
        });
        let addresses = resolving.await.map_err(|error| ConnectError::Tcp(error.into()))??;
        let stream = match self.proxies.proxy_for_target(target) {
            Some(proxy) => connect_to_proxy(&proxy, target).await?,
            None => connect_to_any(addresses, target.port)
                .await
                .map_err(ConnectError::Tcp)?,
        };
        // Requests are written whole, so Nagle's algorithm only adds latency.
        stream.set_nodelay(true).map_err(ConnectError::Tcp)?;
        Ok(stream)
    }

    /// Returns the checked addresses, for a client that opens its own connections and must use no others. The list is empty only
    /// if a proxy applies. Blocks during the lookup.
    ///
    /// # Errors
    /// [`ConnectError::Refused`] if any address is refused, [`ConnectError::NoPolicy`], or a failed lookup.
    pub fn resolve(&self, target: &Target) -> Result<Vec<SocketAddr>, ConnectError> {
        let policy = self.policy_for(target)?;
        let addresses = match (self.proxies.proxy_for_target(target), &policy) {
            (None, _) => look_up(&target.host, target.port).map_err(ConnectError::Tcp)?,
            (Some(_), Some(_)) => look_up_proxied(target).map_err(ConnectError::Tcp)?,
            (Some(_), None) => Vec::new(),
        };
        let Some(policy) = policy else { return Ok(addresses) };
        let members = members(&policy)?;
        let checked = policy.check(&target.host, &addresses, &members);
        checked.map_err(ConnectError::Refused)?;
        let Some(namespace) = &self.namespace else {
            return Ok(addresses);
        };
        let internal = internal_networks(&policy, &members).map_err(ConnectError::Tcp)?;
        let usable = namespace.check(&target.host, &addresses, &internal);
        usable.map_err(ConnectError::Refused)
    }

    /// Returns `None` if the target needs no check.
    fn policy_for(&self, target: &Target) -> Result<Option<AddressPolicy>, ConnectError> {
        let Some(source) = &self.policy else { return Ok(None) };
        let policy = source().ok_or(ConnectError::NoPolicy)?;
        let is_trusted = self.registries.as_ref().is_some_and(|configured| {
            let mut registries = configured.iter().chain(&policy.servers);
            registries.any(|registry| target.is_named_by(registry))
        });
        Ok((!is_trusted).then_some(policy))
    }
}

/// Returns the addresses of this machine and of the servers.
fn members(policy: &AddressPolicy) -> Result<Vec<IpAddr>, ConnectError> {
    let mut members = local_addresses().map_err(ConnectError::Tcp)?;
    let servers = policy.servers.iter().map(|server| look_up(host_of(server), 0));
    members.extend(servers.filter_map(Result::ok).flatten().map(|server| server.ip()));
    Ok(members)
}

/// Returns at least one address.
fn look_up(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let addresses: Vec<SocketAddr> = (host, port).to_socket_addrs()?.collect();
    match addresses.is_empty() {
        true => Err(io::Error::other(format!("{host} has no address"))),
        false => Ok(addresses),
    }
}

/// Returns the addresses that a proxy will probably use, or none if this machine cannot resolve the name.
fn look_up_proxied(target: &Target) -> io::Result<Vec<SocketAddr>> {
    let port = target.port;
    if let Ok(address) = target.host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    // RFC 6761 reserves these names for loopback, but not every resolver knows that.
    if target.host.trim_end_matches('.').rsplit('.').next() == Some("localhost") {
        return Ok(vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))]);
    }
    let host = target.host.clone();
    let (sender, receiver) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || drop(sender.send(look_up(&host, port))))?;
    let found = receiver.recv_timeout(PROXIED_LOOKUP_TIMEOUT);
    Ok(found.ok().and_then(Result::ok).unwrap_or_default())
}

/// Races the two address families (RFC 8305), so that a route that drops packets does not use up the caller's time.
async fn connect_to_any(addresses: Vec<SocketAddr>, port: u16) -> io::Result<TcpStream> {
    let resolver = tower::service_fn(move |_: Name| ready(Ok::<_, io::Error>(addresses.clone().into_iter())));
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    // The resolver ignores the name.
    let uri = format!("http://checked.invalid:{port}").parse::<Uri>();
    let connected = connector.call(uri.map_err(io::Error::other)?).await;
    connected.map(TokioIo::into_inner).map_err(|error| {
        let cause = error.source().unwrap_or(&error);
        io::Error::other(cause.to_string())
    })
}

/// Connects to a proxy, and for HTTPS opens a `CONNECT` tunnel through it.
async fn connect_to_proxy(proxy: &Intercept, target: &Target) -> Result<TcpStream, ConnectError> {
    let mut connector = HttpConnector::new();
    let connected = match target.scheme {
        Scheme::Http => connector
            .call(proxy.uri().clone())
            .await
            .map_err(|error| with_sources(&error)),
        Scheme::Https | Scheme::Other => {
            let uri = format!("https://{}", target.authority()).parse::<Uri>();
            let uri = uri.map_err(|_| ConnectError::InvalidUrl)?;
            let mut tunnel = Tunnel::new(proxy.uri().clone(), connector);
            if let Some(authorization) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(authorization.clone());
            }
            tunnel.call(uri).await.map_err(|error| with_sources(&error))
        }
    };
    connected
        .map(TokioIo::into_inner)
        .map_err(|reason| ConnectError::Proxy {
            proxy: proxy.uri().host().unwrap_or_default().to_string(),
            reason,
        })
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Returns a dialer of a cluster whose server is 203.0.113.1.
    fn restricted(proxies: Proxies) -> Dialer {
        let policy = AddressPolicy {
            servers: vec!["203.0.113.1:7600".to_string()],
            ..AddressPolicy::default()
        };
        Dialer::restricted(move || Some(policy.clone())).with_proxies(proxies)
    }

    fn is_refused(dialer: &Dialer, host: &str, port: u16) -> bool {
        match dialer.resolve(&Target::new(Scheme::Http, host, port)) {
            Ok(_) => false,
            Err(ConnectError::Refused(_)) => true,
            Err(error) => panic!("{host}: {error}"),
        }
    }

    #[test]
    fn internal_hosts_are_refused_with_and_without_a_proxy() {
        let proxied = restricted(Proxies::new(Some("proxy.invalid:3128"), None, None));
        for dialer in [&restricted(Proxies::default()), &proxied] {
            for host in [
                "localhost",
                "127.1",
                "0.0.0.0",
                "169.254.169.254",
                "[::ffff:7f00:1]",
                "203.0.113.1",
            ] {
                assert!(is_refused(dialer, host, 80), "{host}");
            }
            assert!(!is_refused(dialer, "198.51.100.1", 80));
        }
        assert!(is_refused(&proxied, "a.localhost.", 80));
        assert!(!is_refused(&proxied, "files.invalid", 80), "only the proxy resolves it");
    }

    #[test]
    fn only_a_registry_client_reaches_the_registries_of_the_admin() {
        let dialer = restricted(Proxies::default());
        let configured = ["localhost:5000", "127.0.0.2"].map(String::from);
        let registry_dialer = dialer.clone().with_registries(configured);
        for (host, port) in [("localhost", 5000), ("127.0.0.2", 443), ("203.0.113.1", 7600)] {
            assert!(is_refused(&dialer, host, port), "{host}");
            assert!(!is_refused(&registry_dialer, host, port), "{host}");
            assert!(is_refused(&registry_dialer, host, port + 1), "{host}");
        }
    }

    #[test]
    fn nothing_is_allowed_before_the_policy_is_known() {
        let resolved = Dialer::restricted(|| None).resolve(&Target::new(Scheme::Other, "198.51.100.1", 80));
        assert!(matches!(resolved, Err(ConnectError::NoPolicy)));
    }

    #[tokio::test]
    async fn an_address_that_does_not_respond_is_skipped() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let open = listener.local_addr().expect("local address");
        // The kernel drops connection requests while the backlog is full.
        let silent = SocketAddr::from(([127, 0, 0, 2], open.port()));
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(silent).expect("the port is free");
        let _full = socket.listen(0).expect("the socket listens");
        let _queued = TcpStream::connect(silent).await.expect("the backlog has room for one");
        // Many addresses leave each a short time.
        let addresses = [silent].into_iter().chain([open; 23]).collect();
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect_to_any(addresses, open.port())).await;
        let stream = connected.expect("in time").expect("the second address accepts");
        assert_eq!(stream.peer_addr().expect("a peer"), open);
    }

    /// Opens a tunnel through a proxy that sends `response`. Returns the request and the result.
    async fn tunnel(host: &str, port: u16, response: &str) -> (String, Result<TcpStream, ConnectError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://us%40er:p+w@{}", listener.local_addr().expect("local address"));
        let dialer = restricted(Proxies::new(None, Some(&url), None));
        let serve = async {
            let (mut client, _) = listener.accept().await.expect("a client");
            let mut request = vec![0; 1024];
            let length = client.read(&mut request).await.expect("a request");
            client.write_all(response.as_bytes()).await.expect("write response");
            String::from_utf8_lossy(&request[..length]).into_owned()
        };
        let target = Target::new(Scheme::Https, host, port);
        tokio::join!(serve, dialer.connect(&target))
    }

    #[tokio::test]
    async fn connect_request_includes_credentials() {
        let (request, result) = tunnel("registry.invalid", 443, "HTTP/1.1 200 OK\r\nA: b\r\n\r\n").await;
        result.expect("the tunnel is open");
        assert!(
            request.starts_with("CONNECT registry.invalid:443 HTTP/1.1\r\nHost: registry.invalid:443\r\n"),
            "{request}"
        );
        let expected = format!("Proxy-Authorization: Basic {}\r\n", STANDARD.encode("us@er:p+w"));
        assert!(request.contains(&expected), "{request}");
    }

    #[tokio::test]
    async fn refused_tunnel_is_an_error() {
        let (request, result) = tunnel("[2001:db8::1]", 1, "HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").await;
        assert!(request.starts_with("CONNECT [2001:db8::1]:1 "), "{request}");
        let error = result.expect_err("the proxy refuses").to_string();
        assert!(error.contains("proxy authorization required"), "{error}");
    }
}
