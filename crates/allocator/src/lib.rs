//! The global allocator for the broker and the benchmarks. It is defined here rather than in
//! `main.rs` because rustc generates the allocation functions in the crate that defines the
//! allocator, and the `release` profile leaves the `sluice` crate unoptimized to save build time.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
