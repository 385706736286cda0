//! Resets the connections that `gantry_netplan::ResetSchedule` selects.
//!
//! A reset is accepted only with the exact sequence number, which the node does not know, and a client that waits for a response sends
//! nothing that could be answered. But TCP answers a SYN on an established connection with an ACK (RFC 5961, 4.2; RFC 9293, 3.10.7.4).
//! So the node labels the conntrack entry, sends each side a SYN in the name of the other, and its rules answer the ACKs with resets. That
//! works wherever the sockets are, also outside the cluster.
//!
//! The first reset ends the entry, so the server comes first. The client's ACK needs no entry: it is balanced like a new connection, and
//! reset by the replica that it reaches, or by the node if there is none.

mod entries;
mod segments;

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_netplan::{Plan, ResetAction, ResetFilter, ResetSchedule};
use rtnetlink::sys::Socket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::netfilter::Netfilter;
use crate::ping;
use entries::Entry;
use segments::Sender;

/// The pauses before each SYN to the clients. The first lets the servers answer. The others cover the loss of a packet, and exceed the
/// half second for which Linux sends no second ACK of this kind.
const CLIENT_PAUSES: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

/// The selected connections.
type Selection = Vec<(Entry, ResetAction)>;

/// Follows the plans whose rules are in effect, until their sender is dropped.
pub(crate) async fn follow(mut plans: watch::Receiver<Option<Arc<Plan>>>, netfilter: Arc<Netfilter>) {
    let mut schedule = ResetSchedule::default();
    let mut running = JoinSet::new();
    loop {
        let mut deadline = None;
        let plan = plans.borrow_and_update().clone();
        if let Some(plan) = plan {
            while running.try_join_next().is_some() {}
            let mut start = |filter: ResetFilter| {
                if !filter.is_empty() {
                    running.spawn(run(Arc::clone(&netfilter), Arc::clone(&plan), filter));
                }
            };
            let now = System.monotonic();
            start(schedule.follow(&plan, now));
            let silent = silent_among(&plan, schedule.overdue(now)).await;
            start(schedule.give_up(now, |address| silent.contains(&address)));
            deadline = schedule.next_deadline();
        }
        let wait = deadline.map(|deadline| deadline.to_std().saturating_sub(System.monotonic().to_std()));
        tokio::select! {
            changed = plans.changed() => if changed.is_err() { return },
            () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
        }
    }
}

/// Returns the replicas whose nodes are known not to answer.
async fn silent_among(plan: &Plan, replicas: Vec<Ipv4Addr>) -> BTreeSet<Ipv4Addr> {
    let peers: Vec<_> = replicas.iter().filter_map(|address| plan.peer_of(*address)).collect();
    let silent = ping::silent(plan.gateway.address, peers).await.unwrap_or_default();
    let is_silent = |address: &Ipv4Addr| plan.peer_of(*address).is_some_and(|peer| silent.contains(&peer));
    replicas.into_iter().filter(is_silent).collect()
}

async fn run(netfilter: Arc<Netfilter>, plan: Arc<Plan>, filter: ResetFilter) {
    if let Err(error) = reset(&netfilter, plan, filter).await {
        tracing::warn!(%error, "failed to reset the connections to a former primary or a lost replica");
    }
}

async fn reset(netfilter: &Arc<Netfilter>, plan: Arc<Plan>, filter: ResetFilter) -> io::Result<()> {
    let selection = Arc::new(netfilter.run(move |socket| begin(socket, &plan, &filter)).await?);
    if selection.is_empty() {
        return Ok(());
    }
    for pause in CLIENT_PAUSES {
        sleep(pause).await;
        let selection = Arc::clone(&selection);
        tokio::task::spawn_blocking(move || provoke_clients(&selection)).await??;
    }
    // Older kernels keep the entry of a connection that they have reset themselves, and it would catch the next one from that port.
    let finish = move |socket: &mut Socket| {
        let mut labeled = selection.iter().filter(|(_, action)| *action == ResetAction::Reset);
        labeled.try_for_each(|(entry, _)| entry.delete(socket))
    };
    netfilter.run(finish).await
}

/// Labels the connections to reset, and provokes their servers. Returns the connections whose clients are to be provoked.
fn begin(socket: &Socket, plan: &Plan, filter: &ResetFilter) -> io::Result<Selection> {
    let matching = entries::select(socket, |entry| filter.action(plan, entry.destination, entry.server))?;
    let mut sender = Sender::default();
    let mut selection = Selection::new();
    let mut count = 0_usize;
    for (entry, action) in matching {
        match action {
            ResetAction::Reset if entry.is_established => {
                entry.label(socket)?;
                sender.provoke_server(entry.client, entry.destination)?;
                count += 1;
            }
            // The next datagram or SYN is balanced again.
            ResetAction::Reset => entry.delete(socket)?,
            ResetAction::Verify => {}
        }
        if entry.is_established {
            selection.push((entry, action));
        }
    }
    if count > 0 {
        tracing::info!(count, "resetting the connections to a former primary or a lost replica");
    }
    Ok(selection)
}

fn provoke_clients(selection: &Selection) -> io::Result<()> {
    let mut sender = Sender::default();
    let mut entries = selection.iter();
    entries.try_for_each(|(entry, _)| sender.provoke_client(entry.client, entry.destination))
}
