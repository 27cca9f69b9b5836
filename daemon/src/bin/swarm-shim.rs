//! `swarm-shim`, the small program that supervises each container and each `exec` process.

fn main() -> std::process::ExitCode {
    swarm_runtime::shim_main()
}
