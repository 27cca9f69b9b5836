//! Linker flags for `swarmd`.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // Link at a fixed address. Relocating a PIE costs each process about a megabyte of private
    // memory, and there is one shim process per container.
    println!("cargo:rustc-link-arg-bin=swarmd=-no-pie");
    // swarm-disk overrides two libc functions, which would be duplicate symbols in a static binary.
    if std::env::var("CARGO_CFG_TARGET_FEATURE")
        .is_ok_and(|features| features.contains("crt-static"))
    {
        println!("cargo:rustc-link-arg=-Wl,--wrap=rename,--wrap=sync_file_range");
    }
}
