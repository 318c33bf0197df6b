//! Runs the tests that every storage engine must pass (`contract_*`), in a real folder and on a
//! simulated disk. The other modules test behaviour that is specific to this engine.

mod backups;
mod bursts;
mod chunks;
mod concurrent_changes;
mod contract_real;
mod contract_sim;
mod conversion;
mod crash_or_damage;
mod damage;
mod damaged_files;
mod harness;
mod history;
mod large_fleets;
mod late_wills;
mod limits;
mod links;
mod long_keys;
mod random_checkpoints;
mod relocated;
mod room;
mod sample_folder;
mod small_disk;
