//! Code generation from the `.proto` files. `protox` parses them, so `protoc` is not needed.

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
    tonic_prost_build::configure()
        .skip_debug([".stor.satellite.v1.Initiator"])
        // The leader passes these on without a copy.
        .bytes(".stor.satellite.v1.ChunkRequest.data")
        .bytes(".stor.satellite.v1.ChunkResponse.data")
        .bytes(".stor.satellite.v1.TunnelData.data")
        .bytes(".stor.satellite.v1.FillPiece.data")
        .compile_fds(descriptors)?;
    Ok(())
}
