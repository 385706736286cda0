//! `gantry-sim`: runs a range of seeds, replays a single run, or shrinks a failing script.
//!
//! ```text
//! gantry-sim --seeds 0..2000 [--inject NAME] [--threads 2]
//! gantry-sim --seed N [--inject NAME] [--trace] [--shrink FILE] [--save FILE]
//! gantry-sim --script FILE [--trace]
//! ```
//!
//! A range also prints how many runs had each cause of a move or stop, and each pair of features. From 1,000 seeds on, it fails if one
//! never occurs.
//!
//! With `--data`, each of these runs the scenario for the contents of volumes. `--machines` runs that for machine pools and
//! `--csi` that for attachments, with `--seeds` or `--seed`.

use std::process::ExitCode;
use std::sync::Mutex;

use gantry_sim::{Coverage, InjectedBug, Script, Violation, csi, data, machines, run, run_all, shrink};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum number of runs while shrinking a script.
const SHRINK_RUNS: usize = 400;
/// Number of failures after which a campaign stops.
const FAILURES_MAX: usize = 20;
/// Number of seeds within which everything that [`Coverage`] counts must occur.
const COVERING_SEEDS: u64 = 1_000;

#[derive(Default)]
struct Options {
    seeds: Option<std::ops::Range<u64>>,
    seed: Option<u64>,
    script: Option<String>,
    is_data: bool,
    is_machines: bool,
    is_csi: bool,
    bug: Option<InjectedBug>,
    threads: Option<usize>,
    verbose: bool,
    shrink: Option<String>,
    save: Option<String>,
}

fn main() -> ExitCode {
    match options(std::env::args().skip(1)).and_then(|options| execute(&options)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("gantry-sim: {error}");
            ExitCode::from(2)
        }
    }
}

fn options(mut args: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options::default();
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or(format!("{arg} requires a value"));
        match arg.as_str() {
            "--seeds" => options.seeds = Some(range(&value()?)?),
            "--seed" => options.seed = Some(number(&value()?)?),
            "--script" => options.script = Some(value()?),
            "--data" => options.is_data = true,
            "--machines" => options.is_machines = true,
            "--csi" => options.is_csi = true,
            "--inject" => {
                let name = value()?;
                options.bug = Some(InjectedBug::from_name(&name).ok_or(format!("unknown bug '{name}'"))?);
            }
            "--threads" => options.threads = usize::try_from(number(&value()?)?).ok(),
            "--trace" => options.verbose = true,
            "--shrink" => options.shrink = Some(value()?),
            "--save" => options.save = Some(value()?),
            other => return Err(format!("unknown option '{other}'")),
        }
    }
    Ok(options)
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("invalid number '{text}'"))
}

fn range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let (from, to) = text
        .split_once("..")
        .ok_or(format!("invalid range '{text}': expected a range such as 0..2000"))?;
    Ok(number(from)?..number(to)?)
}

/// Returns whether no invariant was violated.
fn execute(options: &Options) -> Result<bool, String> {
    if options.is_machines || options.is_csi {
        return execute_unscripted(options);
    }
    Ok(match options.seed.is_some() || options.script.is_some() {
        true if options.is_data => replay_data(&load(options, data::Script::from_seed)?, options),
        true => replay(&load(options, Script::from_seed)?, options),
        false => campaign(options.seeds.clone().unwrap_or(0..200), options),
    })
}

fn execute_unscripted(options: &Options) -> Result<bool, String> {
    if options.is_data
        || (options.is_machines && options.is_csi)
        || options.bug.is_some()
        || [&options.script, &options.shrink, &options.save]
            .iter()
            .any(|file| file.is_some())
    {
        return Err("--machines and --csi accept only --seeds, --seed, --threads and --trace".to_string());
    }
    let single = options.seed.map(|seed| seed..seed + 1);
    Ok(campaign(single.or(options.seeds.clone()).unwrap_or(0..200), options))
}

/// Reads or generates the script, and saves it if that is requested.
fn load<T: Serialize + DeserializeOwned>(options: &Options, generate: fn(u64) -> T) -> Result<T, String> {
    let script = match &options.script {
        Some(path) => {
            let text = std::fs::read_to_string(path).map_err(|error| format!("failed to read {path}: {error}"))?;
            serde_json::from_str(&text).map_err(|error| format!("invalid script {path}: {error}"))?
        }
        None => generate(options.seed.unwrap_or_default()),
    };
    if let Some(path) = &options.save {
        write(path, &script);
    }
    Ok(script)
}

fn replay(script: &Script, options: &Options) -> bool {
    let verdict = run(script, options.bug, options.verbose);
    println!(
        "{:?}, {} steps, {} entries, {} ms, trace {:016x}",
        script.features,
        script.steps.len(),
        verdict.entries,
        verdict.ended_at,
        verdict.hash
    );
    conclude(verdict.violation, options, |invariant| {
        shrink(script, options.bug, invariant, SHRINK_RUNS)
    })
}

fn replay_data(script: &data::Script, options: &Options) -> bool {
    conclude(data::run(script, options.bug, options.verbose), options, |invariant| {
        data::shrink(script, options.bug, invariant, SHRINK_RUNS)
    })
}

/// Prints the violation, and saves the shrunk script if that is requested.
fn conclude<T: Serialize>(violation: Option<Violation>, options: &Options, shrink: impl Fn(&str) -> T) -> bool {
    let Some(Violation { at, invariant, message }) = violation else {
        return true;
    };
    println!("violation at {at} ms: {invariant}: {message}");
    if let Some(path) = &options.shrink {
        write(path, &shrink(invariant));
    }
    false
}

fn write(path: &str, script: &impl Serialize) {
    let text = serde_json::to_string_pretty(script).expect("script is serializable");
    match std::fs::write(path, text) {
        Ok(()) => println!("written to {path}"),
        Err(error) => eprintln!("gantry-sim: failed to write {path}: {error}"),
    }
}

fn campaign(seeds: std::ops::Range<u64>, options: &Options) -> bool {
    let threads = options
        .threads
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let coverage = Mutex::new(Coverage::default());
    let run_seed = |seed| match options.is_data {
        false if options.is_machines => machines::run(seed, None, options.verbose),
        false if options.is_csi => csi::run(seed, None, options.verbose),
        true => data::run(&data::Script::from_seed(seed), options.bug, false),
        false => {
            let result = run(&Script::from_seed(seed), options.bug, false);
            coverage
                .lock()
                .expect("counting does not panic")
                .add(&result.occurrences);
            result.violation
        }
    };
    let failures = run_all(seeds.clone(), run_seed, threads, FAILURES_MAX);
    let injected = InjectedBug::ALL.iter().find(|(_, bug)| Some(*bug) == options.bug);
    let bug = injected.map_or_else(String::new, |(name, _)| format!(" --inject {name}"));
    let scenario = match (options.is_data, options.is_machines) {
        (true, _) => "--data ",
        (false, true) => "--machines ",
        (false, false) if options.is_csi => "--csi ",
        (false, false) => "",
    };
    for (seed, violation) in &failures {
        let first = violation.message.lines().next().unwrap_or_default();
        println!("seed {seed}: {} at {} ms: {first}", violation.invariant, violation.at);
        println!("  replay: cargo run --profile sim -p gantry-sim -- {scenario}--seed {seed}{bug} --trace");
    }
    let coverage = coverage.into_inner().expect("counting does not panic");
    let is_covered = !scenario.is_empty() || report_coverage(&coverage, seeds.end.saturating_sub(seeds.start));
    println!("seeds {}..{}: {} failed", seeds.start, seeds.end, failures.len());
    failures.is_empty() && is_covered
}

/// Prints the counts, and returns whether they suffice for this number of seeds.
fn report_coverage(coverage: &Coverage, seeds: u64) -> bool {
    print!("{coverage}");
    let missing = coverage.missing();
    if !missing.is_empty() {
        println!("never occurred: {}", missing.join(", "));
    }
    missing.is_empty() || seeds < COVERING_SEEDS
}
