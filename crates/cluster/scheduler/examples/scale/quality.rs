//! Nodes used, against first-fit-decreasing and a lower bound.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_model::{ByteSize, MilliCpu};
use gantry_scheduler::{Backlog, Request};

use crate::NOW;
use crate::cluster::{self, Rng};
use crate::mixes::{self, Mix};
use crate::traces;

const REPLICAS: u64 = 20_000;
/// Approximate size of the leader's scheduling batch.
const PASS: usize = 1_000;
const NODES: u64 = 6_000;
/// Seeds for each mix. A few large services at the end change the result by several percent.
const SEEDS: [u64; 5] = [7, 8, 9, 10, 11];

/// Packs each mix on uniform nodes: as one batch, in passes with and without a backlog hint, and service by service.
pub fn run() {
    let cases: [(&str, Mix, u64, u64); 9] = [
        ("azure 2019, 64 cores 256 GiB", traces::AZURE_2019, 64, 256),
        ("azure 2019, 48 cores 384 GiB", traces::AZURE_2019, 48, 384),
        ("alibaba 2023, 96 cores 384 GiB", traces::ALIBABA_2023, 96, 384),
        ("alibaba 2023, 104 cores 512 GiB", traces::ALIBABA_2023, 104, 512),
        ("like google 2011, 64 cores 256 GiB", mixes::GOOGLE_TASKS, 64, 256),
        ("like google 2011, 32 cores 128 GiB", mixes::GOOGLE_TASKS, 32, 128),
        ("like azure 2017, 64 cores 128 GiB", mixes::AZURE_MACHINES, 64, 128),
        ("like azure 2017, 40 cores 96 GiB", mixes::AZURE_MACHINES, 40, 96),
        (
            "like alibaba 2018, 96 cores 256 GiB",
            mixes::ALIBABA_CONTAINERS,
            96,
            256,
        ),
    ];
    println!(
        "Nodes used, in percent above the lower bound: median (least–most) of {} draws\n",
        SEEDS.len()
    );
    println!(
        "| mix | first-fit-decreasing | one batch | in passes, all waiting | in passes, none waiting | service by service |\n|---|---|---|---|---|---|"
    );
    for (name, mix, cores, gib) in cases {
        let cpu = MilliCpu::cores(cores);
        let memory = ByteSize::mib(gib << 10);
        let draws = SEEDS.map(|seed| above_bound(mix, cpu, memory, Rng(seed)));
        let [first_fit, batch, passes, blind, one_by_one] = std::array::from_fn(|method| {
            let mut samples = draws.map(|draw| draw[method]);
            samples.sort_by(f64::total_cmp);
            let [least, _, median, _, most] = samples;
            format!("{median:.1} ({least:.1}–{most:.1})")
        });
        println!("| {name} | {first_fit} | {batch} | {passes} | {blind} | {one_by_one} |");
    }
}

/// Returns the percentage above the lower bound for each packing method.
fn above_bound(mix: Mix, cpu: MilliCpu, memory: ByteSize, mut rng: Rng) -> [f64; 5] {
    let services: Vec<Vec<Request>> = (0..REPLICAS / 20)
        .map(|service| {
            let count = rng.pick(&[(50, 2), (30, 8), (15, 40), (5, 190)]);
            let (cpu, mib) = rng.pick(mix);
            cluster::requests(service, &Arc::new(cluster::spec(count, cpu, mib)), count)
        })
        .collect();
    let all: Vec<Request> = services.iter().flatten().cloned().collect();
    let bound = lower_bound(&all, cpu, memory);
    let passes: Vec<Vec<Request>> = all.chunks(PASS).map(<[_]>::to_vec).collect();
    let nothing = Backlog::default();
    let nodes = [
        first_fit_decreasing(&all, cpu, memory),
        used(std::slice::from_ref(&all), nothing, cpu, memory),
        used(&passes, backlog(&all), cpu, memory),
        used(&passes, nothing, cpu, memory),
        used(&services, nothing, cpu, memory),
    ];
    nodes.map(|nodes| (nodes as f64 / bound as f64 - 1.0) * 100.0)
}

fn backlog(requests: &[Request]) -> Backlog {
    let each = requests.iter().map(|request| Backlog::of(&request.spec, 1));
    each.fold(Backlog::default(), Backlog::with)
}

fn used(batches: &[Vec<Request>], mut waiting: Backlog, cpu: MilliCpu, memory: ByteSize) -> u64 {
    let nodes = (1..=NODES).map(|number| cluster::node(number, cpu, memory)).collect();
    let mut fleet = cluster::cache_of(nodes);
    let mut used = BTreeSet::new();
    for batch in batches {
        waiting = waiting.without(backlog(batch));
        for decision in fleet.place_with_backlog(batch, waiting, NOW) {
            used.insert(decision.result.expect("enough nodes").node);
        }
    }
    used.len() as u64
}

/// A lower bound on the node count: the total of each resource divided by one node's capacity.
fn lower_bound(all: &[Request], cpu: MilliCpu, memory: ByteSize) -> u64 {
    let sum = |size: fn(&Request) -> u64| -> u64 { all.iter().map(size).sum() };
    let by_cpu = sum(|request| request.spec.template.containers[0].resources.cpu_reservation.0).div_ceil(cpu.0);
    let by_memory =
        sum(|request| request.spec.template.containers[0].resources.memory_reservation.0).div_ceil(memory.0);
    by_cpu.max(by_memory)
}

/// The largest first, each on the first node where it fits.
fn first_fit_decreasing(all: &[Request], cpu: MilliCpu, memory: ByteSize) -> u64 {
    let mut sizes: Vec<(u64, u64)> = all
        .iter()
        .map(|shape| {
            (
                shape.spec.template.containers[0].resources.cpu_reservation.0,
                shape.spec.template.containers[0].resources.memory_reservation.0,
            )
        })
        .collect();
    let weight = |size: &(u64, u64)| size.0 as f64 / cpu.0 as f64 + size.1 as f64 / memory.0 as f64;
    sizes.sort_by(|first, two| weight(two).total_cmp(&weight(first)));
    let mut nodes: Vec<(u64, u64)> = Vec::new();
    for (needs_cpu, needs_memory) in sizes {
        let fits = nodes
            .iter_mut()
            .find(|(cpu, memory)| *cpu >= needs_cpu && *memory >= needs_memory);
        match fits {
            Some(node) => *node = (node.0 - needs_cpu, node.1 - needs_memory),
            None => nodes.push((cpu.0 - needs_cpu, memory.0 - needs_memory)),
        }
    }
    nodes.len() as u64
}
