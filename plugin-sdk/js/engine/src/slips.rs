//! Mistakes that JavaScript would pass over, such as reading an unknown field.
//!
//! In a strict script a slip fails the call, even if the script catches the exception. Any other script goes on, and the host
//! gets a warning.

use std::cell::RefCell;
use std::collections::BTreeSet;

use kuorum_plugin_sdk::Failure;
use kuorum_plugin_sdk::bindings::host::kuorum::policy::diagnostics;
use kuorum_plugin_support::spelling;
use rquickjs::{Ctx, Exception, Function, Result};

/// The unknown names that an instance looks into. Each costs far more fuel than a call, and a client may choose them.
const NAMES_MAX: usize = 16;

#[derive(Default)]
struct Slips {
    file: String,
    is_strict: bool,
    /// The first slip of a strict script's call.
    failure: Option<Failure>,
    seen: BTreeSet<String>,
}

thread_local! {
    static SLIPS: RefCell<Slips> = RefCell::default();
}

pub(crate) fn start(file: &str, is_strict: bool) {
    SLIPS.set(Slips { file: file.to_owned(), is_strict, ..Slips::default() });
}

pub(crate) fn is_strict() -> bool {
    SLIPS.with_borrow(|slips| slips.is_strict)
}

pub(crate) fn take_failure() -> Option<Failure> {
    SLIPS.with_borrow_mut(|slips| slips.failure.take())
}

pub(crate) fn report(js: Ctx<'_>, text: String) -> Result<()> {
    let (file, is_strict) = SLIPS.with_borrow(|slips| (slips.file.clone(), slips.is_strict));
    if !is_strict {
        return warn(js, &text);
    }
    let failure = crate::failure(&js, &file, &Exception::throw_message(&js, &text));
    SLIPS.with_borrow_mut(|slips| _ = slips.failure.get_or_insert(failure));
    Err(Exception::throw_type(&js, &text))
}

/// Reports the read of a name that an object lacks. `names` lists those that it has.
pub(crate) fn unknown<'js>(js: Ctx<'js>, what: String, name: String, names: Function<'js>) -> Result<()> {
    if !is_strict() && !is_new(&name) {
        return Ok(());
    }
    let names: Vec<String> = names.call(())?;
    report(js, spelling::unknown(&what, &name, &Vec::from_iter(names.iter().map(String::as_str))))
}

/// The same for settings that may be a map or optional. Only another spelling of a name is worth a warning there.
pub(crate) fn absent<'js>(js: Ctx<'js>, name: String, names: Function<'js>) -> Result<()> {
    let names: Vec<String> = if is_new(&name) { names.call(())? } else { Vec::new() };
    match names.iter().find(|known| spelling::normalized(known) == spelling::normalized(&name)) {
        Some(meant) => warn(js, &spelling::unknown("setting", &name, &[meant])),
        None => Ok(()),
    }
}

fn is_new(name: &str) -> bool {
    SLIPS.with_borrow_mut(|slips| slips.seen.len() < NAMES_MAX && slips.seen.insert(format!("{name:.60}")))
}

fn warn(js: Ctx<'_>, text: &str) -> Result<()> {
    let place = SLIPS.with_borrow(|slips| format!("{}:", slips.file));
    let stack = Exception::from_message(js, "")?.stack().unwrap_or_default();
    let line = stack.split_once(&place).and_then(|(_, rest)| rest.split(':').next()?.parse().ok());
    diagnostics::warn(line.unwrap_or(0), text);
    Ok(())
}

/// The end of a message about an unknown name. Empty if no known one is near.
pub(crate) fn guess(name: &str, known: &[&str]) -> String {
    spelling::nearest(name, known).map(|nearest| format!("; did you mean {nearest}?")).unwrap_or_default()
}
