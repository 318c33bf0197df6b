//! Replaces one object file of librdkafka with a corrected one.
//!
//! In librdkafka 2.16, some answers to `DescribeCluster` and `DescribeTopics` end the process.
//! Delete this file when the tests in `src/kafka/brokers.rs` pass without it.

use std::error::Error;
use std::process::Command;
use std::{env, fs};

/// A piece of `rdkafka_admin.c`, how often it occurs, and its replacement.
const CORRECTIONS: [(&str, usize, &str); 3] = [
    // If the answer is an error or lists nothing, the parsers return the error of the buffer, which
    // is not set. A client that is being destroyed gets neither metadata nor an error.
    (
        "rd_kafka_parse_Metadata_admin(rkb, reply, &topics, &mdi);",
        2,
        "rd_kafka_parse_Metadata_admin(rkb, reply, &topics, &mdi); \
         reply->rkbuf_err = err = !err && !mdi ? RD_KAFKA_RESP_ERR__DESTROY : err;",
    ),
    // A cluster need not have an ID.
    ("rd_strdup(mdi->cluster_id)", 1, "rd_strdup(mdi->cluster_id ? mdi->cluster_id : \"\")"),
    // The description of an unexpected topic is freed before its name is logged.
    (" topicdesc->topic);", 2, " md->topics[i].topic);"),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    if !cfg!(feature = "kafka") {
        return Ok(());
    }
    let (library, out) = (env::var("DEP_RDKAFKA_ROOT")?, env::var("OUT_DIR")?);
    let mut source = fs::read_to_string(format!("{library}/src/rdkafka_admin.c"))?;
    for (wrong, count, right) in CORRECTIONS {
        if source.matches(wrong).count() != count {
            return Err(format!("the correction of `{wrong}` does not fit this librdkafka").into());
        }
        source = source.replace(wrong, right);
    }
    fs::write(format!("{out}/rdkafka_admin.c"), source)?;

    // Make's built-in rules use the compiler and the options that librdkafka was configured with.
    let status = Command::new("make")
        .current_dir(&out)
        .env_remove("MAKEFLAGS")
        .env("CPPFLAGS", format!("-I{library}/src"))
        .arg(format!("--file={library}/Makefile.config"))
        .args(["ARFLAGS=rcs", "TARGET_ARCH=", "librdkafka_admin.a(rdkafka_admin.o)"])
        .status()?;
    if !status.success() {
        return Err("cannot compile the correction of librdkafka".into());
    }
    // This crate is linked before librdkafka, so the linker never needs the original.
    println!("cargo::rustc-link-search=native={out}");
    println!("cargo::rustc-link-lib=static:+whole-archive=rdkafka_admin");
    Ok(())
}
