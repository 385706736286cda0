//! Applies a plan to the node's kernel and creates the replicas' network namespaces.
//!
//! **Invariant:** a plan is recorded as applied only after every step has succeeded. After a failure or an agent
//! restart, the next apply starts from the kernel's state and replaces the whole ruleset atomically.
//! Out of scope: when to apply (the agent) and what to apply (the plan).

pub(crate) mod multicast;
mod replicas;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use gantry_model::ReplicaId;
use gantry_model::net::Ipv4Net;
use gantry_netplan::{
    Change, Gateway, Plan, StaleFlows, Transaction, Warning, diff, render_allow_lists, render_commands, render_flows,
    render_ipv6, render_known_clients, render_nft,
};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, RwLock, watch};
use tokio::task::JoinSet;

use crate::config::Config;
use crate::conntrack::{self, RemovedEndpoints};
use crate::conntrack_cleaner::ConntrackCleaner;
use crate::demand::{ConnectionDemand, DemandTracker};
use crate::encrypted::TunnelStatus;
use crate::firewall::{Anchor, Firewall, FirewallReport, Requirements, poll_legacy};
use crate::floating::{self, Assigned, FloatingAnnouncer};
use crate::inventory::Inventory;
use crate::link_events::LinkFilter;
use crate::links::{Links, SERVICE_PROTOCOL};
use crate::netfilter::Netfilter;
use crate::nft_comparison::is_modified;
use crate::node::{self, Names};
use crate::probes::Prober;
use crate::spare_namespaces::SpareNamespaces;
use crate::tcp_endpoints::TcpEndpoints;
use crate::tunnel::{DegradedPath, Tunnels};
use crate::udp_endpoints::UdpEndpoints;
use crate::watch::{Drift, DriftKind, DriftWatcher};
use crate::{ConnectionCounters, NetworkError, flows, nft, nft_netlink, resets, silence};

/// The result of applying a plan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Whether anything changed.
    pub changed: bool,
    /// Nodes whose address is not on any local link, so their replicas are unreachable. Retried on every apply.
    pub unreachable: BTreeMap<Ipv4Net, IpAddr>,
    /// The result of integrating with the host firewall.
    pub firewall: FirewallReport,
    /// Warnings from planning.
    pub warnings: Vec<Warning>,
}

/// The problems that the datapath has found outside its own state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkProblems {
    /// Paths to other nodes.
    pub paths: Vec<DegradedPath>,
    /// The number of nodes to which replica traffic is sent without encryption.
    pub unencrypted_paths: usize,
    /// Rules of the host firewall and missing features of netfilter, each with a hint.
    pub firewall: Vec<String>,
}

/// The datapath of one node. All methods may be called concurrently; applies are serialized.
pub struct NodeDatapath {
    names: Names,
    links: Links,
    applied: Mutex<Option<AppliedPlan>>,
    /// Settings for replica links, from the last apply.
    link_settings: ArcSwapOption<LinkSettings>,
    watch: DriftWatcher,
    netfilter: Arc<Netfilter>,
    tunnels: Tunnels,
    firewall: Firewall,
    anchor: Anchor,
    prober: Arc<Prober>,
    floating: watch::Sender<Assigned>,
    demand: DemandTracker,
    udp_endpoints: UdpEndpoints,
    tcp_endpoints: TcpEndpoints,
    /// Deletes unreplied connections shortly after their endpoint is removed.
    conntrack_cleaner: ConntrackCleaner,
    spare_namespaces: SpareNamespaces,
    /// The last plan that was applied. Unlike `applied`, it can be read during the next apply.
    last_plan: watch::Sender<Option<Arc<Plan>>>,
    /// The same, but never the outdated plan with which [`resume`](Self::resume) has taken over other rules.
    plan_in_effect: watch::Sender<Option<Arc<Plan>>>,
    silent_peers: watch::Receiver<BTreeSet<Ipv4Net>>,
    /// The tasks that follow the plans, which are aborted on drop.
    _tasks: JoinSet<()>,
    /// Write-locked while all replica links are checked, so that none is partially created.
    replicas: RwLock<()>,
    /// The replicas that were attached before a plan had them, and may thus lack addresses.
    unplanned: Mutex<BTreeSet<ReplicaId>>,
}

struct AppliedPlan {
    plan: Arc<Plan>,
    report: Report,
}

/// Settings that replica links depend on.
struct LinkSettings {
    gateway: Gateway,
    mtu: u32,
    /// The replica pools and the VIP pools.
    pools: Vec<Ipv4Net>,
}

impl NodeDatapath {
    /// Opens the datapath in the calling thread's network namespace without changing anything.
    ///
    /// # Errors
    /// Fails if a configured name is invalid or the netlink socket cannot be opened. Must be called inside a tokio
    /// runtime.
    pub fn new(config: Config) -> Result<Self, NetworkError> {
        let anchor_dir = config.anchor_dir.clone();
        let names = Names::new(config, "gv")?;
        let tables = vec![names.table.clone(), flows::table(&names.table), names.tunnel_table()];
        let netfilter = Arc::new(Netfilter::default());
        let filter = LinkFilter::new(&names, SERVICE_PROTOCOL.into());
        let watch = DriftWatcher::start(tables, filter, Arc::clone(&netfilter), poll_legacy)?;
        let firewall = Firewall::new(&names.table);
        let (plan_in_effect, plans) = watch::channel(None);
        let (silent, silent_peers) = watch::channel(BTreeSet::new());
        let counters = ConnectionCounters::new(Arc::clone(&netfilter), flows::table(&names.table));
        let mut tasks = JoinSet::new();
        tasks.spawn(resets::follow(plans.clone(), Arc::clone(&netfilter)));
        tasks.spawn(silence::monitor(plans, counters, silent));
        Ok(Self {
            links: Links::open(&Handle::current())?,
            applied: Mutex::new(None),
            link_settings: ArcSwapOption::empty(),
            demand: DemandTracker::new(&names.table, Arc::clone(&netfilter), firewall.denies()),
            firewall,
            anchor: Anchor::new(anchor_dir, &names),
            prober: Arc::new(Prober::new(&names)),
            floating: watch::Sender::default(),
            udp_endpoints: UdpEndpoints::default(),
            tcp_endpoints: TcpEndpoints::default(),
            conntrack_cleaner: ConntrackCleaner::default(),
            spare_namespaces: SpareNamespaces::start(),
            tunnels: Tunnels::start(&names, watch.link_notifier()),
            watch,
            netfilter,
            last_plan: watch::Sender::new(None),
            plan_in_effect,
            silent_peers,
            _tasks: tasks,
            replicas: RwLock::new(()),
            unplanned: Mutex::default(),
            names,
        })
    }

    /// Creates the WireGuard links and keys that this node needs to encrypt traffic. [`tunnels`](Self::tunnels) returns
    /// the public keys for other nodes.
    pub async fn init_encryption(&self) {
        if let Err(error) = self.tunnels.init_encryption(&self.links).await {
            let error = &error as &dyn std::error::Error;
            tracing::info!(error, "traffic encryption is unavailable on this node");
        }
    }

    /// Returns the status of the node's WireGuard links, which may change on every apply.
    pub fn tunnels(&self) -> TunnelStatus {
        self.tunnels.status()
    }

    /// Returns the destinations of the machine's routes, except default routes and those of the cluster, in ascending order. If there are
    /// too many to report, the smallest networks are left out.
    ///
    /// # Errors
    /// Fails if the kernel query fails.
    pub async fn routed_networks(&self) -> Result<Vec<Ipv4Net>, NetworkError> {
        self.links.routed_networks().await
    }

    /// Returns the current results of the probes and of the firewall inspection.
    pub fn problems(&self) -> NetworkProblems {
        NetworkProblems {
            paths: self.tunnels.degraded_paths(),
            unencrypted_paths: self.tunnels.unencrypted_paths(),
            firewall: [
                self.firewall.report().blocking_rules,
                self.watch.rule_conflicts(),
                self.demand.problems(),
                self.anchor.problems(),
            ]
            .concat(),
        }
    }

    /// Returns the prober of this datapath.
    pub fn prober(&self) -> Arc<Prober> {
        Arc::clone(&self.prober)
    }

    /// Returns the counters of the connections that this node has passed to replicas.
    pub fn connection_counters(&self) -> ConnectionCounters {
        ConnectionCounters::new(Arc::clone(&self.netfilter), flows::table(&self.names.table))
    }

    /// Waits until the nodes that do not answer differ from `known`, and returns their subnets for the next plan. Cancel-safe.
    pub async fn wait_for_silent_peers(&self, known: &BTreeSet<Ipv4Net>) -> BTreeSet<Ipv4Net> {
        let mut silent = self.silent_peers.clone();
        let changed = silent
            .wait_for(|silent| silent != known)
            .await
            .map(|silent| silent.clone());
        match changed {
            Ok(silent) => silent,
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the measurement of the connections to the frontends that have a demand policy.
    pub fn connection_demand(&self) -> ConnectionDemand {
        self.demand.demand()
    }

    /// Returns the task that answers ARP for the floating addresses of the applied plans.
    pub fn floating_announcer(&self) -> FloatingAnnouncer {
        FloatingAnnouncer::new(self.floating.subscribe(), floating::table(&self.names.table))
    }

    fn set_floating(&self, plan: &Plan) {
        if *self.floating.borrow() != plan.floating {
            self.floating.send_replace(plan.floating.clone());
        }
    }

    /// Applies the plan to the kernel, changing only what differs from the previously applied plan.
    ///
    /// # Errors
    /// Fails if the kernel rejects a change; the next apply is then a full one. An unreachable node is not an error.
    pub async fn apply(&self, plan: &Plan) -> Result<Report, NetworkError> {
        let mut applied = self.applied.lock().await;
        self.demand.prepare(&self.watch, &plan.demand).await;
        let report = match applied.take() {
            None => self.apply_all(plan).await?,
            Some(before) => self.apply_change(&before, plan).await?,
        };
        self.complete_unplanned(plan).await?;
        self.anchor.ensure(&self.watch, plan, self.tunnels.filter()).await;
        self.set_floating(plan);
        let plan = Arc::new(plan.clone());
        self.prober.set_plan(Arc::clone(&plan));
        self.last_plan.send_replace(Some(Arc::clone(&plan)));
        self.plan_in_effect.send_replace(Some(Arc::clone(&plan)));
        *applied = Some(AppliedPlan {
            plan,
            report: report.clone(),
        });
        Ok(report)
    }

    /// Applies the plan without assuming that the previous plan is still in place, to restore state that was removed
    /// externally. Replaces the whole ruleset atomically.
    ///
    /// # Errors
    /// See [`apply`](Self::apply).
    pub async fn reapply(&self, plan: &Plan) -> Result<Report, NetworkError> {
        self.applied.lock().await.take();
        self.apply(plan).await
    }

    /// Takes over the state of a previous agent. The plan may be older than the one that agent last applied, so
    /// existing rules are kept until the next [`apply`](Self::apply) replaces them. If there are no rules, or they are this
    /// datapath's, this is a [`repair`](Self::repair).
    ///
    /// # Errors
    /// See [`apply`](Self::apply).
    pub async fn resume(&self, plan: &Plan, drift: Drift) -> Result<Report, NetworkError> {
        {
            let applied = self.applied.lock().await;
            if applied.is_none() && nft::has_table(&self.names.table).await? {
                self.ensure_links(plan).await?;
                // The firewall may have been reloaded while no agent ran.
                self.firewall.allow(Requirements::of_plan(plan)).await;
                self.demand.prepare(&self.watch, &plan.demand).await;
                self.demand.commit(&plan.demand);
                self.set_floating(plan);
                self.last_plan.send_replace(Some(Arc::new(plan.clone())));
                self.anchor.restore(&self.watch, plan, None).await;
                return Ok(Report::default());
            }
        }
        self.repair(plan, drift).await
    }

    /// Waits until the applied state may have been changed externally. While another program keeps undoing repairs of one kind,
    /// drift of that kind is reported with a growing delay. Cancel-safe.
    pub async fn wait_for_drift(&self) -> Drift {
        self.watch.wait_for_drift().await
    }

    /// Applies the plan, compares the given kinds of kernel state with it, and restores what differs. Changes nothing if nothing
    /// differs.
    ///
    /// # Errors
    /// See [`apply`](Self::apply).
    pub async fn repair(&self, plan: &Plan, drift: Drift) -> Result<Report, NetworkError> {
        let report = self.apply(plan).await?;
        let mut applied = self.applied.lock().await;
        let Some(plan) = applied.as_ref().map(|applied| Arc::clone(&applied.plan)) else {
            return Ok(report);
        };
        if let Err(error) = self.repair_applied(&plan, drift).await {
            *applied = None;
            return Err(error);
        }
        let firewall = self.firewall.report();
        Ok(Report { firewall, ..report })
    }

    async fn repair_applied(&self, plan: &Plan, drift: Drift) -> Result<(), NetworkError> {
        // After a flush, the administrator's denies must be back before the published ports are.
        if drift.firewall {
            self.firewall.set_published_ports(plan.published_ports());
            if self.firewall.allow(Requirements::of_plan(plan)).await {
                self.watch.record_repair(DriftKind::Firewall);
            }
        }
        if drift.rules {
            self.repair_rules(plan).await?;
        }
        if drift.links {
            self.repair_links(plan).await?;
            // The probes may have changed whose plain packets are admitted.
            self.anchor.ensure(&self.watch, plan, self.tunnels.filter()).await;
        }
        if drift == Drift::ALL {
            self.anchor.restore(&self.watch, plan, self.tunnels.filter()).await;
        }
        Ok(())
    }

    /// Replaces the tables that differ from the plan.
    async fn repair_rules(&self, plan: &Plan) -> Result<(), NetworkError> {
        let Some(generation) = self.watch.unverified_generation() else {
            return Ok(());
        };
        let table = &self.names.table;
        let flow_table = flows::table(table);
        let mut restored = Vec::new();
        let is_flow_table_modified =
            self.udp_endpoints.has_set() && is_modified(&flow_table, render_flows(plan, &flow_table)).await?;
        if is_flow_table_modified {
            self.ensure_flow_table(plan, true).await?;
            restored.push(format!("table {flow_table}"));
        }
        let is_tunnel_table_modified = self.tunnels.is_table_modified().await?;
        self.tunnels
            .ensure_rules(&self.watch, plan, is_tunnel_table_modified)
            .await?;
        if is_tunnel_table_modified {
            restored.push(format!("table {}", self.names.tunnel_table()));
        }
        if is_modified(table, render_nft(plan, table)).await? {
            self.replace_rules(plan).await?;
            self.delete_stale_flows(plan).await?;
            restored.push(format!("table {table}"));
        }
        self.watch.set_verified(generation);
        self.watch.record_restored(DriftKind::Rules, &restored);
        Ok(())
    }

    async fn repair_links(&self, plan: &Plan) -> Result<(), NetworkError> {
        let _exclusive = self.replicas.write().await;
        let before = self.inventory(plan).await?;
        self.ensure_links(plan).await?;
        self.ensure_tunnels(plan).await?;
        self.set_routes(plan, &plan.routes).await?;
        let mut restored = self.inventory(plan).await?.added_since(&before);
        restored.extend(self.repair_replica_links(plan).await?);
        self.watch.record_restored(DriftKind::Links, &restored);
        Ok(())
    }

    async fn inventory(&self, plan: &Plan) -> Result<Inventory, NetworkError> {
        let vxlan = self.names.tunnel_links().vxlan;
        let mut inventory = Inventory::read(&self.links, &[self.names.link.as_str(), vxlan.as_str()]).await?;
        inventory.add_service_objects(&self.links, plan.has_ipv6()).await?;
        inventory.remove_probe_routes(plan.gateway.subnet);
        Ok(inventory)
    }

    async fn apply_all(&self, plan: &Plan) -> Result<Report, NetworkError> {
        self.firewall.set_published_ports(plan.published_ports());
        self.firewall.allow(Requirements::of_plan(plan)).await;
        self.ensure_links(plan).await?;
        self.remove_stale_routes(plan).await?;
        self.ensure_tunnels(plan).await?;
        let unreachable = self.set_routes(plan, &plan.routes).await?;
        self.ensure_flow_table(plan, false).await?;
        self.replace_rules(plan).await?;
        self.demand.commit(&plan.demand);
        self.delete_stale_flows(plan).await?;
        Ok(Report {
            changed: true,
            unreachable,
            firewall: self.firewall.report(),
            warnings: plan.warnings.clone(),
        })
    }

    /// Deletes the conntrack entries that may contradict the plan, after a time in which other rules or none applied.
    async fn delete_stale_flows(&self, plan: &Plan) -> Result<(), NetworkError> {
        conntrack::delete_stale(&self.netfilter, StaleFlows::of(plan)).await?;
        let removed = Arc::new(RemovedEndpoints::AllExcept(
            plan.replica_pools.clone(),
            plan.endpoints(),
        ));
        let udp_endpoints = conntrack::delete_udp(&self.netfilter, plan.subnets(), Arc::clone(&removed)).await?;
        self.udp_endpoints.set_existing(udp_endpoints);
        self.conntrack_cleaner.schedule(&self.netfilter, removed);
        Ok(())
    }

    async fn apply_change(&self, before: &AppliedPlan, plan: &Plan) -> Result<Report, NetworkError> {
        let change = diff(&before.plan, plan);
        if Requirements::of_plan(plan) != Requirements::of_plan(&before.plan) {
            self.firewall.allow(Requirements::of_plan(plan)).await;
        }
        if change.links {
            self.ensure_links(plan).await?;
            self.remove_stale_routes(plan).await?;
            self.ensure_flow_table(plan, false).await?;
        } else if plan.loopback_ports && !before.plan.loopback_ports {
            node::allow_loopback_sources(&self.links, &self.names, plan).await?;
        }
        for subnet in &change.routes_removed {
            self.links.delete_route(*subnet).await?;
        }
        let mut desired = change.routes_set.clone();
        let missing = before.report.unreachable.keys();
        desired.extend(missing.filter_map(|subnet| Some((*subnet, *plan.routes.get(subnet)?))));
        if change.links || !change.routes_set.is_empty() || !change.routes_removed.is_empty() {
            self.ensure_tunnels(plan).await?;
            // Keys also affect which transport a route uses.
            desired.clone_from(&plan.routes);
        }
        let unreachable = self.set_routes(plan, &desired).await?;
        self.reconfigure_replicas(&before.plan, plan).await?;
        self.commit_rules(&change, plan).await?;
        self.demand.commit(&plan.demand);
        conntrack::delete_stale(&self.netfilter, change.stale_flows.clone()).await?;
        if !change.endpoints_removed.is_empty() {
            self.clean_conntrack(plan, &change.endpoints_removed).await?;
        }
        // The replicas of a silent node remain targets of their slots' addresses, so they are not all among the removed endpoints.
        let silenced: Vec<Ipv4Net> = plan
            .silent_peers
            .difference(&before.plan.silent_peers)
            .copied()
            .collect();
        if !silenced.is_empty() {
            let removed = RemovedEndpoints::AllExcept(silenced, BTreeSet::new());
            self.conntrack_cleaner.schedule(&self.netfilter, Arc::new(removed));
        }
        Ok(Report {
            changed: !change.is_empty(),
            unreachable,
            firewall: self.firewall.report(),
            warnings: plan.warnings.clone(),
        })
    }

    /// Redirects the clients of removed endpoints to other endpoints, except for established TCP connections.
    async fn clean_conntrack(&self, plan: &Plan, removed_addresses: &BTreeSet<Ipv4Addr>) -> Result<(), NetworkError> {
        let removed = Arc::new(RemovedEndpoints::Only(removed_addresses.clone()));
        let table = flows::table(&self.names.table);
        let flows = || (&self.netfilter, table.clone());
        let has_udp = self.udp_endpoints.may_include_any(flows(), removed_addresses).await?;
        if has_udp {
            let others = conntrack::delete_udp(&self.netfilter, plan.subnets(), Arc::clone(&removed)).await?;
            self.udp_endpoints.set_existing(others);
        }
        // The first also holds if this change has recreated the sets.
        if has_udp || self.tcp_endpoints.may_include_any(flows(), removed_addresses).await? {
            self.conntrack_cleaner.schedule(&self.netfilter, removed);
        }
        Ok(())
    }

    /// Waits until each connection that this node has sent to an endpoint of an earlier plan has reached it, or will be balanced again.
    /// That takes no time unless a removed endpoint was in use, and at most 100 ms.
    pub fn settled(&self) -> impl Future<Output = ()> + Send + use<> {
        self.conntrack_cleaner.settled()
    }

    /// Returns whether the replica of this node with this address may have been sent a new TCP connection in the last two minutes,
    /// or has a UDP flow through a service on this node.
    ///
    /// # Errors
    /// Fails if the kernel query fails.
    pub async fn has_recent_clients(&self, address: Ipv4Addr) -> Result<bool, NetworkError> {
        let flows = || (&self.netfilter, flows::table(&self.names.table));
        let addresses = BTreeSet::from([address]);
        Ok(self.tcp_endpoints.may_include_any(flows(), &addresses).await?
            || self.udp_endpoints.may_include_any(flows(), &addresses).await?)
    }

    async fn commit_rules(&self, change: &Change, plan: &Plan) -> Result<(), NetworkError> {
        for transaction in change.transactions() {
            match self.commit(&transaction).await {
                // The table was modified externally, so only a full replacement is sure to apply.
                Err(NetworkError::Rules { table, message }) => {
                    tracing::warn!(table, message, "incremental rule update failed; replacing the table");
                    return self.replace_rules(plan).await;
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn commit(&self, transaction: &Transaction) -> Result<(), NetworkError> {
        let table = &self.names.table;
        match nft_netlink::encode(transaction, table) {
            Some(encoded) => {
                let committed = nft_netlink::commit(&self.netfilter, table, encoded);
                self.watch.tracked(committed).await
            }
            None => {
                let text = render_commands(&transaction.ipv4, table) + &render_ipv6(&transaction.ipv6, table);
                self.watch.tracked(nft::commit(table, &text)).await
            }
        }
    }

    async fn replace_rules(&self, plan: &Plan) -> Result<(), NetworkError> {
        if !plan.has_ipv6() {
            nft::remove_ipv6(&self.watch, &self.names.table).await?;
        }
        let table = &self.names.table;
        if nft::has_table(table).await?
            && let Err(error) = self
                .watch
                .tracked(nft::commit(table, &render_allow_lists(plan, table)))
                .await
        {
            tracing::debug!(%error, "failed to pre-add new addresses; the old rules may reject them until replaced");
        }
        let listing = match plan.has_affinity() {
            true => nft::list_with_elements(&["table", "ip", table]).await?,
            false => String::new(),
        };
        let render = |table: &str| render_nft(plan, table) + &render_known_clients(plan, &listing, table);
        nft::replace(&self.watch, table, render).await
    }

    async fn ensure_flow_table(&self, plan: &Plan, force: bool) -> Result<(), NetworkError> {
        let table = flows::table(&self.names.table);
        let state = flows::ensure(&self.watch, &table, plan, force).await?;
        self.udp_endpoints.set_table_state(state);
        self.tcp_endpoints.set_table_state(state, plan);
        Ok(())
    }

    async fn ensure_tunnels(&self, plan: &Plan) -> Result<(), NetworkError> {
        let link_settings = self.link_settings.load_full().ok_or(NetworkError::NotApplied)?;
        self.tunnels.ensure_peers(&self.links, plan, link_settings.mtu).await?;
        self.tunnels.ensure_rules(&self.watch, plan, false).await
    }

    async fn ensure_links(&self, plan: &Plan) -> Result<(), NetworkError> {
        let mtu = node::ensure(&self.links, &self.names, plan).await?;
        let gateway = plan.gateway;
        let pools = [plan.replica_pools.as_slice(), plan.service_pools.as_slice()].concat();
        self.link_settings
            .store(Some(Arc::new(LinkSettings { gateway, mtu, pools })));
        Ok(())
    }

    async fn remove_stale_routes(&self, plan: &Plan) -> Result<(), NetworkError> {
        let own = plan.gateway.subnet;
        for subnet in self.links.own_routes().await?.into_keys() {
            // Routes to local replicas are deleted with their links.
            let is_replica = subnet.prefix() == 32 && own.contains(subnet.base());
            let is_fixed = subnet.prefix() == 32 && plan.fixed.contains(&subnet.base());
            let is_known = plan.routes.contains_key(&subnet) || subnet == own || plan.vip_ranges.contains(&subnet);
            if !is_known && !is_replica && !is_fixed {
                self.links.delete_route(subnet).await?;
            }
        }
        Ok(())
    }

    /// Sets the routes and returns those whose next hop is unreachable.
    async fn set_routes(
        &self,
        plan: &Plan,
        desired: &BTreeMap<Ipv4Net, IpAddr>,
    ) -> Result<BTreeMap<Ipv4Net, IpAddr>, NetworkError> {
        let mut unreachable = BTreeMap::new();
        if desired.is_empty() {
            return Ok(unreachable);
        }
        let present = self.links.own_routes().await?;
        let present_limits = self.links.own_route_mtus().await?;
        let limits = self.tunnels.limits();
        for (subnet, node) in desired {
            let target = self.tunnels.target(*subnet, *node);
            let mtu = limits.get(subnet);
            if (present.get(subnet), present_limits.get(subnet)) == (Some(&target), mtu) {
                continue;
            }
            if self.links.set_route_with_mtu(*subnet, target, mtu.copied()).await? {
                tracing::info!(%subnet, ?target, mtu, "set route to node");
            } else {
                unreachable.insert(*subnet, *node);
            }
        }
        if plan.loopback_ports {
            node::allow_loopback_sources(&self.links, &self.names, plan).await?;
        }
        Ok(unreachable)
    }

    /// Removes everything this datapath created: rules, routes, links, namespaces and sysctls. IP forwarding stays
    /// enabled, because other software may now rely on it.
    ///
    /// # Errors
    /// Stops at the first resource that cannot be removed.
    pub async fn teardown(&self) -> Result<(), NetworkError> {
        let mut applied = self.applied.lock().await;
        *applied = None;
        self.last_plan.send_replace(None);
        self.plan_in_effect.send_replace(None);
        self.link_settings.store(None);
        self.demand.stop().await;
        self.prober.teardown(&self.links).await?;
        self.watch.tracked(nft::delete_table(&self.names.table)).await?;
        let flows = flows::table(&self.names.table);
        self.watch.tracked(nft::delete_table(&flows)).await?;
        nft::delete_table(&floating::table(&self.names.table)).await?;
        self.watch.tracked(self.tunnels.teardown(&self.links)).await?;
        self.firewall.remove_rules().await?;
        self.anchor.remove().await;
        let _shared = self.replicas.read().await;
        node::teardown(&self.links, &self.names).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compiles only if every operation is `Send`.
    #[expect(dead_code, reason = "compile-time test")]
    fn operations_are_send(datapath: Arc<NodeDatapath>, plan: Plan) {
        fn check(_: impl Send) {}
        check(datapath.apply(&plan));
        check(datapath.reapply(&plan));
        check(datapath.attach(ReplicaId(1), Ipv4Addr::LOCALHOST));
        check(datapath.detach(ReplicaId(1)));
        check(datapath.wait_for_drift());
        check(datapath.repair(&plan, Drift::default()));
        check(datapath.teardown());
        check(Arc::clone(&datapath));
    }
}
