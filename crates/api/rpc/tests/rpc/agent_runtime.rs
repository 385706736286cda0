//! Where calls run: those of agents on a dedicated runtime, and those of a caller over its CPU share on a background thread.

use std::time::Duration;

use gantry_model::object::Role;
use gantry_proto::api::enrollment_server::{Enrollment, EnrollmentServer};
use gantry_proto::api::{EnrollReply, EnrollRequest, RenewRequest};
use gantry_rpc::{AgentRuntime, Credentials, ServeOptions, serve, serve_with_options};
use nix::time::{ClockId, clock_gettime};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::support::{ca, client, credentials, expired, whoami};

/// Takes 100 ms of CPU time, and responds with the name of the thread that handles the request.
struct ThreadReporter;

#[tonic::async_trait]
impl Enrollment for ThreadReporter {
    async fn enroll(&self, _: Request<EnrollRequest>) -> Result<Response<EnrollReply>, Status> {
        Err(Status::permission_denied("enrolment is disabled"))
    }

    async fn renew(&self, _: Request<RenewRequest>) -> Result<Response<EnrollReply>, Status> {
        let cpu_time =
            || Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).expect("Linux has this clock"));
        let end = cpu_time() + Duration::from_millis(100);
        while cpu_time() < end {
            std::hint::spin_loop();
        }
        let id = std::thread::current().name().unwrap_or_default().to_string();
        Ok(Response::new(EnrollReply {
            id,
            ..EnrollReply::default()
        }))
    }
}

#[tokio::test]
async fn agents_use_their_own_runtime_and_are_still_authenticated() {
    let authority = ca();
    let stop = CancellationToken::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let own = credentials(&authority, Role::Server);
    let routes = Routes::new(EnrollmentServer::new(ThreadReporter));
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

#[tokio::test]
async fn slow_calls_throttle_their_caller_but_no_admin() {
    let authority = ca();
    let stop = CancellationToken::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let own = credentials(&authority, Role::Server);
    let routes = Routes::new(EnrollmentServer::new(ThreadReporter));
    let serving = tokio::spawn(serve(listener, own, routes, stop.clone()));
    let mut user = client(&address, &credentials(&authority, Role::User));
    let throttling = async { while whoami(&mut user).await.expect("no call is refused") != "throttled" {} };
    let throttled = tokio::time::timeout(Duration::from_secs(60), throttling).await;
    throttled.expect("the user is throttled");
    // The handshake of this connection still counts for the throttled address.
    let mut admin = client(&address, &credentials(&authority, Role::Admin));
    for _ in 0..2 {
        assert_ne!(whoami(&mut admin).await.expect("call succeeds"), "throttled");
    }
    stop.cancel();
    serving.await.expect("server task exits");
}
