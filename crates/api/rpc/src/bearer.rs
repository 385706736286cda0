//! Client channels that send the client's versions, and a user's bearer token, with every call.

use gantry_pki::AccessSecret;
use gantry_proto::api;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::status::from_error;
use crate::version::{VERSIONS_HEADER, supported_versions};
use crate::{REPLY_BYTES_MAX, WithLimits};

/// A channel that sends its bearer token, if it has one.
pub type BearerChannel = InterceptedService<Channel, Bearer>;

/// The `authorization` header of a client. The default sends none.
#[derive(Clone, Default)]
pub struct Bearer(Option<MetadataValue<Ascii>>);

impl Bearer {
    /// Creates the header for a token.
    #[must_use]
    pub fn new(secret: &AccessSecret) -> Self {
        let parsed = format!("Bearer {secret}").parse::<MetadataValue<Ascii>>();
        let mut value = parsed.expect("a token is printable ASCII");
        value.set_sensitive(true);
        Self(Some(value))
    }

    /// Returns a channel that adds the header to every call.
    #[must_use]
    pub fn attach(&self, channel: Channel) -> BearerChannel {
        InterceptedService::new(channel, self.clone())
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let versions = supported_versions().map_err(|error| from_error(&error))?;
        let versions: MetadataValue<Ascii> = versions.to_string().parse().expect("a range is printable ASCII");
        request.metadata_mut().insert(VERSIONS_HEADER, versions);
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

macro_rules! limits {
    ($($client:ty),* $(,)?) => {$(
        impl WithLimits for $client {
            fn with_limits(self) -> Self {
                self.max_decoding_message_size(REPLY_BYTES_MAX)
            }
        }
    )*};
}

limits! {
    api::access_client::AccessClient<BearerChannel>,
    api::resources_client::ResourcesClient<BearerChannel>,
    api::cluster_client::ClusterClient<BearerChannel>,
    api::engine_client::EngineClient<BearerChannel>,
    api::summaries_client::SummariesClient<BearerChannel>,
}
