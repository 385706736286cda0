//! `gantry-oci`: the container runtime behind runc's command line, so that other engines and benchmarks can test it.

fn main() -> std::process::ExitCode {
    std::process::ExitCode::from(gantry_runc_cli::main(std::env::args_os().skip(1)))
}
