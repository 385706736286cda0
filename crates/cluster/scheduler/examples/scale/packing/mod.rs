//! Replays a trace on a virtual clock, with Gantry's scheduler and with a model of kube-scheduler. See `tests/bench/packing`.

mod replay;
mod trace;

use std::path::Path;

use crate::cluster::Rng;
use replay::{Replay, Scheduler, fits, sum};
use trace::{CPU, GPUS, MEMORY, Pod, Size, Trace};

/// The seeds for the order of pods and nodes. A row shows their median.
const SEEDS: [u64; 3] = [1, 2, 3];
const SCHEDULERS: [Scheduler; 2] = [Scheduler::Gantry, Scheduler::MostAllocated];
/// The size of the cluster in the rows without GPUs.
const NODES: usize = 120;

/// Creates a cluster with or without a global service.
type Setup = fn(Scheduler, &[Size]) -> Replay;

/// A result, and a bound on the best possible result.
#[derive(Clone, Copy)]
struct Measurement {
    value: f64,
    bound: f64,
}

/// Prints the table for the trace in a directory, or for a generated one if `source` is `--synthetic`.
pub fn run(source: &str, seed: u64) {
    let trace = match source {
        "--synthetic" => Trace::synthetic(seed),
        directory => Trace::read(Path::new(directory)).unwrap_or_else(|error| {
            eprintln!("failed to read the trace in '{directory}': {error}");
            std::process::exit(1)
        }),
    };
    println!("| | Gantry | Model of kube-scheduler, MostAllocated | Bound |\n|---|---|---|---|");
    print_cpu_rows(&trace);
    let [gantry, kube] = SCHEDULERS.map(place_unreserved);
    println!("| 30 services without reservations on nodes of 1, 8 and 128 GiB | {gantry} | {kube} | |");
    let with_gpus: Vec<Size> = trace.nodes.iter().copied().filter(|node| node[GPUS] > 0).collect();
    if with_gpus.is_empty() || trace.pods.iter().all(|pod| pod.gpu_milli == 0) {
        return;
    }
    for (name, nodes) in [("GPU nodes only", &with_gpus), ("All nodes", &trace.nodes)] {
        let titles = [
            &format!("{name}: % of GPU capacity in use at 130 % demand"),
            "… % of GPUs reserved by then",
            "… % of GPUs reserved at the first rejection",
            "… nodes in use at 40 % demand",
        ];
        print_rows(titles, |scheduler, rng| fill_gpus(scheduler, nodes, &trace.pods, rng));
    }
}

/// Prints the rows that ignore GPUs. Equal nodes have the trace's most frequent size.
fn print_cpu_rows(trace: &Trace) {
    let sizes: Vec<Size> = trace.nodes.iter().map(|node| [node[CPU], node[MEMORY], 0]).collect();
    let common = sizes
        .iter()
        .max_by_key(|size| sizes.iter().filter(|other| other == size).count());
    let equal = [*common.expect("a trace has nodes"); NODES];
    let mut pods = trace.pods.clone();
    pods.iter_mut().for_each(|pod| pod.size[GPUS] = 0);
    pods.retain(|pod| pod.size[CPU] > 0 && fits(pod.size, equal[0]));
    let setups: [(&str, Setup); 2] = [
        ("", Replay::new),
        (", beside a global service", Replay::with_global_service),
    ];
    for (beside, setup) in setups {
        for (kind, nodes) in [("equal", &equal[..]), ("unequal", &sizes)] {
            let title = format!(
                "Nodes in use for half of the CPU of {} {kind} nodes{beside}",
                nodes.len().min(NODES)
            );
            print_rows([&title, "… after half of the pods have left"], |scheduler, rng| {
                let mut nodes = shuffled(nodes, rng);
                nodes.truncate(NODES);
                fill_half(setup(scheduler, &nodes), &nodes, &pods, rng)
            });
        }
        let [gantry, kube] = SCHEDULERS.map(|scheduler| excess_node_hours(setup(scheduler, &equal), &equal, &pods));
        println!("| Node-hours over the bound in %, whole trace{beside} | {gantry:.1} | {kube:.1} | 0 |");
    }
}

fn print_rows<const N: usize>(titles: [&str; N], measure: impl Fn(Scheduler, &mut Rng) -> [Measurement; N]) {
    let [gantry, kube] = SCHEDULERS.map(|scheduler| SEEDS.map(|seed| measure(scheduler, &mut Rng(seed))));
    for (row, title) in titles.iter().enumerate() {
        let bound = median(gantry.map(|rows| rows[row].bound));
        let [gantry, kube] = [gantry, kube].map(|draws| median(draws.map(|rows| rows[row].value)));
        println!("| {title} | {gantry} | {kube} | {bound} |");
    }
}

/// Returns the median, rounded to one decimal.
fn median(mut samples: [f64; SEEDS.len()]) -> f64 {
    samples.sort_by(f64::total_cmp);
    (samples[SEEDS.len() / 2] * 10.0).round() / 10.0
}

/// Counts the nodes in use with pods for half of the CPU, and again after a random half of the pods has left.
fn fill_half(mut replay: Replay, nodes: &[Size], pods: &[Pod], rng: &mut Rng) -> [Measurement; 2] {
    let mut count = 0;
    for pod in shuffled(pods, rng).iter().cycle() {
        if replay.total()[CPU] * 2 >= total(nodes)[CPU] || !replay.add(count, pod.size) {
            break;
        }
        count += 1;
    }
    let filled = nodes_in_use(&replay, nodes);
    for pod in &shuffled(&Vec::from_iter(0..count), rng)[..count / 2] {
        replay.remove(*pod);
    }
    [filled, nodes_in_use(&replay, nodes)]
}

/// Replays arrivals and departures at their times, up to the last arrival. Returns the node-hours in percent above the bound.
fn excess_node_hours(mut replay: Replay, nodes: &[Size], pods: &[Pod]) -> f64 {
    let end = pods.iter().map(|pod| pod.created).max().unwrap_or(0);
    let mut events = Vec::new();
    for (index, pod) in pods.iter().enumerate() {
        events.push((pod.created, true, index));
        events.extend(pod.deleted.map(|deleted| (deleted.max(pod.created + 1), false, index)));
    }
    events.retain(|(time, ..)| *time <= end);
    events.sort_unstable();
    let mut clock = 0;
    let mut used = 0.0;
    let mut bound = 0.0;
    for (time, arrives, index) in events {
        let in_use = nodes_in_use(&replay, nodes);
        used += in_use.value * (time - clock) as f64;
        bound += in_use.bound * (time - clock) as f64;
        clock = time;
        if arrives {
            replay.add(index, pods[index].size);
        } else {
            replay.remove(index);
        }
    }
    (used / bound - 1.0) * 100.0
}

/// Returns the number of pods on each of three unequal nodes.
fn place_unreserved(scheduler: Scheduler) -> String {
    let mut replay = Replay::new(
        scheduler,
        &[[1000, 1 << 10, 0], [4000, 8 << 10, 0], [32_000, 128 << 10, 0]],
    );
    for pod in 0..30 {
        replay.add(pod, Size::default());
    }
    Vec::from_iter(replay.pods_on.iter().map(u64::to_string)).join(", ")
}

/// Submits pods until they ask for 130 % of the GPU capacity, as Weng et al. do (USENIX ATC 2023).
fn fill_gpus(scheduler: Scheduler, nodes: &[Size], pods: &[Pod], rng: &mut Rng) -> [Measurement; 4] {
    let mut replay = Replay::new(scheduler, &shuffled(nodes, rng));
    let gpus = total(nodes)[GPUS];
    let mut requested_milli = 0;
    let mut used_milli = 0;
    let mut at_first_rejection = None;
    let mut partly_filled = None;
    for (index, pod) in shuffled(pods, rng).iter().cycle().enumerate() {
        if requested_milli >= gpus * 400 {
            partly_filled.get_or_insert_with(|| nodes_in_use(&replay, nodes));
        }
        if requested_milli >= gpus * 1300 {
            break;
        }
        requested_milli += pod.gpu_milli;
        if replay.add(index, pod.size) {
            used_milli += pod.gpu_milli;
        } else {
            at_first_rejection.get_or_insert_with(|| replay.total()[GPUS]);
        }
    }
    let reserved = replay.total()[GPUS];
    [
        percentage(used_milli, gpus * 1000),
        percentage(reserved, gpus),
        percentage(at_first_rejection.unwrap_or(reserved), gpus),
        partly_filled.expect("40 % comes before 130 %"),
    ]
}

fn percentage(part: u64, whole: u64) -> Measurement {
    Measurement {
        value: 100.0 * part as f64 / whole as f64,
        bound: 100.0,
    }
}

/// The bound is the number of nodes, largest first, whose capacity covers the placed pods' total of each resource.
fn nodes_in_use(replay: &Replay, nodes: &[Size]) -> Measurement {
    let mut bound = 0;
    for (resource, mut missing) in replay.total().into_iter().enumerate() {
        let mut unused: Vec<u64> = nodes.iter().map(|node| node[resource]).collect();
        unused.sort_unstable();
        while missing > 0 {
            missing = missing.saturating_sub(unused.pop().expect("the placed pods fit"));
        }
        bound = bound.max(nodes.len() - unused.len());
    }
    Measurement {
        value: replay.nodes_in_use() as f64,
        bound: bound as f64,
    }
}

fn total(nodes: &[Size]) -> Size {
    nodes.iter().copied().fold(Size::default(), sum)
}

fn shuffled<T: Clone>(items: &[T], rng: &mut Rng) -> Vec<T> {
    let mut items = items.to_vec();
    items.sort_by_cached_key(|_| rng.next());
    items
}
