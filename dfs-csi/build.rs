//! Generates the gRPC services. protox parses the definitions, so the build needs no `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let definitions = protox::compile(["csi.proto", "registration.proto"], ["proto"])?;
    Ok(tonic_prost_build::configure().build_client(false).compile_fds(definitions)?)
}
