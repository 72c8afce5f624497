//! Compiles the descriptors of LiveKit's server API for `json.rs`, and the workers' messages, without `protoc`.
//!
//! The `livekit-protocol` crate ships the `.proto` files, but does not export their location.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The `livekit-protocol` version. A test in `json/tests.rs` checks that it equals the version
/// in the workspace's `Cargo.toml`.
const VERSION: &str = "0.13.0";
const FILES: [&str; 7] = [
    "livekit_room.proto",
    "livekit_agent_dispatch.proto",
    "livekit_ingress.proto",
    "livekit_egress.proto",
    "livekit_sip.proto",
    "livekit_webhook.proto",
    "livekit_rtc.proto",
];
/// The crate has no Rust types for these files. The last is in `proto`.
const BUS_FILES: [&str; 5] = [
    "rpc/io.proto",
    "rpc/egress.proto",
    "rpc/ingress.proto",
    "rpc/sip.proto",
    "bus.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rustc-env=LIVEKIT_PROTOCOL_VERSION={VERSION}");
    let include = in_registry_cache()
        .or_else(in_cargo_metadata)
        .ok_or("cannot find the .proto files of livekit-protocol: run `cargo fetch`")?;
    prost_build::Config::new()
        .disable_comments([".rpc"])
        .compile_well_known_types()
        .extern_path(".google.protobuf", "::pbjson_types")
        .extern_path(".livekit", "::livekit_protocol")
        .compile_fds(protox::compile(BUS_FILES, [&include, Path::new("proto")])?)?;
    let descriptors = protox::Compiler::new([include])?
        .include_imports(true)
        .include_source_info(false)
        .open_files(FILES)?
        .encode_file_descriptor_set();
    let out = PathBuf::from(env::var("OUT_DIR")?);
    Ok(std::fs::write(out.join("livekit.bin"), descriptors)?)
}

/// Finds the `.proto` directory of `livekit-protocol` in Cargo's registry cache. Cargo unpacks the
/// sources there before it runs any build script.
fn in_registry_cache() -> Option<PathBuf> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(env::home_dir()?.join(".cargo")))?;
    let package = format!("livekit-protocol-{VERSION}");
    let mut registries = home.join("registry/src").read_dir().ok()?.flatten();
    registries.find_map(|registry| proto_folder(&registry.path().join(&package)))
}

/// Finds the `.proto` directory with `cargo metadata`, which also works for vendored sources. This
/// is only a fallback, because that command needs all dependencies of the workspace.
fn in_cargo_metadata() -> Option<PathBuf> {
    let output = Command::new(env::var_os("CARGO")?)
        .args(["metadata", "--format-version=1", "--frozen"])
        .output()
        .ok()?;
    String::from_utf8_lossy(&output.stdout)
        .split('"')
        .filter_map(|text| text.strip_suffix("Cargo.toml"))
        .find_map(|package| proto_folder(Path::new(package)))
}

fn proto_folder(package: &Path) -> Option<PathBuf> {
    Some(package.join("protocol/protobufs")).filter(|folder| folder.join(FILES[0]).is_file())
}
