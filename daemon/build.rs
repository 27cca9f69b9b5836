//! Linker flags for `swarmd` and `swarm-shim`.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // swarm-disk overrides three libc functions, which would be duplicate symbols in a static binary.
    if std::env::var("CARGO_CFG_TARGET_FEATURE")
        .is_ok_and(|features| features.contains("crt-static"))
    {
        println!(
            "cargo:rustc-link-arg-bin=swarmd=-Wl,--wrap=open64,--wrap=rename,--wrap=sync_file_range"
        );
    } else {
        // Relocations would cost each container private memory. The shim never uses the network.
        println!("cargo:rustc-link-arg-bin=swarm-shim=-no-pie");
    }
}
