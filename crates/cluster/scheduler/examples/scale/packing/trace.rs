//! The nodes and pods of a trace, read from CSV files or generated.

use std::io;
use std::path::Path;

use crate::cluster::Rng;
use crate::mixes;

/// Millicores, MiB and whole GPUs.
pub type Size = [u64; 3];
pub const CPU: usize = 0;
pub const MEMORY: usize = 1;
pub const GPUS: usize = 2;

#[derive(Clone, Copy)]
pub struct Pod {
    pub size: Size,
    /// Thousandths of a GPU that the pod uses in total. It reserves whole GPUs.
    pub gpu_milli: u64,
    /// Seconds since the start of the trace.
    pub created: u64,
    pub deleted: Option<u64>,
}

pub struct Trace {
    pub nodes: Vec<Size>,
    pub pods: Vec<Pod>,
}

impl Trace {
    /// Reads the files that `tests/bench/packing --help` describes.
    pub fn read(directory: &Path) -> io::Result<Self> {
        let nodes = read_columns(
            directory,
            ["nodes.csv", "node_list_all_node.csv"],
            [&["cpu_milli"], &["memory_mib"], &["gpus", "gpu"]],
        )?;
        let pods = read_columns(
            directory,
            ["pods.csv", "pod_list_default.csv"],
            [
                &["cpu_milli"],
                &["memory_mib"],
                &["gpus", "num_gpu"],
                &["gpu_milli"],
                &["created", "creation_time"],
                &["deleted", "deletion_time"],
            ],
        )?;
        let pods = pods
            .into_iter()
            .map(|[cpu, memory, gpus, share, created, deleted]| Pod {
                size: [cpu, memory, gpus].map(Option::unwrap_or_default),
                gpu_milli: gpus.unwrap_or(0) * share.unwrap_or(1000),
                created: created.unwrap_or(0),
                deleted,
            });
        Ok(Self {
            nodes: nodes
                .into_iter()
                .map(|row| row.map(Option::unwrap_or_default))
                .collect(),
            pods: pods.collect(),
        })
    }

    /// Generates unequal machines, and pods whose size mix and GPU counts depend on the seed.
    pub fn synthetic(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let mix = [mixes::GOOGLE_TASKS, mixes::AZURE_MACHINES, mixes::ALIBABA_CONTAINERS][(seed % 3) as usize];
        let gpu_counts = [
            (20 + rng.next() % 200, 0),
            (50, 1),
            (rng.next() % 20, 2),
            (5, 4),
            (2, 8),
        ];
        let mut nodes = Vec::new();
        for _ in 0..200 {
            let (cores, gib) = rng.pick(mixes::GOOGLE_MACHINES);
            let gpus = rng.pick(&[(4, 0), (1, 1), (2, 2), (2, 4), (2, 8)]);
            nodes.push([cores * 1000, gib << 10, gpus]);
        }
        let mut pods = Vec::new();
        for index in 0..4000 {
            let (cpu, memory) = rng.pick(mix);
            let gpus = rng.pick(&gpu_counts);
            let lifetime_max = rng.pick(&[(6, 600), (3, 20_000), (1, 200_000)]);
            let created = index * 60;
            pods.push(Pod {
                size: [cpu + gpus * 2000, memory + gpus * 6144, gpus],
                gpu_milli: gpus * 1000,
                created,
                deleted: Some(created + rng.next() % lifetime_max),
            });
        }
        Self { nodes, pods }
    }
}

/// Reads columns, each known by one of several names, from the file whose name has one of the `suffixes`. An empty field is `None`.
fn read_columns<const N: usize>(
    directory: &Path,
    suffixes: [&str; 2],
    columns: [&[&str]; N],
) -> io::Result<Vec<[Option<u64>; N]>> {
    let names = directory
        .read_dir()?
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let file = names
        .filter(|name| suffixes.iter().any(|suffix| name.ends_with(suffix)))
        .min();
    let file = file.ok_or_else(|| io::Error::other(format!("no file name ends in {}", suffixes.join(" or "))))?;
    let text = std::fs::read_to_string(directory.join(&file))?;
    let mut lines = text.lines().filter(|line| !line.is_empty());
    let header = lines.next().unwrap_or_default();
    let mut positions = Vec::new();
    for names in columns {
        let position = header.split(',').position(|name| names.contains(&name));
        positions.push(position.ok_or_else(|| io::Error::other(format!("{file} has no column {}", names[0])))?);
    }
    let mut rows = Vec::new();
    for line in lines {
        let mut row = [None; N];
        for (value, position) in row.iter_mut().zip(&positions) {
            let field = line.split(',').nth(*position).filter(|field| !field.is_empty());
            *value = field
                .map(str::parse)
                .transpose()
                .map_err(|_| io::Error::other(format!("invalid row '{line}' in {file}: expected whole numbers")))?;
        }
        rows.push(row);
    }
    if rows.is_empty() {
        return Err(io::Error::other(format!("{file} has no rows")));
    }
    Ok(rows)
}
