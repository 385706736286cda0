//! The message loop of one open session.

use std::sync::Arc;

use gantry_lifecycle::Update;
use gantry_model::assignment_digest::BucketMask;
use gantry_model::demand::{DemandSample, UsageSample};
use gantry_model::spec::Usage;
use gantry_model::trial::TrialReport;
use gantry_model::usage_report::UsageReport;
use gantry_model::{ApiError, DurationMs, ReplicaId, ServiceId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::internal::{self, Assignments, Status as StatusItem, Statuses, agent_message, server_message};
use gantry_rpc::session::{SessionLink, SessionLoss};
use gantry_rpc::{Revocations, ServerPool};
use gantry_runtime::since_boot_ms;
use tokio::sync::{broadcast, mpsc, watch};

use super::announcements::LeaderAnnouncements;
use super::{NodeInfo, Session, SessionChannels};
use crate::limits::{REPORT_INTERVAL, REPORT_LEAD_MAX, STATUSES_PER_MESSAGE};
use crate::node::context::Shared;
use crate::node::outbox::StatusUpdate;
use crate::node::report::NodeDynamicInfo;
use crate::replica::supervisor::{Ack, Incoming};

/// An open session with the leader.
pub(super) struct SessionStream<'a> {
    link: &'a mut SessionLink,
    shared: Arc<Shared>,
    node_info: NodeInfo,
    dynamic_info: watch::Receiver<NodeDynamicInfo>,
    channels: SessionChannels,
    epoch: u64,
    last_ack: Ack,
    flush_at: Option<Timestamp>,
    /// When the last status message was sent.
    reported_at: Timestamp,
    /// When the next one would be due if all had kept their interval.
    paced_at: Timestamp,
    /// When the statuses that earlier sessions took are sent again, since the leader may have missed any of them.
    resend_at: Option<Timestamp>,
    heartbeat_at: Timestamp,
    lease: DurationMs,
    announcements: Arc<LeaderAnnouncements>,
    revocations: Revocations,
    servers: ServerPool,
    tunnel_requests: broadcast::Sender<String>,
}

enum Wake {
    Received(
        Result<Box<server_message::Message>, SessionLoss>,
        mpsc::OwnedPermit<Incoming>,
    ),
    Heartbeat,
    Outbox,
    Deferred,
    Resend,
    Flush,
    Acks,
    Inventory,
    DynamicInfo,
    Announced,
}

impl<'a> SessionStream<'a> {
    /// `dynamic_info` has last seen the value that the hello contained.
    pub(super) fn new(
        session: &Session,
        link: &'a mut SessionLink,
        dynamic_info: watch::Receiver<NodeDynamicInfo>,
    ) -> Self {
        let now = session.shared.clock.now();
        Self {
            shared: Arc::clone(&session.shared),
            node_info: session.node_info.clone(),
            dynamic_info,
            channels: session.channels.clone(),
            epoch: session.epoch,
            last_ack: *session.channels.acks.borrow(),
            flush_at: Some(now),
            reported_at: Timestamp(0),
            paced_at: now,
            resend_at: Some(now.after(link.resend_delay())),
            heartbeat_at: now,
            lease: DurationMs(link.welcome().lease_ms),
            announcements: Arc::clone(&session.announcements),
            revocations: session.servers.revocations().clone(),
            servers: session.servers.clone(),
            tunnel_requests: session.tunnel_requests.clone(),
            link,
        }
    }

    /// Runs the session until it is lost, or returns `None` if the core has stopped. `hello_ms` is the send time of the hello, on the
    /// lease clock.
    pub(super) async fn run(&mut self, hello_ms: u64) -> Option<SessionLoss> {
        // Earlier announcements concerned the previous leader.
        self.announcements.drain();
        // Start the lease before the core receives replicas that depend on it.
        self.shared.lease.begin(hello_ms, self.lease);
        let started = Incoming::SessionStarted {
            epoch: self.epoch,
            is_recovered: self.link.welcome().is_recovered,
        };
        self.channels.incoming.send(started).await.ok()?;
        self.channels.inventory.mark_changed();
        loop {
            let wake = self.select().await?;
            if let Err(loss) = self.apply(wake) {
                return Some(loss);
            }
        }
    }

    /// Returns the next event, or `None` if the core has stopped.
    async fn select(&mut self) -> Option<Wake> {
        let clock = &self.shared.clock;
        let flush_at = self.flush_at;
        let resend_at = self.resend_at;
        let deferred_at = self.shared.outbox.next_due();
        let heartbeat_at = self.heartbeat_at;
        // Read the next message only when the core has capacity for it.
        let core = self.channels.incoming.clone();
        let link = &mut *self.link;
        let receive = async move {
            let permit = core.reserve_owned().await.ok()?;
            Some(Wake::Received(link.receive().await.map(Box::new), permit))
        };
        Some(tokio::select! {
            biased;
            () = clock.sleep_until(Some(heartbeat_at)) => Wake::Heartbeat,
            () = clock.sleep_until(resend_at), if resend_at.is_some() => Wake::Resend,
            () = clock.sleep_until(flush_at), if flush_at.is_some() => Wake::Flush,
            () = clock.sleep_until(deferred_at), if deferred_at.is_some() => Wake::Deferred,
            () = self.shared.outbox.changed() => Wake::Outbox,
            Ok(()) = self.channels.acks.changed() => Wake::Acks,
            Ok(()) = self.channels.inventory.changed() => Wake::Inventory,
            Ok(()) = self.dynamic_info.changed() => Wake::DynamicInfo,
            wake = receive => wake?,
            // Last, because anyone can send announcements.
            () = self.announcements.next() => Wake::Announced,
        })
    }

    fn apply(&mut self, wake: Wake) -> Result<(), SessionLoss> {
        let now = self.shared.clock.now();
        match wake {
            Wake::Received(message, permit) => self.receive(*message?, permit)?,
            Wake::Heartbeat => {
                self.heartbeat_at = now.after(self.link.heartbeat_interval());
                let sent_ms = since_boot_ms();
                let renew = self.shared.cluster_view.load().is_leased();
                self.link.heartbeat(internal::Heartbeat { sent_ms, renew })?;
            }
            Wake::Announced => self.link.request_probe(),
            Wake::Deferred => self.shared.outbox.queue_due(now),
            Wake::Outbox if now < self.next_report_at() => {
                self.flush_at = Some(self.next_report_at());
                self.send_demand()?;
            }
            Wake::Resend => {
                self.resend_at = None;
                self.shared.outbox.resend_all();
            }
            Wake::Outbox | Wake::Flush => {
                self.flush_at = None;
                self.report(now)?;
            }
            Wake::Acks => self.send_acks()?,
            Wake::DynamicInfo => {
                let hello = self
                    .node_info
                    .hello(&self.dynamic_info.borrow_and_update(), self.revocations.revision());
                self.link.send(agent_message::Message::Hello(hello))?;
            }
            Wake::Inventory => {
                let images = self.channels.inventory.borrow_and_update().as_ref().clone();
                self.link
                    .send(agent_message::Message::Inventory(internal::Inventory { images }))?;
            }
        }
        Ok(())
    }

    fn receive(
        &mut self,
        message: server_message::Message,
        permit: mpsc::OwnedPermit<Incoming>,
    ) -> Result<(), ApiError> {
        match message {
            server_message::Message::Assignments(assignments) => {
                self.shared.lease.renew(assignments.acked_ms, self.lease);
                let update = update(assignments)?;
                permit.send(Incoming::Assignments {
                    epoch: self.epoch,
                    update,
                });
            }
            server_message::Message::Renewed(renewed) => self.shared.lease.renew(renewed.acked_ms, self.lease),
            // Half of the lease may already have elapsed.
            server_message::Message::UdpHeartbeatStatus(status) if !status.receiving => {
                self.heartbeat_at = self.shared.clock.now();
            }
            server_message::Message::Revocations(update) => {
                self.revocations.merge(Convert::from_proto(update)?);
            }
            server_message::Message::CaGeneration(generation) => self.revocations.announce_ca(generation),
            server_message::Message::Welcome(welcome) => {
                self.link.update_servers(&self.servers, &welcome);
                super::save_servers(&self.shared, &self.servers);
            }
            server_message::Message::TunnelRequests(requests) => {
                for server in requests.servers {
                    // Fails only if the listener has stopped.
                    drop(self.tunnel_requests.send(self.link.address_of(server)));
                }
            }
            server_message::Message::Withdrawn(_) => self.shared.node_shutdown.withdrawn.cancel(),
            server_message::Message::UdpHeartbeatStatus(_) | server_message::Message::Part(_) => {}
        }
        Ok(())
    }

    fn next_report_at(&self) -> Timestamp {
        match self.shared.outbox.expects_more() {
            true => self.reported_at.after(REPORT_INTERVAL),
            false => Timestamp(self.paced_at.0.saturating_sub(REPORT_LEAD_MAX.0)),
        }
    }

    /// Sends the metrics ahead of the statuses if they include demand, for which clients may wait.
    fn send_demand(&mut self) -> Result<(), SessionLoss> {
        match self.shared.outbox.has_demand() {
            true => self.send_metrics(),
            false => Ok(()),
        }
    }

    fn send_metrics(&mut self) -> Result<(), SessionLoss> {
        let (usage, demand) = self.shared.outbox.take_metrics();
        let load = self.shared.outbox.take_load().as_ref().map(node_load);
        let trials = self.shared.outbox.take_trials();
        if usage.is_empty() && demand.is_empty() && trials.is_empty() && load.is_none() {
            return Ok(());
        }
        let report = internal::MetricsReport {
            items: usage.iter().map(sample_item).collect(),
            demand: demand.iter().flat_map(demand_items).collect(),
            load,
            trials: trials.iter().map(trial_item).collect(),
        };
        self.link.send(agent_message::Message::MetricsReport(report))
    }

    fn report(&mut self, now: Timestamp) -> Result<(), SessionLoss> {
        self.send_metrics()?;
        let reports = self.shared.outbox.take(STATUSES_PER_MESSAGE);
        // Taken after the statuses, so that no status overtakes an earlier warning.
        let warnings = self.shared.outbox.take_warnings();
        if reports.is_empty() && warnings.is_empty() {
            return Ok(());
        }
        self.reported_at = now;
        self.paced_at = self.paced_at.max(now).after(REPORT_INTERVAL);
        let items = reports.into_iter().map(status_item).collect();
        self.link
            .send(agent_message::Message::Statuses(Statuses { items, warnings }))
    }

    fn send_acks(&mut self) -> Result<(), SessionLoss> {
        let ack = *self.channels.acks.borrow_and_update();
        // An acknowledgement must not overtake the demand that was measured for it.
        self.send_demand()?;
        let before = std::mem::replace(&mut self.last_ack, ack);
        if ack.resyncs != before.resyncs {
            let set = ack.applied.number;
            self.link
                .send(agent_message::Message::Applied(internal::Applied { set, resync: true }))?;
        }
        let is_current = ack.applied.epoch == self.epoch && ack.applied.number > 0;
        if is_current && ack.applied != before.applied {
            let set = ack.applied.number;
            self.link.send(agent_message::Message::Applied(internal::Applied {
                set,
                resync: false,
            }))?;
        }
        Ok(())
    }
}

fn update(assignments: Assignments) -> Result<Update, ApiError> {
    let (put, mut hashes): (Vec<_>, Vec<u64>) = assignments.decode_put()?.into_iter().unzip();
    let (change, change_hashes): (Vec<_>, Vec<u64>) = assignments.decode_changes()?.into_iter().unzip();
    hashes.extend(change_hashes);
    let kept = BucketMask::from_words(&assignments.matching_buckets)
        .ok_or_else(|| ApiError::invalid("assignment set", "invalid mask of unchanged buckets"))?;
    Ok(Update {
        applies_to: assignments.applies_to,
        results_in: assignments.results_in,
        kept,
        hashes,
        put,
        change,
        remove: Convert::from_proto(assignments.removed)?,
    })
}

fn node_load(report: &UsageReport) -> internal::NodeLoad {
    internal::NodeLoad {
        cpu_available_milli: report.cpu.available,
        cpu_total_milli: report.cpu.total,
        memory_available_bytes: report.memory.available,
        memory_total_bytes: report.memory.total,
        peaks: report.replicas.iter().map(usage_item).collect(),
    }
}

fn usage_item((replica, usage): (&ReplicaId, &Usage)) -> internal::ReplicaUsage {
    internal::ReplicaUsage {
        replica: replica.0,
        cpu_milli: usage.cpu.0,
        memory_bytes: usage.memory.0,
        ..internal::ReplicaUsage::default()
    }
}

fn sample_item((container, sample): (&ReplicaId, &UsageSample)) -> internal::ReplicaUsage {
    internal::ReplicaUsage {
        period_ms: sample.period.0,
        is_saturated: sample.is_saturated,
        ..usage_item((container, &sample.usage))
    }
}

fn demand_items((frontend, samples): (&ServiceId, &Vec<DemandSample>)) -> Vec<internal::FrontendDemand> {
    let item = |sample: &DemandSample| internal::FrontendDemand {
        frontend: frontend.0,
        sample: Some(sample.to_proto()),
    };
    samples.iter().map(item).collect()
}

fn trial_item((service, report): (&ServiceId, &TrialReport)) -> internal::ServiceTrial {
    internal::ServiceTrial {
        service: service.0,
        report: Some(report.to_proto()),
    }
}

fn status_item(reports: StatusUpdate) -> StatusItem {
    match reports {
        StatusUpdate::Observed(replica, observed) => StatusItem::new(replica, Some(&observed)),
        StatusUpdate::Removed(replica) => StatusItem::new(replica, None),
    }
}
