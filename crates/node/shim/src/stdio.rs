//! Standard streams: pipes, or a terminal from the container's own devpts.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use gantry_sys::{Errno, mount, path, socket, terminal, tree};
use nix::fcntl::{FcntlArg, OFlag, fcntl, open};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::sys::statfs::{DEVPTS_SUPER_MAGIC, fstatfs};
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, pipe2};

use crate::channel::Channel;
use crate::failure::FailureContext;
use crate::plan::ProcessPlan;
use crate::{Failure, devices};

/// The message sent to a console socket with the master, as runc does.
const CONSOLE_MESSAGE: &[u8] = b"/dev/ptmx";

/// The streams of a process before it executes its program.
#[derive(Debug)]
pub(crate) enum ChildStreams {
    /// The process opens a terminal itself once it is inside the container.
    Terminal,
    /// Stdin, stdout and stderr: pipes, or the descriptors passed with the plan.
    Open([OwnedFd; 3]),
}

/// The shim's ends of the streams. A terminal's master arrives later over the [`Channel`].
#[derive(Debug, Default)]
pub(crate) struct ShimStreams {
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) outputs: Vec<OwnedFd>,
}

/// Both ends of the streams.
pub(crate) type Streams = (ChildStreams, ShimStreams);

/// Creates streams connected to `/dev/null`.
pub(crate) fn create_null() -> Result<Streams, Failure> {
    let child = ChildStreams::Open([open_null()?, open_null()?, open_null()?]);
    Ok((child, ShimStreams::default()))
}

/// Creates the streams of a process.
pub(crate) fn create(tty: bool, stdin: bool) -> Result<Streams, Failure> {
    if tty {
        return Ok((ChildStreams::Terminal, ShimStreams::default()));
    }
    let pipe = || pipe2(OFlag::O_CLOEXEC).context("create", "a pipe");
    let (in_read, in_write) = if stdin {
        let (read, write) = pipe()?;
        (read, Some(write))
    } else {
        (open_null()?, None)
    };
    let (out_read, out_write) = pipe()?;
    let (error_read, error_write) = pipe()?;
    let shim = ShimStreams {
        stdin: in_write,
        outputs: vec![out_read, error_read],
    };
    Ok((ChildStreams::Open([in_read, out_write, error_write]), shim))
}

/// Opens the host's `/dev/null`.
pub(crate) fn open_null() -> Result<OwnedFd, Failure> {
    open("/dev/null", OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty()).context("open", "/dev/null")
}

/// Sets `O_NONBLOCK` on a descriptor.
pub(crate) fn set_nonblocking(fd: impl AsFd) -> Result<(), Failure> {
    let flags = fcntl(&fd, FcntlArg::F_GETFL).context("read flags of", "a stream")?;
    let flags = OFlag::from_bits_retain(flags) | OFlag::O_NONBLOCK;
    fcntl(&fd, FcntlArg::F_SETFL(flags))
        .map(drop)
        .context("set flags of", "a stream")
}

/// Installs the streams as descriptors 0, 1 and 2. For a terminal, first sends its master to the shim. Must run inside
/// the container.
pub(crate) fn install_streams(
    streams: ChildStreams,
    plan: &ProcessPlan,
    channel: &Channel,
    is_console: bool,
) -> Result<(), Failure> {
    match streams {
        ChildStreams::Open([input, output, error]) => {
            // A container that deleted its /dev/null still gets an empty input, so that exec and health checks work.
            let input = replace_null(input).or_else(|_| empty_pipe())?;
            dup_stdio(&input, &replace_null(output)?, &replace_null(error)?)
        }
        ChildStreams::Terminal => {
            let (master, slave) = open_terminal()?;
            if let Some((rows, columns)) = plan.console_size {
                terminal::resize(&master, rows, columns).context("resize", "the terminal")?;
            }
            channel.send_terminal(&master)?;
            if is_console {
                bind_console(&slave)?;
            }
            terminal::set_controlling(&slave).context("set", "the controlling terminal")?;
            dup_stdio(&slave, &slave, &slave)
        }
    }
}

/// Replaces the host's `/dev/null` with the container's, because root could change the inode's owner and mode through
/// the descriptor.
fn replace_null(stream: OwnedFd) -> Result<OwnedFd, Failure> {
    if !devices::is_null(&stream) {
        return Ok(stream);
    }
    let root = open_root()?;
    // Checked first, because opening anything else may block.
    devices::null(&root)?;
    devices::open_null(&root, OFlag::O_RDWR | OFlag::O_NOCTTY)
}

fn empty_pipe() -> Result<OwnedFd, Failure> {
    pipe2(OFlag::O_CLOEXEC)
        .map(|(read, _)| read)
        .context("create", "a pipe")
}

fn open_root() -> Result<OwnedFd, Failure> {
    open("/", OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty()).context("open", "/")
}

/// Sends a terminal's master to a console socket, as an OCI runtime does with `--console-socket`.
pub(crate) fn send_to_console_socket(master: &OwnedFd, console: &Path) -> Result<(), Failure> {
    let object = console.display();
    let connection = nix::sys::socket::socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)
        .context("create", "a socket")?;
    let address = UnixAddr::new(console).context("connect to console socket", &object)?;
    connect(connection.as_raw_fd(), &address).context("connect to console socket", &object)?;
    socket::send(&connection, CONSOLE_MESSAGE, &[master.as_fd()]).context("send the terminal to", object)
}

/// Bind-mounts the main process's terminal as the container's console.
fn bind_console(slave: &OwnedFd) -> Result<(), Failure> {
    let path = "/dev/console";
    // Do not open an existing file, which may be a FIFO or a device.
    let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
    match open(path, flags, Mode::from_bits_truncate(0o600)) {
        Err(Errno::EEXIST) => {}
        result => drop(result.context("create", path)?),
    }
    let target = open(
        path,
        OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC,
        Mode::empty(),
    )
    .context("open", path)?;
    if tree::file_type(&fstat(&target).context("stat", path)?) == SFlag::S_IFLNK {
        return Err(Failure::with_reason("mount", path, "it is a symlink"));
    }
    let copy = mount::clone_tree(slave, "", false).context("clone", "the terminal")?;
    mount::attach(&copy, &target).context("mount", path)
}

fn dup_stdio(input: &OwnedFd, output: &OwnedFd, error: &OwnedFd) -> Result<(), Failure> {
    dup2_stdin(input).context("duplicate", "standard input")?;
    dup2_stdout(output).context("duplicate", "standard output")?;
    dup2_stderr(error).context("duplicate", "standard error")
}

/// Opens a new terminal from the devpts at `/dev/pts`. Fails if the container replaced it with something else.
fn open_terminal() -> Result<(OwnedFd, OwnedFd), Failure> {
    let root = open_root()?;
    let multiplexer = Path::new("/dev/pts/ptmx");
    let flags = OFlag::O_RDWR | OFlag::O_NOCTTY;
    let master = path::open_in_root(&root, multiplexer, flags, Mode::empty()).context("open", "/dev/pts/ptmx")?;
    let file_system = fstatfs(&master).context("stat", "/dev/pts/ptmx")?;
    if file_system.filesystem_type() != DEVPTS_SUPER_MAGIC {
        return Err(Failure::with_reason(
            "open",
            "/dev/pts/ptmx",
            "not a terminal multiplexer",
        ));
    }
    terminal::unlock(&master).context("unlock", "the terminal")?;
    let slave = terminal::open_peer(&master).context("open", "the terminal")?;
    Ok((master, slave))
}
