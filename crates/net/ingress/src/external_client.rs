//! A worker's HTTP client for authentication services outside the cluster. It obeys the address policy, and verifies certificates.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gantry_dialer::{AddressPolicy, Connector, Dialer, HttpClient, ServerVerifier};
use http_body_util::Empty;
use rustls::ClientConfig;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

type Client = HttpClient<Empty<Bytes>>;

/// A client, and the policy under which its idle connections were opened.
type WithPolicy = (Option<AddressPolicy>, Client);

/// The client, once it was needed.
#[derive(Default)]
pub(crate) struct ExternalClient(RefCell<Option<Box<WithPolicy>>>);

impl ExternalClient {
    /// Returns the client for a policy. Without a policy, it connects nowhere.
    pub(crate) fn get(&self, policy: Option<&AddressPolicy>) -> Result<Client, rustls::Error> {
        let mut current = self.0.borrow_mut();
        if let Some((own, client)) = current.as_deref()
            && own.as_ref() == policy
        {
            return Ok(client.clone());
        }
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerVerifier::system()))
            .with_no_client_auth();
        let own = policy.cloned();
        let connector = Connector {
            dialer: Dialer::restricted(move || own.clone()),
            tls: Arc::new(tls),
            timeout: CONNECT_TIMEOUT,
        };
        let client: Client = connector.into_client();
        *current = Some(Box::new((policy.cloned(), client.clone())));
        Ok(client)
    }
}
