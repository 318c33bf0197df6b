//! The remaining combinations of recordings and faults.

use tempfile::NamedTempFile;

use super::check::check;
use super::fill::{End, node};
use super::{abort_at_each_step, load, start_together, three_nodes_convert};

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn three_nodes_convert_the_other_recordings() {
    three_nodes_convert("e96d0f33", End::Stopped);
    three_nodes_convert("79f6490a", End::Stopped);
    three_nodes_convert("79f6490a", End::Killed);
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn the_converter_of_e96d0f33_can_be_killed_at_each_step() {
    abort_at_each_step("e96d0f33");
}

/// The first converter dies inside the transaction of the switch.
#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn other_nodes_take_over_from_a_dead_converter() {
    let (site, _) = load("79f6490a", End::Killed);
    let trigger = NamedTempFile::new().unwrap();
    let point = format!("rows.sent:1:{}", trigger.path().display());
    assert!(node(&site, "dead").env("SLUICE_FAIL_POINT", point).try_start().is_err());
    check(&start_together(&site));
}
