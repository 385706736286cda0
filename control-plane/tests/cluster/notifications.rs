//! Notifications reach a receiver across its outage, a failover and a lost quorum.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_proto::api::AddChannelRequest;
use gantry_proto::api::notifications_client::NotificationsClient;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::servers::{Cluster, DEADLINE};
use crate::services::{application, with_agents};

/// One alert of one request.
#[derive(Debug, Clone)]
struct Attempt {
    id: String,
    /// `STATUS KIND OBJECT`.
    alert: String,
    is_accepted: bool,
}

#[derive(Clone, Default)]
struct Receiver {
    attempts: watch::Sender<Vec<Attempt>>,
    is_failing: Arc<AtomicBool>,
}

impl Receiver {
    /// Starts a receiver, and adds its channel.
    async fn add_to(cluster: &Cluster) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let request = AddChannelRequest {
            name: "ops".to_string(),
            url: format!("http://{}/hook", listener.local_addr().expect("an address")),
            delay_ms: Some(1000),
            interval_ms: Some(1000),
            ..AddChannelRequest::default()
        };
        let receiver = Self::default();
        let serving = receiver.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let serving = serving.clone();
                let service = hyper::service::service_fn(move |request| serving.clone().receive(request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        let mut client = NotificationsClient::new(cluster.admin().channel());
        client.add_channel(request).await.expect("the channel is valid");
        receiver
    }

    async fn receive(self, request: Request<Incoming>) -> Result<Response<String>, Infallible> {
        let id = request.headers()["webhook-id"].to_str().expect("ASCII").to_string();
        let body = request.into_body().collect().await.unwrap_or_default().to_bytes();
        let payload: Value = serde_json::from_slice(&body).unwrap_or_default();
        let is_accepted = !self.is_failing.load(Ordering::SeqCst);
        for alert in payload["data"]["alerts"].as_array().into_iter().flatten() {
            let words = ["status", "kind", "object"].map(|field| alert[field].as_str().unwrap_or_default());
            let attempt = Attempt {
                id: id.clone(),
                alert: words.join(" "),
                is_accepted,
            };
            self.attempts.send_modify(|attempts| attempts.push(attempt));
        }
        let response = Response::builder().status(if is_accepted { 200_u16 } else { 503 });
        Ok(response.body(String::new()).expect("a valid response"))
    }

    async fn until(&self, predicate: impl Fn(&Attempt) -> bool) -> Attempt {
        let mut attempts = self.attempts.subscribe();
        let waiting = attempts.wait_for(|attempts| attempts.iter().any(&predicate));
        drop(tokio::time::timeout(DEADLINE, waiting).await);
        let attempts = self.attempts.borrow().clone();
        let found = attempts.iter().find(|attempt| predicate(attempt)).cloned();
        found.unwrap_or_else(|| panic!("timed out; received: {attempts:#?}"))
    }

    async fn accepted(&self, alert: &str) -> Attempt {
        self.until(|attempt| attempt.is_accepted && attempt.alert == alert)
            .await
    }

    /// Checks that no two messages have reported the alert.
    fn assert_one_message(&self, expected: &Attempt) {
        let attempts = self.attempts.borrow();
        let mut reports = attempts.iter().filter(|attempt| attempt.alert == expected.alert);
        assert!(reports.all(|attempt| attempt.id == expected.id), "{:#?}", *attempts);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_notification_is_retried_by_the_next_leader() {
    let (mut cluster, agents) = with_agents(3, 1).await;
    cluster.apply(&application(1, "app:v1")).await.expect("apply succeeds");
    cluster.ready(1).await;
    let receiver = Receiver::add_to(&cluster).await;
    receiver.is_failing.store(true, Ordering::SeqCst);
    drop(agents);
    // On a full machine, this is about its disk rather than the node.
    let refused = receiver.until(|_| true).await;

    let leader = cluster.leader().await;
    cluster.servers[leader].stop().await;
    receiver.is_failing.store(false, Ordering::SeqCst);
    assert_eq!(receiver.accepted(&refused.alert).await.id, refused.id);
    let node = receiver.accepted("firing node_down node node0").await;
    let service = receiver.accepted("firing service_unavailable service shop/web").await;
    let address = cluster.servers[leader].address;
    receiver.accepted(&format!("firing server_down server {address}")).await;
    receiver.assert_one_message(&node);
    receiver.assert_one_message(&service);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_server_reports_a_lost_quorum_once_even_if_it_restarts() {
    let mut cluster = Cluster::start(3).await;
    let receiver = Receiver::add_to(&cluster).await;
    for server in &mut cluster.servers {
        server.stop().await;
    }
    cluster.servers[0].start(None);
    let object = format!("no_quorum server {}", cluster.servers[0].address);
    let firing = receiver.accepted(&format!("firing {object}")).await;

    cluster.servers[0].stop().await;
    cluster.servers[0].start(None);
    cluster.servers[1].start(None);
    receiver.accepted(&format!("resolved {object}")).await;
    receiver.assert_one_message(&firing);
}
