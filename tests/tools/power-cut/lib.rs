//! Intercepts the syncs of a program, and models what a power cut leaves of its files.
//!
//! This library defines `fsync` and `fdatasync`, so it gets every sync of the program that links or preloads it. None
//! reaches the real disk.
//!
//! | module | subject |
//! |---|---|
//! | `model` | what is durable, and what each kind of crash leaves |
//! | [`disk`] | the images of all crashes, for a test in the same process |
//! | [`fault`] | a read, write or sync that fails |
//! | `preload` | a power cut that ends the process, for a test of the binary |

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

pub mod disk;
pub mod fault;
mod model;
mod preload;

use std::ffi::c_int;

use self::fault::Call;

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature")]
#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    // That thread only shortens later syncs. Nothing may depend on it. A preloaded library has its own copy of `std`,
    // so only the kernel knows the thread's name.
    if std::fs::read_to_string("/proc/thread-self/comm").is_ok_and(|name| name == "write-back\n") {
        return 0;
    }
    if fault::fails(Call::Sync, descriptor) {
        return -1;
    }

    let descriptor = model::path_of(descriptor);
    disk::sync(&descriptor);
    preload::sync(&descriptor);
    0
}

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature")]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    fsync(descriptor)
}
