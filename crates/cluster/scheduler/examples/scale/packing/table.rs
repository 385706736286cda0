//! The experiments, and their rows of the table.
//!
//! **Invariant:** the schedulers of a row get the same nodes, and the same pods in the same order. These depend only on the trace and the
//! seed, not on any decision or on the other rows.

use std::collections::BTreeMap;
use std::io;

use super::fgd::Fgd;
use super::gantry::{Gantry, Moves};
use super::kube::Kube;
use super::kube_model::{KubeModel, Profile};
use super::ledger::{Ledger, PODS_MAX, Scheduler};
use super::trace::{CPU, GPU, MEMORY, NODES_MAX, Pod, Size, Trace, WHOLE_GPU, difference, fits, fits_any, sum, total};
use crate::cluster::Rng;

/// The reservation of the global service.
const GLOBAL: Size = [100, 128, 0];
const NO_GLOBAL: Size = [0; 3];

const FILL_NODES: usize = 120;
const SHRINK_NODES: usize = 40;
const CHURN_NODES_MIN: usize = 20;

/// The time that consolidation gets after the pods have left.
const SETTLE_SECONDS: u64 = 24 * 3600;

/// The GPU capacity that pods ask for in the experiment of Weng et al.
const GPU_DEMAND_PERCENT: u64 = 130;

/// Rows that are selected together.
pub struct Group {
    pub name: &'static str,
    /// Whether the real kube-scheduler is fast enough.
    pub is_short: bool,
    print: fn(&mut Table) -> io::Result<()>,
}

pub const GROUPS: [Group; 5] = [
    Group {
        name: "fill",
        is_short: true,
        print: Table::fill,
    },
    Group {
        name: "churn",
        is_short: false,
        print: Table::churn,
    },
    Group {
        name: "shrink",
        is_short: true,
        print: Table::shrink,
    },
    Group {
        name: "unreserved",
        is_short: true,
        print: Table::unreserved,
    },
    Group {
        name: "gpu",
        is_short: false,
        print: Table::gpu,
    },
];

pub struct Table {
    pub trace: Trace,
    pub seed: u64,
    pub kube: Kube,
}

/// The part of a trace for the rows that ignore GPUs.
struct Sample {
    kind: &'static str,
    /// Sizes in random order, which a larger cluster repeats.
    nodes: Vec<Size>,
    /// The pods that reserve something and fit on one of the nodes.
    pods: Vec<Pod>,
}

/// The time, whether the pod arrives or leaves, and its index.
type Event = (u64, bool, usize);

impl Table {
    pub fn print(mut self, groups: &[&Group]) -> io::Result<()> {
        println!("| | Gantry | kube-scheduler, MostAllocated | Bound, or FGD |\n|---|---|---|---|");
        for group in groups {
            (group.print)(&mut self)?;
        }
        println!(
            "\nThe trace has {} nodes and {} pods. Seed {}.",
            self.trace.nodes.len(),
            self.trace.pods.len(),
            self.seed
        );
        self.kube.print_notes();
        Ok(())
    }

    /// Counts the nodes in use in a half-full cluster.
    fn fill(&mut self) -> io::Result<()> {
        for sample in self.samples(FILL_NODES) {
            let pods = self.pods_for_half(&sample);
            let title = format!("Nodes for {} pods, of {FILL_NODES} {} nodes", pods.len(), sample.kind);
            for (title, global) in [(title.as_str(), NO_GLOBAL), ("… beside one global service", GLOBAL)] {
                let mut gantry = Ledger::new(&sample.nodes, global);
                let mut kube = gantry.clone();
                Gantry::new(&gantry, Moves::Off).add_all(&mut gantry, &pods);
                let label = self.kube.place(&mut kube, &pods, Profile::MostAllocated)?;
                print_nodes(title, &gantry, &kube, label);
            }
        }
        Ok(())
    }

    /// Replays arrivals and departures at their times.
    fn churn(&mut self) -> io::Result<()> {
        for sample in self.samples(CHURN_NODES_MIN) {
            let events = events_of(&sample.pods);
            if events.iter().all(|(time, ..)| *time == events[0].0) {
                print_skipped("Node-hours", "all pods are created at the same time");
                break;
            }
            let nodes = nodes_for_twice_the_peak(&sample, &events);
            let empty = Ledger::new(&nodes, GLOBAL);
            let model = KubeModel::new(&empty, Profile::MostAllocated);
            let kube = node_hours(&replay(model, &empty, &sample.pods, &events), "model");
            let title = format!(
                "Node-hours over the bound, whole trace, {} {} nodes with a global service",
                nodes.len(),
                sample.kind
            );
            for (title, moves, kube) in [
                (title.as_str(), Moves::Off, kube.as_str()),
                ("… with consolidation", Moves::Consolidate, ""),
            ] {
                let gantry = replay(Gantry::new(&empty, moves), &empty, &sample.pods, &events);
                println!("| {title} | {} | {kube} | 0 % |", node_hours(&gantry, ""));
            }
        }
        Ok(())
    }

    /// Removes a random half of the pods from a half-full cluster. kube-scheduler moves no pod, so it need not see that.
    fn shrink(&mut self) -> io::Result<()> {
        for sample in self.samples(SHRINK_NODES) {
            let pods = self.pods_for_half(&sample);
            let mut gantry = Ledger::new(&sample.nodes, GLOBAL);
            let mut kube = gantry.clone();
            let mut scheduler = Gantry::new(&gantry, Moves::Consolidate);
            scheduler.add_all(&mut gantry, &pods);
            let label = self.kube.place(&mut kube, &pods, Profile::MostAllocated)?;
            for pod in &self.shuffled(0..pods.len())[..pods.len() / 2] {
                scheduler.remove(&mut gantry, *pod);
                kube.remove(*pod);
            }
            let title = format!(
                "Nodes in use after half of {} pods have left, of {SHRINK_NODES} {} nodes",
                pods.len(),
                sample.kind
            );
            print_nodes(&title, &gantry, &kube, label);
            scheduler.run_until(&mut gantry, SETTLE_SECONDS);
            println!(
                "| … with consolidation | {} | | {} |",
                nodes_in_use(&gantry, ""),
                gantry.nodes_min()
            );
        }
        Ok(())
    }

    /// Counts the pods on each of three nodes. No usage has been measured yet.
    fn unreserved(&mut self) -> io::Result<()> {
        let pods = [Size::default(); 30];
        let mut gantry = Ledger::new(
            &[[1000, 1 << 10, 0], [4000, 8 << 10, 0], [32_000, 128 << 10, 0]],
            NO_GLOBAL,
        );
        let mut kube = gantry.clone();
        Gantry::new(&gantry, Moves::Off).add_all(&mut gantry, &pods);
        let label = self.kube.place(&mut kube, &pods, Profile::LeastAllocated)?;
        let [gantry, kube] =
            [gantry, kube].map(|ledger| Vec::from_iter(ledger.pods_on.iter().map(u64::to_string)).join(", "));
        let title = "30 services without reservations on nodes of 1, 8 and 128 GiB";
        println!("| {title} | {gantry} | {kube} ({label}, its default strategy) | |");
        Ok(())
    }

    /// Submits pods to the nodes with GPUs until they ask for more than the capacity.
    fn gpu(&mut self) -> io::Result<()> {
        let nodes = self.shuffled(self.trace.nodes.iter().copied().filter(|node| node[GPU] > 0));
        let mut shapes = self.shuffled(self.trace.pods.iter().map(|pod| pod.size));
        shapes.retain(|size| fits_any(*size, &nodes));
        if total(&shapes)[GPU] == 0 {
            print_skipped("Share of GPUs allocated", "no pod with GPUs fits on a node");
            return Ok(());
        }
        let demand = [u64::MAX, u64::MAX, total(&nodes)[GPU] * GPU_DEMAND_PERCENT / 100];
        let pods = Vec::from_iter(repeat_until(&shapes, demand));
        let whole = Vec::from_iter(
            pods.iter()
                .map(|size| [size[CPU], size[MEMORY], size[GPU].next_multiple_of(WHOLE_GPU)]),
        );
        let empty = Ledger::new(&nodes, NO_GLOBAL);
        println!(
            "| Share of GPUs allocated at {GPU_DEMAND_PERCENT} % demand, {} nodes, whole GPUs | {} | {} (model) | FGD: {} |",
            nodes.len(),
            gpu_share(Gantry::new(&empty, Moves::Off), &empty, &whole, &pods),
            gpu_share(KubeModel::new(&empty, Profile::MostAllocated), &empty, &whole, &pods),
            gpu_share(Fgd::new(&empty, &whole), &empty, &whole, &pods),
        );
        let fgd = gpu_share(Fgd::new(&empty, &shapes), &empty, &pods, &pods);
        for (title, moves) in [("fractions", Moves::Off), ("fractions and moves", Moves::MakeRoom)] {
            let gantry = gpu_share(Gantry::new(&empty, moves), &empty, &pods, &pods);
            println!("| … with {title} | {gantry} | | FGD: {fgd} |");
        }
        Ok(())
    }

    /// Returns `count` nodes of the trace's most frequent size and, if it has several sizes, `count` random nodes.
    fn samples(&self, count: usize) -> Vec<Sample> {
        let sizes = self.shuffled(self.trace.nodes.iter().copied().map(without_gpus));
        let mut frequency: BTreeMap<Size, usize> = BTreeMap::new();
        for size in &sizes {
            *frequency.entry(*size).or_default() += 1;
        }
        let (common, _) = frequency
            .iter()
            .max_by_key(|(_, count)| **count)
            .expect("a trace has nodes");
        let mut clusters = vec![("equal", vec![*common; count])];
        if frequency.len() > 1 {
            clusters.push(("unequal", sizes.into_iter().cycle().take(count).collect()));
        }
        let mut samples = Vec::new();
        for (kind, nodes) in clusters {
            let mut pods = self.trace.pods.clone();
            pods.iter_mut().for_each(|pod| pod.size = without_gpus(pod.size));
            pods.retain(|pod| pod.size != Size::default() && fits_any(pod.size, &nodes));
            if pods.is_empty() {
                print_skipped(&format!("{count} {kind} nodes"), "no pod with reservations fits");
            } else {
                samples.push(Sample { kind, nodes, pods });
            }
        }
        samples
    }

    /// Returns random pods for half of the CPU, the memory or the limit of pods, whichever comes first.
    fn pods_for_half(&self, sample: &Sample) -> Vec<Size> {
        let shapes = self.shuffled(sample.pods.iter().map(|pod| pod.size));
        let half = total(&sample.nodes).map(|amount| amount / 2);
        repeat_until(&shapes, half)
            .take(sample.nodes.len() * PODS_MAX as usize / 2)
            .collect()
    }

    fn shuffled<T>(&self, items: impl Iterator<Item = T>) -> Vec<T> {
        // The inverted seed keeps the order independent of the draws that generated a synthetic trace.
        let mut rng = Rng(!self.seed);
        let mut items = Vec::from_iter(items);
        items.sort_by_cached_key(|_| rng.next());
        items
    }
}

fn without_gpus(size: Size) -> Size {
    [size[CPU], size[MEMORY], 0]
}

/// Cycles through the sizes, up to and including the one with which their total exceeds `limit` in some resource.
fn repeat_until(sizes: &[Size], limit: Size) -> impl Iterator<Item = Size> {
    let mut demand = Size::default();
    sizes.iter().copied().cycle().take_while(move |size| {
        let has_room = fits(demand, limit);
        demand = sum(demand, *size);
        has_room
    })
}

/// Returns the events up to the last arrival, in order.
fn events_of(pods: &[Pod]) -> Vec<Event> {
    let end = pods.iter().map(|pod| pod.created).max().unwrap_or(0);
    let mut events = Vec::new();
    for (index, pod) in pods.iter().enumerate() {
        events.push((pod.created, true, index));
        events.extend(pod.deleted.map(|deleted| (deleted.max(pod.created + 1), false, index)));
    }
    events.retain(|(time, ..)| *time <= end);
    events.sort_unstable();
    events
}

/// Repeats the sample's nodes until a scheduler has the room to waste some, instead of rejecting pods.
fn nodes_for_twice_the_peak(sample: &Sample, events: &[Event]) -> Vec<Size> {
    let capacity = total(&sample.nodes);
    let mut demand = Size::default();
    let mut copies = 1;
    for (_, arrives, pod) in events {
        let size = sample.pods[*pod].size;
        demand = if *arrives {
            sum(demand, size)
        } else {
            difference(demand, size)
        };
        for resource in [CPU, MEMORY] {
            copies = copies.max((2 * demand[resource]).div_ceil(capacity[resource]));
        }
    }
    sample
        .nodes
        .repeat((copies as usize).min(NODES_MAX / sample.nodes.len()))
}

fn replay(mut scheduler: impl Scheduler, empty: &Ledger, pods: &[Pod], events: &[Event]) -> Ledger {
    let mut ledger = empty.clone();
    for &(time, arrives, pod) in events {
        scheduler.run_until(&mut ledger, time);
        if arrives {
            scheduler.add(&mut ledger, pod, pods[pod].size);
        } else {
            scheduler.remove(&mut ledger, pod);
        }
    }
    ledger
}

/// Places pods with the sizes in `reserved`, and formats the share of the GPU capacity that the placed pods have `needed`.
fn gpu_share(mut scheduler: impl Scheduler, empty: &Ledger, reserved: &[Size], needed: &[Size]) -> String {
    let mut ledger = empty.clone();
    scheduler.add_all(&mut ledger, reserved);
    let allocated: u64 = ledger.placed.keys().map(|pod| needed[*pod][GPU]).sum();
    let percent = 100.0 * allocated as f64 / total(&ledger.capacity)[GPU] as f64;
    match ledger.moves {
        0 => format!("{percent:.1} %"),
        moves => format!("{percent:.1} % ({moves} moves)"),
    }
}

/// If the schedulers have rejected different pods, the lower of their bounds holds for both.
fn print_nodes(title: &str, gantry: &Ledger, kube: &Ledger, label: &str) {
    let bound = gantry.nodes_min().min(kube.nodes_min());
    println!(
        "| {title} | {} | {} | {bound} |",
        nodes_in_use(gantry, ""),
        nodes_in_use(kube, label)
    );
}

fn print_skipped(title: &str, reason: &str) {
    println!("| {title}: skipped, because {reason} | | | |");
}

fn nodes_in_use(ledger: &Ledger, label: &str) -> String {
    format!("{}{}", ledger.nodes_in_use(), remarks(ledger, label))
}

fn node_hours(ledger: &Ledger, label: &str) -> String {
    format!(
        "{:.1} %; cores {:.1} %{}",
        ledger.excess_node_hours(),
        ledger.excess_core_hours(),
        remarks(ledger, label)
    )
}

/// Formats the label and what a result has cost, such as ` (model, 2 rejected)`.
fn remarks(ledger: &Ledger, label: &str) -> String {
    let mut remarks = Vec::from_iter((!label.is_empty()).then(|| label.to_string()));
    remarks.extend((ledger.moves > 0).then(|| format!("{} moves", ledger.moves)));
    remarks.extend((ledger.rejected > 0).then(|| format!("{} rejected", ledger.rejected)));
    if remarks.is_empty() {
        String::new()
    } else {
        format!(" ({})", remarks.join(", "))
    }
}
