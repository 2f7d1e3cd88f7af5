//! `make proto`: copies what `build.rs` has generated to `proto/src/generated`.
//!
//! That code is committed, so that a build of Kuorum need not compile a protobuf compiler first.

use std::{fs, io};

const GENERATED: &str = env!("OUT_DIR");
const COMMITTED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/generated");

fn main() -> io::Result<()> {
    for entry in fs::read_dir(COMMITTED)? {
        fs::remove_file(entry?.path())?;
    }
    for entry in fs::read_dir(GENERATED)? {
        let entry = entry?;
        fs::copy(entry.path(), std::path::Path::new(COMMITTED).join(entry.file_name()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::OsString;

    use super::*;

    fn files_in(directory: &str) -> BTreeMap<OsString, Vec<u8>> {
        let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
        entries.map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap())).collect()
    }

    #[test]
    #[ignore = "slow"]
    fn the_committed_code_is_that_of_the_proto_files() {
        assert!(files_in(COMMITTED) == files_in(GENERATED), "proto/src/generated is out of date: run `make proto`");
    }
}
