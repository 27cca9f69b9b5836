//! Compiles the .proto files without protoc.
use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = [
        "types",
        "objects",
        "store",
        "control",
        "dispatcher",
        "ca",
        "raft",
        "node",
        "container",
        "insight",
        "check",
        "recovery",
        "upgrade",
        "volume_api",
        "volume_transfer",
        "volume_backup",
        "docker_import",
        "assets",
        "images",
        "https",
        "notifications",
    ]
    .map(|name| format!("swarm/v1/{name}.proto"));
    let descriptors = protox::compile(files, ["proto"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    // For gRPC reflection.
    std::fs::write(
        out.join("swarm_descriptor.bin"),
        descriptors.encode_to_vec(),
    )?;
    tonic_prost_build::configure()
        .codec_path("crate::codec::LeanCodec")
        .bytes(".")
        // Ordered maps, so that equal objects have equal bytes in snapshots and digests.
        .btree_map(".")
        // These may hold secret data, so src/redaction.rs implements `Debug` for them instead.
        .skip_debug([".swarm.v1.FileSpec", ".swarm.v1.GetTaskFileResponse"])
        .skip_debug(
            [
                "AcmeAccount",
                "AcmeOrder",
                "ExternalAccount",
                "IssuedCertificate",
                "HostCertificate",
                "RouteUsers",
                "S3Credentials",
                "Webhook",
                "HeartbeatUrl",
            ]
            .map(|name| format!(".swarm.v1.{name}")),
        )
        .boxed(".swarm.v1.ServiceSpec.task")
        .boxed(".swarm.v1.ServiceRevision.spec")
        .boxed(".swarm.v1.Task.spec")
        .boxed(".swarm.v1.Task.service_annotations")
        .compile_fds(descriptors)?;
    share(&out.join("swarm.v1.rs"), 4)
}

/// Replaces every `Box` in the generated code with the reference-counted `Shared`, which prost
/// cannot generate. All tasks of a service then share one copy of its spec, and all versions of a
/// service share the specs in its history.
fn share(generated: &std::path::Path, expected: usize) -> Result<(), Box<dyn std::error::Error>> {
    const BOX: &str = "::prost::alloc::boxed::Box<";
    let code = std::fs::read_to_string(generated)?;
    let found = code.matches(BOX).count();
    if found != expected {
        return Err(format!("expected {expected} boxed fields, but found {found}").into());
    }
    std::fs::write(generated, code.replace(BOX, "crate::Shared<"))?;
    Ok(())
}
