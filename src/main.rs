//! The `nightjar` program.

use nightjar_platform::memory;
use std::process::ExitCode;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: memory::Allocator = memory::Allocator;

fn main() -> ExitCode {
    if cfg!(feature = "jemalloc") {
        memory::declare_allocator();
    }
    nightjar::cli::main()
}
