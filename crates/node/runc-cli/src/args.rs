//! The runc command line, with identical names so that existing callers work unchanged.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::log::LogFormat;

/// The default state directory (`--root`).
const ROOT: &str = "/run/gantry/oci";

/// Create and run OCI containers, with a runc-compatible command line.
#[derive(Debug, Parser)]
#[command(
    name = "gantry-oci",
    bin_name = "gantry-oci",
    disable_version_flag = true,
    max_term_width = 100
)]
pub struct Cli {
    /// Root directory for container state
    #[arg(long, value_name = "DIR", default_value = ROOT)]
    pub root: PathBuf,
    /// Write errors to this log file
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Log file format
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
    /// Ignored (accepted for compatibility)
    #[arg(long)]
    pub debug: bool,
    /// Not supported; configure the engine's cgroup driver as cgroupfs
    #[arg(long)]
    pub systemd_cgroup: bool,
    /// Only `false` and `auto` are supported: containers are created as root
    #[arg(long, value_name = "MODE")]
    pub rootless: Option<String>,
    /// Ignored: checkpoints are not supported
    #[arg(long, value_name = "PATH", hide = true)]
    pub criu: Option<PathBuf>,
    /// Print the runtime and specification versions
    #[arg(short, long)]
    pub version: bool,
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a container without starting it
    Create(CreateArgs),
    /// Start a created container
    Start(IdArgs),
    /// Create and start a container, and wait for it to exit
    Run(RunArgs),
    /// Show the state of a container
    State(IdArgs),
    /// Send a signal to a container's init process
    Kill(KillArgs),
    /// Delete a stopped container
    Delete(DeleteArgs),
    /// List containers
    List(ListArgs),
    /// List the processes of a container
    Ps(PsArgs),
    /// Run a new process in a container
    Exec(Box<ExecArgs>),
    /// Pause all processes in a container
    Pause(IdArgs),
    /// Resume a paused container
    Resume(IdArgs),
    /// Update the resource limits of a container
    Update(Box<UpdateArgs>),
    /// Show resource usage statistics and OOM events of a container
    Events(EventsArgs),
    /// Create a default config.json
    Spec(SpecArgs),
    /// Show the supported features
    Features,
    /// Not supported
    #[command(hide = true)]
    Checkpoint(AnyArgs),
    /// Not supported
    #[command(hide = true)]
    Restore(AnyArgs),
}

/// Arbitrary arguments.
#[derive(Debug, Args)]
pub struct AnyArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    pub rest: Vec<String>,
}

#[derive(Debug, Args)]
pub struct IdArgs {
    /// Container ID
    pub id: String,
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Bundle directory containing config.json
    #[arg(short, long, value_name = "DIR", default_value = ".")]
    pub bundle: PathBuf,
    /// Unix socket that receives the master end of the terminal
    #[arg(long, value_name = "SOCKET")]
    pub console_socket: Option<PathBuf>,
    /// Write the process ID to this file
    #[arg(long, value_name = "FILE")]
    pub pid_file: Option<PathBuf>,
    /// Not supported: pivot_root is always used, even on a ramdisk
    #[arg(long)]
    pub no_pivot: bool,
    /// Ignored: containers inherit the caller's session keyring
    #[arg(long)]
    pub no_new_keyring: bool,
    /// Pass this many additional file descriptors to the process, starting at 3
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub preserve_fds: u32,
    /// Container ID
    pub id: String,
}

#[derive(Debug, Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub create: CreateArgs,
    /// Do not wait for the container to exit
    #[arg(short, long)]
    pub detach: bool,
    /// Do not delete the container after it exits
    #[arg(long)]
    pub keep: bool,
    /// Ignored: orphans are reparented to the nearest subreaper
    #[arg(long)]
    pub no_subreaper: bool,
}

#[derive(Debug, Args)]
pub struct KillArgs {
    /// Signal all processes in the container
    #[arg(short, long)]
    pub all: bool,
    /// Container ID
    pub id: String,
    /// Signal name or number
    #[arg(default_value = "SIGTERM")]
    pub signal: String,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Kill the container if it is running, and do not fail if it does not exist
    #[arg(short, long)]
    pub force: bool,
    /// Container ID
    pub id: String,
}

/// The output format of a list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ListFormat {
    /// Human-readable table.
    #[default]
    Table,
    /// A single JSON document.
    Json,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub format: ListFormat,
    /// Only show container IDs
    #[arg(short, long)]
    pub quiet: bool,
}

#[derive(Debug, Args)]
pub struct PsArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub format: ListFormat,
    /// Container ID
    pub id: String,
    /// Options for ps(1) [default: -ef]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "PS OPTIONS")]
    pub options: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Unix socket that receives the master end of the terminal
    #[arg(long, value_name = "SOCKET")]
    pub console_socket: Option<PathBuf>,
    /// Write the process ID to this file
    #[arg(long, value_name = "FILE")]
    pub pid_file: Option<PathBuf>,
    /// Working directory in the container
    #[arg(long, value_name = "DIR")]
    pub cwd: Option<PathBuf>,
    /// Set environment variables
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub env: Vec<String>,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Numeric user and group ID
    #[arg(short, long, value_name = "UID[:GID]")]
    pub user: Option<String>,
    /// Additional group IDs
    #[arg(short = 'g', long, value_name = "GID")]
    pub additional_gids: Vec<u32>,
    /// Read the process definition from a JSON file, in the format of config.json's process
    #[arg(short, long, value_name = "FILE")]
    pub process: Option<PathBuf>,
    /// Do not wait for the process to exit
    #[arg(short, long)]
    pub detach: bool,
    /// Prevent the process from gaining new privileges
    #[arg(long)]
    pub no_new_privs: bool,
    /// AppArmor profile
    #[arg(long, value_name = "NAME")]
    pub apparmor: Option<String>,
    /// Not supported: SELinux labels are not applied
    #[arg(long, value_name = "LABEL")]
    pub process_label: Option<String>,
    /// Add capabilities
    #[arg(short, long, value_name = "NAME")]
    pub cap: Vec<String>,
    /// Pass this many additional file descriptors to the process, starting at 3
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub preserve_fds: u32,
    /// Not supported: the process always runs in the container's cgroup
    #[arg(long, value_name = "PATH")]
    pub cgroup: Vec<String>,
    /// Allow exec in a paused container
    #[arg(long)]
    pub ignore_paused: bool,
    /// Ignored (accepted for compatibility)
    #[arg(long)]
    pub no_subreaper: bool,
    /// Container ID
    pub id: String,
    /// Command and arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Read limits in linux.resources format from a file (- for standard input), ignoring all other options
    #[arg(short, long, value_name = "FILE")]
    pub resources: Option<PathBuf>,
    /// Block I/O weight, 10 to 1000
    #[arg(long, value_name = "WEIGHT")]
    pub blkio_weight: Option<u16>,
    /// CPU CFS period in microseconds
    #[arg(long, value_name = "US")]
    pub cpu_period: Option<u64>,
    /// CPU CFS quota in microseconds per period; -1 for unlimited
    #[arg(long, value_name = "US", allow_hyphen_values = true)]
    pub cpu_quota: Option<i64>,
    /// CPU CFS burst in microseconds
    #[arg(long, value_name = "US")]
    pub cpu_burst: Option<u64>,
    /// CPU shares (relative weight), 2 to 262144
    #[arg(long, value_name = "SHARES")]
    pub cpu_share: Option<u64>,
    /// CPU real-time period in microseconds
    #[arg(long, value_name = "US")]
    pub cpu_rt_period: Option<u64>,
    /// CPU real-time runtime in microseconds per period
    #[arg(long, value_name = "US", allow_hyphen_values = true)]
    pub cpu_rt_runtime: Option<i64>,
    /// CPUs to use
    #[arg(long, value_name = "LIST")]
    pub cpuset_cpus: Option<String>,
    /// Memory nodes to use
    #[arg(long, value_name = "LIST")]
    pub cpuset_mems: Option<String>,
    /// Set to 1 to run only when the CPU is otherwise idle
    #[arg(long, value_name = "0|1")]
    pub cpu_idle: Option<i64>,
    /// Memory limit in bytes, or with a k, m or g suffix; -1 for unlimited
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true)]
    pub memory: Option<String>,
    /// Memory reservation (soft limit)
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true)]
    pub memory_reservation: Option<String>,
    /// Limit of memory plus swap
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true)]
    pub memory_swap: Option<String>,
    /// Maximum number of processes; -1 for unlimited
    #[arg(long, value_name = "COUNT", allow_hyphen_values = true)]
    pub pids_limit: Option<i64>,
    /// Ignored: the kernel no longer supports this limit
    #[arg(long, value_name = "BYTES", hide = true, allow_hyphen_values = true)]
    pub kernel_memory: Option<String>,
    /// Ignored: the kernel no longer supports this limit
    #[arg(long, value_name = "BYTES", hide = true, allow_hyphen_values = true)]
    pub kernel_memory_tcp: Option<String>,
    /// Container ID
    pub id: String,
}

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Interval between statistics, with an s, m or ms suffix
    #[arg(long, value_name = "TIME", default_value = "5s")]
    pub interval: String,
    /// Show the statistics once and exit
    #[arg(long)]
    pub stats: bool,
    /// Container ID
    pub id: String,
}

#[derive(Debug, Args)]
pub struct SpecArgs {
    /// Bundle directory to write config.json to
    #[arg(short, long, value_name = "DIR", default_value = ".")]
    pub bundle: PathBuf,
    /// Not supported: containers are created as root
    #[arg(long)]
    pub rootless: bool,
}
