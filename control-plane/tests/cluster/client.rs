//! API clients with one credential each. They call the first server and never retry, so tests see every status code.

use std::fmt::Debug;

use bytes::Bytes;
use gantry_model::ApiError;
use gantry_pki::Identity;
use gantry_proto::api::access_client::AccessClient;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::resources_client::ResourcesClient;
use gantry_proto::api::role_binding::RoleRef;
use gantry_proto::api::summaries_client::SummariesClient;
use gantry_proto::api::{self, Kind, Resource, TokenType};
use gantry_rpc::{Credentials, RetryPolicy, ServerPool};
use http_body_util::Full;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tower::ServiceExt;

use crate::servers::{Cluster, DEADLINE};

#[derive(Clone)]
pub struct Client {
    channel: Channel,
    bearer: Option<String>,
}

impl Client {
    /// Wraps a message in a request that carries the client's bearer token.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.bearer {
            let value = format!("Bearer {token}").parse().expect("a valid header value");
            request.metadata_mut().insert("authorization", value);
        }
        request
    }

    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    pub fn resources(&self) -> ResourcesClient<Channel> {
        ResourcesClient::new(self.channel.clone())
    }

    pub fn summaries(&self) -> SummariesClient<Channel> {
        SummariesClient::new(self.channel.clone())
    }

    pub fn access(&self) -> AccessClient<Channel> {
        AccessClient::new(self.channel.clone())
    }

    /// Sends one encoded message to any method. Returns the error in the response headers, or `Ok` if a response body follows.
    pub async fn call(&self, path: &str, message: &[u8]) -> Status {
        let response = self.open_call(path, message).await;
        Status::from_header_map(response.headers()).unwrap_or_else(|| Status::ok(""))
    }

    /// Like [`Self::call`], and returns the response.
    pub async fn open_call(&self, path: &str, message: &[u8]) -> http::Response<Body> {
        let length = u32::try_from(message.len()).expect("a small message");
        let frame = [&[0_u8][..], &length.to_be_bytes()[..], message].concat();
        let request = http::Request::post(path)
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        self.send(request, Body::new(Full::new(Bytes::from(frame)))).await
    }

    /// Sends any HTTP request with the client's credential.
    pub async fn send(&self, mut request: http::request::Builder, body: Body) -> http::Response<Body> {
        if let Some(token) = &self.bearer {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(body).expect("a valid request");
        let url = request.uri().clone();
        let response = tokio::time::timeout(DEADLINE, self.channel.clone().oneshot(request)).await;
        let response = response.unwrap_or_else(|_| panic!("{url} did not respond"));
        response.unwrap_or_else(|error| panic!("{url} failed: {error:?}"))
    }

    /// Sends a request to the Docker API of a namespace, as a service's socket does for its account. Returns the status and the body.
    pub async fn docker(&self, namespace: &str, method: &str, path: &str) -> (u16, String) {
        let scope = gantry_docker::Scope::Namespace(namespace.parse().expect("a name"));
        let channel = self.channel();
        let backend = gantry_docker::Backend::new(scope, move |request| {
            let response = channel.clone().oneshot(request.map(Body::new));
            Box::pin(async move { response.await.expect("a response").map(axum::body::Body::new) })
        });
        let document = if method == "POST" { r#"{"Cmd": ["true"]}"# } else { "" };
        let request = http::Request::builder().method(method).uri(path);
        let request = request.header("content-type", "application/json");
        let request = request.body(document.into()).expect("a valid request");
        let (head, body) = gantry_docker::handle(backend, request).await.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
        (head.status.as_u16(), String::from_utf8_lossy(&body).into_owned())
    }

    pub async fn create(&self, resource: Resource) -> Result<Resource, Status> {
        let request = self.request(write(resource));
        Ok(self.resources().create(request).await?.into_inner())
    }

    pub async fn update(&self, resource: Resource) -> Result<Resource, Status> {
        let request = self.request(write(resource));
        Ok(self.resources().update(request).await?.into_inner())
    }

    pub async fn get(&self, kind: Kind, namespace: &str, name: &str) -> Result<Resource, Status> {
        let request = self.request(api::GetRequest {
            kind: kind.into(),
            namespace: namespace.into(),
            name: name.into(),
            generic_type: None,
        });
        Ok(self.resources().get(request).await?.into_inner())
    }

    pub async fn delete(&self, kind: Kind, namespace: &str, name: &str) -> Result<Resource, Status> {
        let request = self.request(deletion(kind, namespace, name));
        Ok(self.resources().delete(request).await?.into_inner())
    }

    pub async fn create_token(
        &self,
        user: &str,
        token_type: TokenType,
        ttl_ms: u64,
    ) -> Result<api::CreateTokenResponse, Status> {
        let request = self.request(api::CreateTokenRequest {
            user: user.into(),
            token_type: token_type.into(),
            ttl_ms,
        });
        Ok(self.access().create_token(request).await?.into_inner())
    }

    pub async fn who_am_i(&self) -> Result<api::WhoAmIResponse, Status> {
        let request = self.request(api::WhoAmIRequest {});
        Ok(self.access().who_am_i(request).await?.into_inner())
    }
}

impl Cluster {
    /// Returns a client with the identity of `cluster init`.
    pub fn admin(&self) -> Client {
        self.client(self.report.admin.clone())
    }

    pub fn client(&self, identity: Identity) -> Client {
        self.client_of(0, identity)
    }

    /// Returns a client of the server with this index.
    pub fn client_of(&self, server: usize, identity: Identity) -> Client {
        let address = self.servers[server].address.to_string();
        let credentials = Credentials::new(identity).expect("usable credentials");
        Client {
            channel: ServerPool::new(vec![address.clone()], credentials).channel(&address),
            bearer: None,
        }
    }

    /// Like [`Self::admin`], for another port of the first server.
    pub fn admin_at(&self, port: u16) -> Client {
        let address = format!("{}:{port}", self.servers[0].address.ip());
        let credentials = Credentials::new(self.report.admin.clone()).expect("usable credentials");
        Client {
            channel: ServerPool::new(vec![address.clone()], credentials).channel(&address),
            bearer: None,
        }
    }

    pub fn anonymous(&self) -> Client {
        let ca = self.report.admin.ca_digest().expect("a valid CA");
        Client {
            channel: gantry_rpc::enroll_channel(&self.servers[0].address.to_string(), ca).expect("a channel"),
            bearer: None,
        }
    }

    pub fn bearer(&self, token: &str) -> Client {
        Client {
            bearer: Some(token.into()),
            ..self.anonymous()
        }
    }

    /// Exchanges a join token for a certificate.
    pub async fn join(&self, token: &str) -> Result<Client, ApiError> {
        let servers = [self.servers[0].address.to_string()];
        let enrolled = gantry_rpc::enroll(&servers, token, "laptop", RetryPolicy::DAEMON).await?;
        Ok(self.client(enrolled.identity))
    }

    /// Creates a user without bindings and returns a client with its certificate.
    pub async fn add_unbound_user(&self, name: &str) -> Client {
        let admin = self.admin();
        admin.create(user(name)).await.expect("the user is created");
        let token = admin.create_token(name, TokenType::Join, 0).await.expect("a token");
        self.join(&token.token).await.expect("the user joins")
    }

    /// Creates a user, with a binding of the same name, and returns a client with its certificate.
    pub async fn add_user(&self, name: &str, role: &str, namespace: &str) -> Client {
        let client = self.add_unbound_user(name).await;
        let binding = binding(namespace, name, role, &[name]);
        self.admin().create(binding).await.expect("the binding is created");
        client
    }

    /// Returns a client with a new bearer token of an existing user.
    pub async fn bearer_of(&self, user: &str) -> Client {
        let token = self.admin().create_token(user, TokenType::Bearer, 0).await;
        self.bearer(&token.expect("a token").token)
    }
}

/// Returns the status code of a call that must fail.
#[track_caller]
pub fn code<T: Debug>(result: Result<T, Status>) -> Code {
    result.expect_err("the call fails").code()
}

pub fn is_denial(code: Code) -> bool {
    matches!(code, Code::Unauthenticated | Code::PermissionDenied)
}

pub fn write(resource: Resource) -> api::WriteRequest {
    api::WriteRequest {
        resource: Some(resource),
        dry_run: false,
    }
}

pub fn dry_run(resource: Resource) -> api::WriteRequest {
    api::WriteRequest {
        dry_run: true,
        ..write(resource)
    }
}

pub fn deletion(kind: Kind, namespace: &str, name: &str) -> api::DeleteRequest {
    api::DeleteRequest {
        kind: kind.into(),
        namespace: namespace.into(),
        name: name.into(),
        ..Default::default()
    }
}

pub fn resource(namespace: &str, name: &str, spec: Spec) -> Resource {
    let metadata = api::ObjectMeta {
        namespace: namespace.into(),
        name: name.into(),
        ..Default::default()
    };
    Resource {
        metadata: Some(metadata),
        spec: Some(spec),
        ..Resource::default()
    }
}

pub fn user(name: &str) -> Resource {
    resource("", name, Spec::User(api::User::default()))
}

pub fn role(namespace: &str, name: &str, verbs: &[&str], resources: &[&str]) -> Resource {
    let rule = api::Rule {
        api_groups: strings(&["gantry"]),
        resources: strings(resources),
        verbs: strings(verbs),
        ..api::Rule::default()
    };
    resource(
        namespace,
        name,
        Spec::Role(api::Role {
            rules: vec![rule],
            aggregates: Vec::new(),
        }),
    )
}

pub fn binding(namespace: &str, name: &str, cluster_role: &str, users: &[&str]) -> Resource {
    let binding = api::RoleBinding {
        role_ref: Some(RoleRef::ClusterRole(cluster_role.into())),
        users: strings(users),
        groups: Vec::new(),
    };
    resource(namespace, name, Spec::RoleBinding(binding))
}

pub fn strings(items: &[&str]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}
