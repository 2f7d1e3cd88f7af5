//! The `kuorum` binary: runs a subcommand, or reads the configuration, starts logging and runs the server.

use std::io::{self, IsTerminal as _, Write};
use std::process::ExitCode;

use kuorum::cli::{self, say};
use kuorum::config::{self, Command, Config, ConfigError, Options, Warning};
use kuorum::{plugin, trace};
use kuorum_lifecycle::coverage;

/// Most memory is freed by a thread other than the one that allocated it. That costs glibc a third of the time of large
/// reads. A range of 10,000 keys takes 5.4 ms of CPU with jemalloc, 7.4 with mimalloc and 8.9 with glibc. jemalloc also
/// holds the least.
#[cfg(feature = "jemalloc")]
mod allocator {
    use std::ffi::CStr;

    #[global_allocator]
    static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

    /// jemalloc would make four arenas for each core, and each keeps freed memory of its own. Its background thread
    /// returns that memory after two seconds, also in an idle process. jemalloc reads this C string.
    #[expect(unsafe_code, reason = "jemalloc takes its options from a symbol, before main runs")]
    #[unsafe(export_name = "_rjem_malloc_conf")]
    static OPTIONS: &u8 = &OPTIONS_TEXT.to_bytes_with_nul()[0];

    const OPTIONS_TEXT: &CStr = if cfg!(target_env = "gnu") {
        c"narenas:8,background_thread:true,max_background_threads:1,dirty_decay_ms:2000"
    } else {
        // With musl, jemalloc refuses to start a background thread.
        c"narenas:8"
    };
}

fn main() -> ExitCode {
    let code = run();
    trace::flush();
    code
}

fn run() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if arguments.first().is_some_and(|first| first == plugin::COMPILE_ARGUMENT) {
        return plugin::compile_child(arguments.into_iter().skip(1));
    }
    if arguments.first().is_some_and(|first| first == coverage::LIST_ARGUMENT) {
        return coverage::list_in_child(&arguments[1..]);
    }
    if let Some(code) = cli::run(&arguments, environment()) {
        return code;
    }
    match config::parse_with_options(arguments.iter().cloned(), environment()) {
        Ok((Command::PrintVersion, _)) => print(&config::version_text()),
        // Scripts search this help for a flag to detect a feature, so only a terminal gets the short one.
        Ok((Command::PrintHelp(_), _)) if io::stdout().is_terminal() => {
            print(&cli::with_commands(&kuorum_config::common_flags_text()))
        }
        Ok((Command::PrintHelp(text), _)) => print(&cli::with_commands(&text)),
        Ok((Command::Serve(config, warnings), options)) => match serve(*config, &options, &warnings) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                // Flush first, so that the error is the last line.
                trace::flush();
                say(&format!("kuorum: {error:#}"));
                ExitCode::FAILURE
            }
        },
        Err(error) => {
            let code = refuse(&error);
            kuorum::server::report_refused_flags(arguments, &error);
            code
        }
    }
}

/// Returns the environment variables. Skips those that are not UTF-8: they can't name a flag or hold its value.
fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Writes to standard output. Unlike `print!`, this does not panic on a closed pipe.
fn print(text: &str) -> ExitCode {
    match io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn refuse(error: &ConfigError) -> ExitCode {
    for line in error.lines().into_iter().chain(cli::server_flag_hint(error)) {
        say(&line);
    }
    ExitCode::from(error.exit_code())
}

fn serve(config: Config, options: &Options, warnings: &[Warning]) -> anyhow::Result<()> {
    trace::init(&config.log)?;
    for warning in warnings {
        warning.log();
    }
    // Start scripts follow the log until a fatal line comes, and --log-outputs may not include standard error.
    kuorum::server::run_with_options(config, options)
        .inspect_err(|error| kuorum::log_at!(trace::Level::Fatal, "the member exits", error = format!("{error:#}")))
}
