//! Explains a missing `--cfg tokio_unstable`. The compiler would only report an unknown import.

const MESSAGE: &str = "the simulator needs `--cfg tokio_unstable`, but your compiler flags \
    replace those in .cargo/config.toml. Add it to them: \
    export RUSTFLAGS=\"$RUSTFLAGS --cfg tokio_unstable\", or the same in CARGO_ENCODED_RUSTFLAGS \
    or in the `rustflags` of your Cargo configuration";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_TOKIO_UNSTABLE").is_none() {
        println!("cargo::error={MESSAGE}");
    }
}
