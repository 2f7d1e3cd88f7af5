//! The standard library, with printing macros that write to the plugin's log.
//!
//! This file is no module of the SDK. `kuorum plugin build` compiles it as a crate of its own, and gives that to the
//! plugin's crate under the name `std`. Each macro is expanded in the plugin's crate, where the SDK is a dependency.

pub use std::*;

/// The compiler imports one of these modules into every module of the plugin.
pub mod prelude {
    pub use std::prelude::*;

    macro_rules! editions {
        ($($edition:ident),+) => {$(
            pub mod $edition {
                pub use std::prelude::$edition::*;
                pub use crate::{dbg, eprint, eprintln, print, println};
            }
        )+};
    }

    editions!(v1, rust_2015, rust_2018, rust_2021, rust_2024);
}

#[macro_export]
macro_rules! print {
    ($($argument:tt)*) => {{
        ::kuorum_plugin_sdk::__Stream::Output.print($crate::format_args!($($argument)*));
    }};
}

#[macro_export]
macro_rules! println {
    () => { $crate::print!("\n") };
    ($($argument:tt)*) => { $crate::print!("{}\n", $crate::format_args!($($argument)*)) };
}

#[macro_export]
macro_rules! eprint {
    ($($argument:tt)*) => {{
        ::kuorum_plugin_sdk::__Stream::Error.print($crate::format_args!($($argument)*));
    }};
}

#[macro_export]
macro_rules! eprintln {
    () => { $crate::eprint!("\n") };
    ($($argument:tt)*) => { $crate::eprint!("{}\n", $crate::format_args!($($argument)*)) };
}

/// Prints a value on one line, because each line is a log entry.
#[macro_export]
macro_rules! dbg {
    () => { $crate::eprintln!("[{}:{}:{}]", $crate::file!(), $crate::line!(), $crate::column!()) };
    // Unlike `let`, `match` keeps the temporaries of the expression alive.
    ($value:expr $(,)?) => {
        match $value {
            value => {
                let (file, line, column) = ($crate::file!(), $crate::line!(), $crate::column!());
                $crate::eprintln!("[{}:{}:{}] {} = {:?}", file, line, column, $crate::stringify!($value), &value);
                value
            }
        }
    };
    ($($value:expr),+ $(,)?) => { ($($crate::dbg!($value)),+,) };
}
