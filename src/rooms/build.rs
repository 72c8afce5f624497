//! Compiles the frames of the links between nodes, without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(["link.proto"], ["proto"])?;
    Ok(prost_build::Config::new()
        .bytes(["."])
        .compile_fds(descriptors)?)
}
