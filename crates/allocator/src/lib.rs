//! The global allocator for the broker and the benchmarks. It is defined here rather than in
//! `main.rs` because the `sluice` crate is compiled without optimization.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
