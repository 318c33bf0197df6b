//! The global allocator for the broker and the benchmarks. It is defined here rather than in
//! `main.rs` because rustc generates the allocation functions in the crate that defines the
//! allocator, and release builds do not optimize the `sluice` crate.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
