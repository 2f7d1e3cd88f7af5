//! Adapts the functions that a component exports to the traits that a plugin implements.

use std::{cell::RefCell, marker::PhantomData, thread::LocalKey};

use crate::{
    Failure, FieldError, Plugin,
    bindings::lifecycle::exports::kuorum::policy::lifecycle::Guest,
    plugin::{make, parse},
    print,
};

/// Holds an instance's plugin once it is configured.
#[doc(hidden)]
pub type Slot<T> = LocalKey<RefCell<Option<T>>>;

/// A plugin type with storage for its value. Only [`crate::export!`] implements this, once per component.
#[doc(hidden)]
pub trait Exported: Plugin {
    fn slot() -> &'static Slot<Self>;
}

/// Implements the generated traits for `T`, so that plugin authors never see them.
#[doc(hidden)]
pub struct Adapter<T>(PhantomData<T>);

impl<T: Exported> Adapter<T> {
    /// Calls the plugin. The host configures an instance before any other call, and calls are never reentrant.
    pub(crate) fn ask<R>(question: impl FnOnce(&mut T) -> Result<R, Failure>) -> Result<R, Failure> {
        let answer = T::slot().with_borrow_mut(|plugin| match plugin {
            Some(plugin) => question(plugin),
            None => Err(Failure::Internal("asked before it was configured".into())),
        });
        print::end_call();
        answer
    }
}

impl<T: Exported> Guest for Adapter<T> {
    fn validate_config(json: String) -> Result<(), Vec<FieldError>> {
        log_panics();
        let outcome = parse::<T>(&json).map(|_| ());
        print::end_call();
        outcome
    }

    fn configure(json: String) -> Result<(), Failure> {
        log_panics();
        let plugin = make::<T>(&json);
        print::end_call();
        T::slot().set(Some(plugin?));
        Ok(())
    }
}

/// Writes the message of a panic to the member's log, since the host sees only a trap.
#[cfg(target_arch = "wasm32")]
fn log_panics() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        std::panic::set_hook(Box::new(|panic| {
            print::end_call();
            crate::host::log::error(&panic.to_string(), &[]);
        }));
    });
}

/// Does nothing, since a test sees panics by itself.
#[cfg(not(target_arch = "wasm32"))]
fn log_panics() {}

/// Exports a crate as a Wasm component. Takes the plugin's type and the plugin kinds that it implements.
///
/// ```
/// # use kuorum_plugin_sdk::{Failure, NoConfig, Plugin, admission, compaction};
/// # struct Guard;
/// # impl Plugin for Guard {
/// #     type Config = NoConfig;
/// #     fn new(_: NoConfig) -> Result<Self, Failure> {
/// #         Ok(Self)
/// #     }
/// # }
/// # impl admission::Admission for Guard {
/// #     fn check(&mut self, _: &admission::Request) -> Result<admission::Verdict, Failure> {
/// #         Ok(admission::Verdict::Allow)
/// #     }
/// # }
/// # impl compaction::Compaction for Guard {
/// #     fn plan_compaction(&mut self, _: &compaction::Input) -> Result<compaction::Plan, Failure> {
/// #         Ok(compaction::Plan::wait_for(std::time::Duration::from_hours(1), "never"))
/// #     }
/// # }
/// kuorum_plugin_sdk::export!(Guard: admission, compaction);
/// ```
///
/// The kinds are `admission`, `compaction`, `quota`, `backup_schedule` and `backup_target`. A crate uses this macro
/// once. Its crate types are `cdylib`, for the component, and `rlib`, for tests in `tests/`. On targets other than wasm32 the
/// macro exports nothing, and only checks that the type implements the traits.
#[macro_export]
macro_rules! export {
    ($plugin:ident: $($kind:ident),+ $(,)?) => {
        const _: () = {
            ::std::thread_local! {
                static PLUGIN: ::std::cell::RefCell<::std::option::Option<$plugin>> =
                    const { ::std::cell::RefCell::new(::std::option::Option::None) };
            }

            impl $crate::Exported for $plugin {
                fn slot() -> &'static $crate::Slot<Self> {
                    &PLUGIN
                }
            }

            type KuorumPlugin = $crate::Adapter<$plugin>;
            $crate::export_interface!(KuorumPlugin, lifecycle);
            $($crate::export_interface!(KuorumPlugin, $kind);)+
        };
    };
}

/// Exports one interface on wasm32. On other targets it only checks that the trait is implemented.
#[doc(hidden)]
#[macro_export]
macro_rules! export_interface {
    ($adapter:ident, $interface:ident) => {
        #[cfg(target_arch = "wasm32")]
        $crate::bindings::$interface::export!($adapter with_types_in $crate::bindings::$interface);

        #[cfg(not(target_arch = "wasm32"))]
        const _: () = {
            fn is_plugin<T: $crate::bindings::$interface::exports::kuorum::policy::$interface::Guest>() {}
            let _ = is_plugin::<$adapter>;
        };
    };
}
