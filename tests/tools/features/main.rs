//! Cargo chooses a dependency's features by the packages that a command selects, and compiles it again for each choice.
//!
//! `make check` selects this package beside the crate that it checks. It then reuses what `make run` and `make test` have compiled
//! for the whole workspace. `tests/suites/tidy` fails if the two choices differ.
