//! Replaces one object file of librdkafka with a corrected one.
//!
//! librdkafka 2.16 aborts the process if the answer to `DescribeCluster` or `DescribeTopics` is an
//! error, or lists nothing. Their parsers return the error of the buffer, which is not set then.
//! Delete this file when the tests named `..._fails_only_the_request` pass without it.

use std::error::Error;
use std::process::Command;
use std::{env, fs};

const PARSE: &str = "err = rd_kafka_parse_Metadata_admin(rkb, reply, &topics, &mdi);";
/// A client that is being destroyed gets neither metadata nor an error.
const KEEP_ERROR: &str =
    "reply->rkbuf_err = err = !err && !mdi ? RD_KAFKA_RESP_ERR__DESTROY : err;";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    if !cfg!(feature = "kafka") {
        return Ok(());
    }
    let (library, out) = (env::var("DEP_RDKAFKA_ROOT")?, env::var("OUT_DIR")?);
    let source = fs::read_to_string(format!("{library}/src/rdkafka_admin.c"))?;
    if source.matches(PARSE).count() != 2 {
        return Err("the correction does not fit this librdkafka".into());
    }
    let corrected = source.replace(PARSE, &format!("{PARSE} {KEEP_ERROR}"));
    fs::write(format!("{out}/rdkafka_admin.c"), corrected)?;

    // Make's built-in rules use the compiler and the options that librdkafka was configured with.
    let status = Command::new("make")
        .current_dir(&out)
        .env_remove("MAKEFLAGS")
        .env("CPPFLAGS", format!("-I{library}/src"))
        .arg(format!("--file={library}/Makefile.config"))
        .args(["ARFLAGS=rcs", "librdkafka_admin.a(rdkafka_admin.o)"])
        .status()?;
    if !status.success() {
        return Err("cannot compile the correction of librdkafka".into());
    }
    // This crate is linked before librdkafka, so the linker never needs the original.
    println!("cargo::rustc-link-search=native={out}");
    println!("cargo::rustc-link-lib=static:+whole-archive=rdkafka_admin");
    Ok(())
}
