//! Compiles the .proto files without protoc.
use prost::Message as _;

/// Rust names that replace those which prost derives from released names in the .proto files.
const RENAMED: [(&str, &str); 7] = [
    ("VolumeClaim", "MountGrant"),
    ("pub volume_claims:", "pub mount_grants:"),
    ("pub well:", "pub healthy:"),
    ("Well = 0", "Healthy = 0"),
    ("Self::Well", "Self::Healthy"),
    ("Mended = 1", "Repaired = 1"),
    ("Self::Mended", "Self::Repaired"),
];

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
    let generated = out.join("swarm.v1.rs");
    let code = share(&std::fs::read_to_string(&generated)?, 4)?;
    let code = rename(without_async_trait(&code))?;
    Ok(std::fs::write(generated, code)?)
}

/// Applies [`RENAMED`]. Tags, descriptors and the text of enum values stay as they were released.
fn rename(mut code: String) -> Result<String, Box<dyn std::error::Error>> {
    for (released, name) in RENAMED {
        if !code.contains(released) {
            return Err(format!("the generated code has no `{released}`").into());
        }
        code = code.replace(released, name);
    }
    Ok(code)
}

/// Replaces every `Box` in the generated code with the reference-counted `Shared`, which prost
/// cannot generate. All tasks of a service then share one copy of its spec, and all versions of a
/// service share the specs in its history.
fn share(code: &str, expected: usize) -> Result<String, Box<dyn std::error::Error>> {
    const BOX: &str = "::prost::alloc::boxed::Box<";
    let found = code.matches(BOX).count();
    if found != expected {
        return Err(format!("expected {expected} boxed fields, but found {found}").into());
    }
    Ok(code.replace(BOX, "crate::Shared<"))
}

/// Turns the methods of the server traits into native async ones.
///
/// The lifetime bounds that `async_trait` adds keep rustc from caching its proofs of `Send`. It
/// would repeat them for the whole daemon in each method, which takes most of that crate's build.
fn without_async_trait(code: &str) -> String {
    // The clients' methods begin with `pub`.
    let mut parts = code.split("  async fn ");
    let mut native = parts.next().unwrap_or_default().to_owned();
    for method in parts {
        let method = method.replacen(" -> ", " -> impl Future<Output = ", 1);
        native.extend(["  fn ", &method.replacen(';', "> + Send;", 1)]);
    }
    native.replace("#[async_trait]", "")
}
