//! The life cycle of users' credentials, and the confinement of a user to its namespace.

use gantry_env::System;
use gantry_model::ErrorCode;
use gantry_pki::{KeyRequest, RetrySecret};
use gantry_proto::api::resource::Spec;
use gantry_proto::api::{CreateJoinTokenRequest, Kind, MemberRole, Route, SiteMaintenance, TokenType};
use gantry_proto::api::{
    EventsRequest, ExecInput, ExecStart, ExplainRequest, FindReplicasRequest, LogsRequest, WatchEvent, WatchRequest,
    exec_input,
};
use gantry_rpc::renewal::Authority;
use gantry_rpc::{Credentials, RetryPolicy, ServerPool, enroll_with_secret};
use tonic::{Code, Status, Streaming};

use crate::agent::FakeAgent;
use crate::client::{Client, binding, code, is_denial, resource, strings, user};
use crate::servers::{Cluster, DEADLINE};
use crate::services::{application, with_agents};

/// Opens a watch and returns it with the number of objects in its initial state.
async fn watch(client: &Client, namespace: &str, kind: Kind) -> Result<(Streaming<WatchEvent>, usize), Status> {
    let request = client.request(WatchRequest {
        kind: kind.into(),
        namespace: namespace.into(),
        send_initial_state: true,
        bookmark_interval_ms: 60_000,
        ..WatchRequest::default()
    });
    let mut stream = client.resources().watch(request).await?.into_inner();
    let mut count = 0;
    while stream.message().await?.expect("the watch is open").resource.is_some() {
        count += 1;
    }
    Ok((stream, count))
}

pub async fn watch_services(client: &Client) -> Streaming<WatchEvent> {
    watch(client, "shop", Kind::Service).await.expect("the watch opens").0
}

pub async fn assert_aborted(mut stream: Streaming<WatchEvent>) {
    let next = tokio::time::timeout(DEADLINE, stream.message()).await;
    next.expect("the watch ends").expect_err("the watch ends with an error");
}

#[tokio::test(flavor = "multi_thread")]
async fn join_token_is_valid_once() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    admin.create(user("alice")).await.expect("created");
    let token = admin
        .create_token("alice", TokenType::Join, 0)
        .await
        .expect("a token")
        .token;
    assert_eq!(code(cluster.bearer(&token).who_am_i().await), Code::Unauthenticated);

    let mut joined = Vec::new();
    for result in futures::future::join_all((0..4).map(|_| cluster.join(&token))).await {
        match result {
            Ok(client) => joined.push(client),
            Err(error) => assert_eq!(error.code, ErrorCode::Denied, "{error}"),
        }
    }
    assert_eq!(joined.len(), 1, "one of the concurrent enrolments succeeds");
    assert_eq!(joined[0].who_am_i().await.expect("a valid certificate").user, "alice");
    assert!(cluster.join(&token).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn single_use_token_enrolls_one_machine_which_can_repeat_its_join() {
    let cluster = Cluster::start(3).await;
    let request = CreateJoinTokenRequest {
        role: MemberRole::Agent.into(),
        ttl_ms: 0,
        single_use: true,
    };
    let created = cluster.admin().cluster().create_token(request).await;
    let token = created.expect("a token").into_inner().token;
    let secrets = [(); 3].map(|()| RetrySecret::generate(&System));
    let join = async |machine: usize, server: usize| {
        let servers = [cluster.servers[server].address.to_string()];
        enroll_with_secret(&servers, &token, "node", &secrets[machine], RetryPolicy::DAEMON).await
    };

    let results = futures::future::join_all((0..3).map(|machine| join(machine, machine))).await;
    let winner = results.iter().position(Result::is_ok).expect("one machine has joined");
    let id = &results[winner].as_ref().expect("it has joined").identity.id;
    for machine in (0..3).filter(|machine| *machine != winner) {
        let error = results[machine].as_ref().expect_err("only one machine joins");
        assert!(error.reason.contains("already used"), "{error}");
        assert!(join(machine, winner).await.is_err());
    }
    let repeated = join(winner, (winner + 1) % 3).await.expect("the join can be repeated");
    assert_eq!(repeated.identity.id, *id);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_gets_the_address_of_a_server_only_if_it_listens_there() {
    let cluster = Cluster::start(1).await;
    let servers = vec![cluster.servers[0].address.to_string()];
    // Like one behind a proxy, it connects from the server's address and advertises it, but does not listen there.
    let agent = FakeAgent::start(servers.clone(), &cluster.report.agent_token, "remote").await;
    agent.until(|received| received.complete_sets > 0).await;
    let pool = ServerPool::new(
        servers,
        Credentials::new(agent.identity.clone()).expect("usable credentials"),
    );
    let request = KeyRequest::generate().expect("a key");
    let reply = pool.renew(request.csr_der.clone()).await.expect("renewed");
    let renewed = request
        .into_identity(&reply.certificate_pem, &reply.ca_pem)
        .expect("an identity");
    for identity in [&agent.identity, &renewed] {
        let names = identity.names().expect("a certificate");
        assert!(
            !names.contains(&cluster.servers[0].address.ip().to_string()),
            "{names:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_token_is_rejected_and_ends_its_watch() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    cluster.add_user("alice", "view", "shop").await;
    let join = admin
        .create_token("alice", TokenType::Join, 1000)
        .await
        .expect("a token");
    // On a loaded machine, a token can expire before its watch opens.
    let mut ttl_ms = 1000;
    let (client, stream) = loop {
        let token = admin
            .create_token("alice", TokenType::Bearer, ttl_ms)
            .await
            .expect("a token");
        let client = cluster.bearer(&token.token);
        match watch(&client, "shop", Kind::Service).await {
            Ok((stream, _)) => break (client, stream),
            Err(status) => assert!(ttl_ms < 16_000, "{status}"),
        }
        ttl_ms *= 2;
    };
    assert_aborted(stream).await;
    assert_eq!(code(client.who_am_i().await), Code::Unauthenticated);
    assert!(cluster.join(&join.token).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_user_ends_its_calls_credentials_and_bindings() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.admin();
    let clients = [
        cluster.add_user("alice", "view", "shop").await,
        cluster.bearer_of("alice").await,
    ];
    let join = admin.create_token("alice", TokenType::Join, 0).await.expect("a token");
    let bob = cluster.add_unbound_user("bob").await;
    admin
        .create(binding("shop", "both", "view", &["alice", "bob"]))
        .await
        .expect("created");
    let watches = [watch_services(&clients[0]).await, watch_services(&clients[1]).await];

    admin.delete(Kind::User, "", "alice").await.expect("deleted");
    for stream in watches {
        assert_aborted(stream).await;
    }
    assert_eq!(
        code(admin.get(Kind::RoleBinding, "shop", "alice").await),
        Code::NotFound
    );
    let shared = admin
        .get(Kind::RoleBinding, "shop", "both")
        .await
        .expect("the binding has another subject");
    assert!(
        matches!(&shared.spec, Some(Spec::RoleBinding(binding)) if binding.users == ["bob"]),
        "{shared:?}"
    );
    watch_services(&bob).await;

    // A new user with the same name does not revive the old credentials.
    cluster.add_user("alice", "view", "shop").await;
    for client in &clients {
        assert!(client.who_am_i().await.is_err());
    }
    assert!(cluster.join(&join.token).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_token_or_binding_ends_only_the_calls_that_need_it() {
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    let alice = cluster.add_user("alice", "view", "shop").await;
    let bob = cluster.add_user("bob", "view", "shop").await;
    let token = bob.create_token("bob", TokenType::Bearer, 0).await.expect("a token");
    let of_alice = watch_services(&alice).await;
    let of_token = watch_services(&cluster.bearer(&token.token)).await;
    let mut of_bob = watch_services(&bob).await;

    admin.delete(Kind::RoleBinding, "shop", "alice").await.expect("deleted");
    assert_aborted(of_alice).await;
    assert!(is_denial(code(watch(&alice, "shop", Kind::Service).await)));
    admin.delete(Kind::AccessToken, "", &token.id).await.expect("deleted");
    assert_aborted(of_token).await;

    cluster.apply(&application(0, "app:v1")).await.expect("applied");
    let next = tokio::time::timeout(DEADLINE, of_bob.message()).await;
    assert!(matches!(next, Ok(Ok(Some(_)))), "{next:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_of_another_namespace_are_not_found_by_id() {
    // A prefix of `shop`, to catch filters that compare text.
    const OWN: &str = "sho";
    const KINDS: [Kind; 3] = [Kind::Service, Kind::Revision, Kind::Replica];
    let (cluster, _agents) = with_agents(1, 1).await;
    cluster.apply(&application(1, "app:v1")).await.expect("applied");
    let replica = cluster.ready(1).await.remove(0);
    let outsider = cluster.add_user("outsider", "admin", OWN).await;
    let mut api = outsider.cluster();

    for kind in KINDS {
        assert_eq!(
            watch(&cluster.admin(), "shop", kind).await.expect("the watch opens").1,
            1
        );
        assert_eq!(watch(&outsider, OWN, kind).await.expect("the watch opens").1, 0);
    }
    let request = EventsRequest {
        namespace: OWN.into(),
        after_sequence: 0,
    };
    assert_eq!(api.list_events(request).await.expect("listed").into_inner().events, []);

    let id = replica.id.to_string();
    let names = [
        id.as_str(),
        &id[..6],
        &replica.service.to_string(),
        "web",
        "web.1",
        "node0",
    ]
    .map(String::from);
    // A qualified name selects its own namespace, in which the caller has no role.
    let expected = |name: &str| match name.contains('/') {
        true => Code::PermissionDenied,
        false => Code::NotFound,
    };
    for name in names.iter().cloned().chain([format!("web.1.{id}")]) {
        for kind in KINDS {
            assert_eq!(
                code(outsider.get(kind, OWN, &name).await),
                Code::NotFound,
                "{kind:?} '{name}'"
            );
        }
        let request = FindReplicasRequest {
            namespace: OWN.into(),
            name,
        };
        assert_eq!(code(api.find_replicas(request).await), Code::NotFound);
    }
    // The fake agent has no API, so a lookup that finds the replica fails with `Unavailable` instead.
    for name in names {
        let logs = LogsRequest {
            namespace: OWN.into(),
            replica: name.clone(),
            ..Default::default()
        };
        assert_eq!(code(api.logs(logs).await), expected(&name), "logs of {name}");
        let explain = ExplainRequest {
            namespace: OWN.into(),
            object: name.clone(),
            ..Default::default()
        };
        assert_eq!(code(api.explain(explain).await), expected(&name), "explain {name}");
        let start = ExecStart {
            namespace: OWN.into(),
            replica: name.clone(),
            command: strings(&["true"]),
            ..Default::default()
        };
        let input = tokio_stream::once(ExecInput {
            input: Some(exec_input::Input::Start(start)),
        });
        assert_eq!(code(api.exec(input).await), expected(&name), "exec in {name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_editor_of_the_namespace_starts_and_ends_a_maintenance() {
    const NAME: &str = "maintenance-shop.test";
    let cluster = Cluster::start(1).await;
    let editor = cluster.add_user("alice", "edit", "shop").await;
    let others = [
        cluster.add_user("victor", "view", "shop").await,
        cluster.add_user("bob", "edit", "blog").await,
    ];
    let site = SiteMaintenance {
        host: "shop.test".to_string(),
        retry_after_ms: 1000,
        ..SiteMaintenance::default()
    };
    let spec = Route {
        maintenance: Some(site),
        ..Route::default()
    };
    let route = resource("shop", NAME, Spec::Route(spec));
    for other in &others {
        assert_eq!(code(other.create(route.clone()).await), Code::PermissionDenied);
    }
    editor.create(route).await.expect("it starts");
    for other in &others {
        assert_eq!(
            code(other.delete(Kind::Route, "shop", NAME).await),
            Code::PermissionDenied
        );
    }
    editor.delete(Kind::Route, "shop", NAME).await.expect("it ends");
}
