//! Reads environment variables as if their file had been saved with LF.
//!
//! A shell that sources an environment file keeps the carriage return (CR) of a CRLF line in the variable's value.

/// Returns the value of a variable without a trailing CR. `None` if the variable is unset, or not UTF-8.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| without_carriage_return(&value).to_owned())
}

/// Like [`variable`], but an empty value counts as unset.
pub fn nonempty_variable(name: &str) -> Option<String> {
    variable(name).filter(|value| !value.is_empty())
}

pub fn without_carriage_return(value: &str) -> &str {
    value.trim_end_matches('\r')
}
