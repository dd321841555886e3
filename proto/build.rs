//! Turns the `.proto` files into Rust; `protox` parses them, so that no `protoc` is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "satellite.proto",
        "raft.proto",
        "enrollment.proto",
        "local.proto",
        "csi.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["."])?;
    tonic_prost_build::configure().compile_fds(descriptors)?;
    Ok(())
}
