//! How `swarmd` is linked.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // To a fixed address: of a position-independent program each process has a megabyte of pointers of its own, and
    // there is a shim for each container.
    println!("cargo:rustc-link-arg-bin=swarmd=-no-pie");
    // swarm-disk replaces these two of libc. A static program may have each name only once.
    if std::env::var("CARGO_CFG_TARGET_FEATURE")
        .is_ok_and(|features| features.contains("crt-static"))
    {
        println!("cargo:rustc-link-arg=-Wl,--wrap=rename,--wrap=sync_file_range");
    }
}
