//! The reports of broken projects. Each project in `tests/gallery` starts with its commands, of which the last one fails, and has
//! that command's report beside it. `UPDATE_EXPECT=1` rewrites the reports.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, until};

/// With one node, the reports name the same node in each run.
const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 20,
};

/// The projects that fail within a moment, one for each part of a report.
const QUICK: [&str; 5] = [
    "crashing-database",
    "failed-migration",
    "failed-release",
    "out-of-memory",
    "port-in-use",
];

/// The ports that a host program listens on.
const TAKEN_PORTS: [&str; 2] = ["2222", "2223"];

#[test]
fn common_failures_are_reported() {
    check(|name| QUICK.contains(&name));
}

#[test]
fn other_failures_are_reported() {
    check(|name| !QUICK.contains(&name));
}

/// Deploys the selected projects at the same time, and compares their reports.
fn check(is_selected: fn(&str) -> bool) {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:1"]);
    for port in TAKEN_PORTS {
        let _ = cluster
            .lab
            .spawn("h2", "httpd.log", &["busybox", "httpd", "-f", "-p", port]);
        until("the host program listens", || {
            let sockets = cluster.lab.exec("h2", &["ss", "-Hltn", &format!("sport = :{port}")]);
            (!sockets.out.is_empty()).then_some(()).ok_or(sockets.err)
        });
    }
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("gallery");
    let entries = std::fs::read_dir(directory).expect("the gallery exists");
    let mut projects: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    projects.retain(|path| {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        path.extension().is_some_and(|extension| extension == "yaml") && is_selected(&name)
    });
    let start = |project: &PathBuf| {
        let commands = commands(&cluster, project);
        std::thread::spawn(move || run(commands))
    };
    let runs: Vec<_> = projects.iter().map(start).collect();
    let mut differences = Vec::new();
    for (project, run) in projects.iter().zip(runs) {
        let output = run.join().expect("the commands have run");
        let report = normalized(report_of(&cluster, &output));
        let path = project.with_extension("txt");
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            std::fs::write(&path, &report).expect("the report can be written");
        }
        if !std::fs::read_to_string(&path).is_ok_and(|expected| expected == report) {
            differences.push(format!("{} is now:\n{report}", path.display()));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Returns the commands in the lines such as `# $ V=2 compose up --wait`.
fn commands(cluster: &Cluster, project: &Path) -> Vec<Command> {
    let text = std::fs::read_to_string(project).expect("the project can be read");
    let file = project.to_string_lossy();
    let command = |line: &str| {
        let mut words: Vec<&str> = line.split(' ').collect();
        let version = words[0].strip_prefix("V=");
        words.drain(..usize::from(version.is_some()));
        words.splice(1..1, ["-f", &*file]);
        let mut command = cluster.command("h1", &words);
        command.env("V", version.unwrap_or("1")).stdin(Stdio::null());
        command
    };
    text.lines()
        .filter_map(|line| line.strip_prefix("# $ "))
        .map(command)
        .collect()
}

/// Returns the output of the last command. The others must succeed.
fn run(commands: Vec<Command>) -> CommandOutput {
    let execute = |mut command: Command| CommandOutput::of(&command.output().expect("gantry can be run"));
    let mut outputs: Vec<CommandOutput> = commands.into_iter().map(execute).collect();
    let last = outputs.pop().expect("the project has a command");
    assert!(outputs.iter().all(|output| output.code == 0), "{outputs:?}");
    last
}

/// Returns the report in the output of a command, and checks what holds for every report.
fn report_of<'a>(cluster: &Cluster, output: &'a CommandOutput) -> &'a str {
    assert_eq!(output.code, 1, "{output:?}");
    let start = output.err.find("error: service");
    let (progress, report) = output
        .err
        .split_at(start.unwrap_or_else(|| panic!("no report: {output:?}")));
    for service in progress.lines().filter_map(|line| line.strip_suffix(" Error")) {
        for word in ["Started", "Healthy"] {
            assert!(!progress.contains(&format!("{service} {word}")), "{progress}");
        }
    }
    for line in report
        .lines()
        .filter_map(|line| line.strip_prefix("help: see `gantry "))
    {
        let _ = cluster.run_line(line.trim_end_matches('`')).ok();
    }
    report
}

/// Removes what differs between runs: the IDs of replicas, the numbers of restarts and checks, and the size of the machine.
fn normalized(report: &str) -> String {
    let is_id = |text: &str| text.len() == 13 && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let line = |line: &str| {
        let id = line
            .strip_prefix("help: see `gantry logs ")
            .and_then(|rest| rest.split(['/', ' ', '`']).nth(1));
        let line = id
            .filter(|id| is_id(id))
            .map_or_else(|| line.to_string(), |id| line.replace(id, "ID"));
        let mut line = line.split(", restarted ").next().unwrap_or_default().to_string();
        for (before, after) in [("check failed ", " times"), ("(h2 lacks ", ")"), ("at most ", ", or")] {
            if let Some((head, rest)) = line.split_once(before)
                && let Some((_, tail)) = rest.split_once(after)
            {
                line = format!("{head}{before}N{after}{tail}");
            }
        }
        line + "\n"
    };
    report.lines().map(line).collect()
}
