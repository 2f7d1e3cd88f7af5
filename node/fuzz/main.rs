// The body of each program. It runs the target of its own name, and first writes the seeds into the corpus.

const NAME: &str = env!("CARGO_BIN_NAME");

libfuzzer_sys::fuzz_target!(
    init: {
        // cargo-fuzz names the corpus, or else a single input to repeat.
        if let Some(corpus) = std::env::args_os().skip(1).map(std::path::PathBuf::from).find(|path| path.is_dir()) {
            kuorum::fuzz::write_seeds(NAME, &corpus).expect("the corpus can be written");
        }
    },
    |input: &[u8]| kuorum::fuzz::check(NAME, input)
);

/// Only cargo-fuzz links libFuzzer, which has the real `main`. CI builds the programs without it.
#[cfg(not(fuzzing))]
fn main() -> std::process::ExitCode {
    eprintln!("this program was built without libFuzzer: run `make fuzz FUZZ={NAME}`");
    std::process::ExitCode::FAILURE
}
