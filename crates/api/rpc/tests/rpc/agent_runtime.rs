//! Agents, and only agents, are served on a dedicated runtime.

use gantry_model::object::Role;
use gantry_proto::api::enrollment_server::{Enrollment, EnrollmentServer};
use gantry_proto::api::{EnrollReply, EnrollRequest, RenewRequest};
use gantry_rpc::{AgentRuntime, Credentials, ServeOptions, serve_with_options};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::support::{ca, client, credentials, expired, whoami};

/// Responds with the name of the thread that handles the request.
struct ThreadReporter;

#[tonic::async_trait]
impl Enrollment for ThreadReporter {
    async fn enroll(&self, _: Request<EnrollRequest>) -> Result<Response<EnrollReply>, Status> {
        Err(Status::permission_denied("enrolment is disabled"))
    }

    async fn renew(&self, _: Request<RenewRequest>) -> Result<Response<EnrollReply>, Status> {
        let id = std::thread::current().name().unwrap_or_default().to_string();
        Ok(Response::new(EnrollReply {
            id,
            ..EnrollReply::default()
        }))
    }
}

#[tokio::test]
async fn agents_use_their_own_runtime_and_are_still_authenticated() {
    let (authority, stop) = (ca(), CancellationToken::new());
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let (own, routes) = (
        credentials(&authority, Role::Server),
        Routes::new(EnrollmentServer::new(ThreadReporter)),
    );
    let runtime = AgentRuntime::start().expect("start agent runtime");
    let serving = tokio::spawn(serve_with_options(
        listener,
        own,
        routes,
        ServeOptions {
            agent_runtime: Some(runtime),
            ..ServeOptions::default()
        },
        stop.clone(),
    ));
    // Open more idle connections than the handshake limit; they must not block others.
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(TcpStream::connect(&address).await.expect("connect"));
    }
    for role in [Role::Agent, Role::Server] {
        let thread = whoami(&mut client(&address, &credentials(&authority, role))).await;
        assert_eq!(
            thread.expect("call succeeds") == "agents",
            role == Role::Agent,
            "{role}"
        );
    }
    let expired_credentials = Credentials::new(expired(&authority, Role::Agent)).expect("usable credentials");
    whoami(&mut client(&address, &expired_credentials))
        .await
        .expect_err("expired certificate");
    drop(silent);
    stop.cancel();
    serving.await.expect("server task exits");
}
