//! The code behind the plugin SDK that needs no bindings. The host and the script engine use it too, so a plugin's tests
//! decide as a member does.
//!
//! This is no stable interface. Plugins depend on `kuorum-plugin-sdk`.

#[cfg(feature = "calendar")]
pub mod calendar;
pub mod headers;
pub mod kubernetes;
pub mod percent;
#[cfg(feature = "spelling")]
pub mod spelling;
pub mod webdav;
