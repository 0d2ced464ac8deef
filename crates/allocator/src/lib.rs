//! Makes mimalloc the allocator of a program that links this crate.
//!
//! Each allocation passes through code that is generated in the crate that names the allocator. `scripts/run` does not
//! optimise the crate of the program, so there this code would cost more than the allocation itself.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
