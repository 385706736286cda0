//! A minority accepts no writes and serves no stale reads, and all servers converge after the partition heals.

use gantry_raft::{ProposeError, ReadError};
use gantry_state::{Outcome, Precondition, PreconditionFailure};

use crate::harness::{Cluster, committed, id, put, put_all, tag};

#[tokio::test(flavor = "multi_thread")]
async fn a_minority_with_the_old_leader_neither_writes_nor_reads() {
    let cluster = Cluster::new(5, |options| options.deadline_ms = 3000).await;
    let old = cluster.leader().await;
    let others = cluster.others(old);
    let minority = [old, others[0]];
    let majority = &others[1..];
    put_all(&cluster.server(old), 1..=10).await;
    cluster.net.partition(&minority, majority);
    let new = cluster.leader_among(majority).await;
    committed(cluster.server(new).propose(put(1000)).await);
    for id in minority {
        let server = cluster.server(id);
        let (read, written) = tokio::join!(server.linearizable(), server.propose(put(2000 + id.0)));
        assert_eq!(read.unwrap_err(), ReadError::NoLeader { waited_ms: 3000 });
        assert!(matches!(
            written.unwrap_err(),
            ProposeError::NoLeader { .. } | ProposeError::Unknown { .. }
        ));
        assert!(
            server.state().tag(&tag(1000)).is_none(),
            "the local state is stale and was not served as current"
        );
    }
    for id in majority {
        assert!(
            cluster
                .server(*id)
                .linearizable()
                .await
                .unwrap()
                .tag(&tag(1000))
                .is_some()
        );
    }
    cluster.net.heal();
    for id in cluster.ids() {
        assert!(
            cluster
                .server(id)
                .linearizable()
                .await
                .unwrap()
                .tag(&tag(1000))
                .is_some()
        );
    }
    let state = cluster.converged().await;
    assert!((1..=10).all(|number| state.tag(&tag(number)).is_some()));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_read_of_a_restarted_sole_server_sees_all_its_writes() {
    let mut cluster = Cluster::new(1, |_| ()).await;
    put_all(&cluster.server(id(1)), 1..=20).await;
    cluster.stop(id(1)).await;
    let server = cluster.start(id(1)).await;
    for number in 20..=22 {
        assert!(server.linearizable().await.unwrap().tag(&tag(number)).is_some());
        committed(server.propose(put(number + 1)).await);
    }
    drop(server);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_linearizable_read_anywhere_sees_the_write_acknowledged_just_before() {
    let cluster = Cluster::new(3, |_| ()).await;
    let servers = cluster.servers();
    for number in 1..=60 {
        let writer = &servers[number as usize % 3];
        let reader = &servers[(number as usize + 1) % 3];
        committed(writer.propose(put(number)).await);
        assert!(
            writer.state().tag(&tag(number)).is_some(),
            "a server reads its own write"
        );
        assert!(reader.linearizable().await.unwrap().tag(&tag(number)).is_some());
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_server_does_not_disrupt_the_leader_when_it_returns() {
    let cluster = Cluster::new(3, |_| ()).await;
    let leader = cluster.leader().await;
    let isolated = cluster.others(leader)[0];
    let term = cluster.server(leader).leadership().borrow().term;
    cluster.net.partition(&[isolated], &cluster.others(isolated));
    // Long enough for several election attempts; without pre-vote, each would raise its term.
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    cluster.net.heal();
    put_all(&cluster.server(isolated), 1..=20).await;
    cluster.converged().await;
    assert_eq!(cluster.server(leader).leadership().borrow().term, term);
    assert_eq!(cluster.leader().await, leader);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_decided_on_a_lease_read_is_rejected_after_a_leader_change() {
    let cluster = Cluster::new(3, |_| ()).await;
    // Retry, since the lease may have just expired on a busy machine.
    let seen = async {
        loop {
            let leader = cluster.leader().await;
            committed(cluster.server(leader).propose(put(1)).await);
            if let Some(view) = cluster.server(leader).as_leader().await {
                return (leader, view);
            }
        }
    };
    let (old, (state, term)) = tokio::time::timeout(std::time::Duration::from_secs(30), seen)
        .await
        .expect("a leader has a view");
    assert!(state.tag(&tag(1)).is_some());
    let others = cluster.others(old);
    assert!(cluster.server(others[0]).as_leader().await.is_none());
    let write = |number| put(number).requiring(Precondition::Term(term));
    committed(cluster.server(old).propose(write(2)).await);
    cluster.net.partition(&[old], &others);
    let new = cluster.leader_among(&others).await;
    let late = cluster
        .server(new)
        .propose(write(3))
        .await
        .expect("there is a majority");
    assert!(
        matches!(late, Outcome::Rejected(PreconditionFailure::Term { .. })),
        "{late:?}"
    );
    cluster.net.heal();
    cluster.stop_all().await;
}
