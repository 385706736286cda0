//! Requests to the registry, paths of ingress requests, and DNS packets.

use std::net::Ipv4Addr;
use std::sync::LazyLock;

use gantry_model::url_path;
use gantry_netplan::{Client, Zone};

/// No accepted repository name or routed path has a dot segment, and a range stays within its blob.
pub(crate) fn registry(input: &[u8]) -> bool {
    const BLOB_BYTES: u64 = 1000;
    let text = String::from_utf8_lossy(input);
    let has_dot_segment = |path: &str| path.split('/').any(|segment| matches!(segment, "." | ".."));
    if let Ok(path) = url_path::normalize(&text) {
        assert!(!has_dot_segment(&path) && !path.contains("//"), "{path}");
        assert_eq!(url_path::normalize(&path).as_ref(), Ok(&path));
    }
    let range = gantry_registry_server::fuzzing::parse_headers(input, BLOB_BYTES);
    assert!(range.is_none_or(|(start, end)| start < end && end <= BLOB_BYTES));
    let mut repositories: Vec<String> = gantry_registry_server::fuzzing::repository_of(&text)
        .into_iter()
        .collect();
    repositories.extend(
        gantry_registry_server::parse_scopes(&text)
            .into_iter()
            .map(|scope| scope.repository),
    );
    for name in &repositories {
        assert!(
            !name.is_empty() && !name.starts_with('/') && !has_dot_segment(name),
            "{name}"
        );
    }
    range.is_some() || !repositories.is_empty()
}

const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 128, 1, 2);

static ZONE: LazyLock<Zone> = LazyLock::new(|| {
    let client = Client {
        namespace: "shop".parse().expect("a valid name"),
        networks: ["shop_default".to_string()].into(),
        links: Default::default(),
        confined: false,
        own_servers: None,
    };
    Zone {
        clients: std::iter::once((CLIENT, client)).collect(),
        pools: vec!["10.128.0.0/10".parse().expect("a valid network")],
        ..Zone::default()
    }
});

/// The first byte is the length of a query; the rest is an upstream response. A response has the query's id and fits a datagram.
pub(crate) fn dns(input: &[u8]) -> bool {
    /// The largest UDP response that the server advertises (DNS flag day 2020).
    const UDP_BYTES_MAX: usize = 1232;
    let Some((length, rest)) = input.split_first() else {
        return false;
    };
    let (query, upstream) = rest.split_at(rest.len().min(usize::from(*length)));
    let response = gantry_datapath::fuzzing::respond(&ZONE, CLIENT, query, upstream);
    let Some(response) = response.filter(|response| !response.is_empty()) else {
        return false;
    };
    assert_eq!(response[..2], query[..2]);
    assert!(response.len() <= UDP_BYTES_MAX, "{} bytes", response.len());
    true
}
