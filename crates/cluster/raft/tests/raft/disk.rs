//! Group commit: how often writes are synced to disk.

use crate::harness::{Cluster, committed, id, put};

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_share_an_fsync_and_sequential_writes_do_not() {
    let cluster = Cluster::new(1, |_| ()).await;
    let server = cluster.server(id(1));
    let before = server.disk_stats();
    for number in 0..50 {
        committed(server.propose(put(number)).await);
    }
    let sequential = server.disk_stats();
    assert!(
        sequential.fsyncs - before.fsyncs >= 50,
        "each write needs its own fsync: {before:?} {sequential:?}"
    );
    let writers: Vec<_> = (0..64u64)
        .map(|writer| {
            let server = server.clone();
            tokio::spawn(async move {
                for number in 0..50 {
                    committed(server.propose(put(1000 + writer * 100 + number)).await);
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.unwrap();
    }
    let concurrent = server.disk_stats();
    let entries = concurrent.entries - sequential.entries;
    let fsyncs = concurrent.fsyncs - sequential.fsyncs;
    println!("{entries} entries, {fsyncs} fsyncs");
    // The batch size depends on the disk's speed relative to the CPU, but only one batch is in flight.
    assert!(
        entries >= 3200 && fsyncs * 2 < entries,
        "{entries} entries took {fsyncs} fsyncs"
    );
    cluster.stop_all().await;
}
