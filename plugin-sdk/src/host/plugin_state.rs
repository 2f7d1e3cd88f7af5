//! The value that a compaction, quota or backup schedule plugin keeps between its calls. It needs feature level 10.
//!
//! The state is replicated, and outlasts upgrades. A rollback takes it back too. Its fake is
//! [`testing::state`](crate::testing::state).
//!
//! ```
//! use kuorum_plugin_sdk::host::plugin_state;
//!
//! let calls: u64 = plugin_state::get()?.unwrap_or(0);
//! plugin_state::set(&(calls + 1))?;
//! assert_eq!(plugin_state::get()?, Some(1));
//! # Ok::<(), kuorum_plugin_sdk::Failure>(())
//! ```

use std::any::type_name;

use serde::{Serialize, de::DeserializeOwned};

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::state as raw;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::state as raw;
use crate::{Failure, backup_schedule, compaction, quota};

/// The host's limit, from `policy.wit`.
const JSON_BYTES_MAX: usize = 16 << 10;

/// Returns the state that an earlier call has set, or `None` if there is none. Fails if it does not fit `T`.
pub fn get<T: DeserializeOwned>() -> Result<Option<T>, Failure> {
    let Some(json) = raw::get() else { return Ok(None) };
    parse(&json).map(Some).map_err(|error| {
        Failure::Permanent(format!(
            "the stored state does not fit {}: {error}; give new fields #[serde(default)], or start anew with \
             plugin_state::get().unwrap_or_default()",
            type_name::<T>()
        ))
    })
}

/// Sets the state for later calls. The host stores it with the plan, and only if this call succeeds.
///
/// Fails if the JSON exceeds 16 KiB or can't be read back, as with a NaN.
pub fn set<T: Serialize + DeserializeOwned>(state: &T) -> Result<(), Failure> {
    let refusal = |why: String| Failure::Permanent(format!("the new state {why}; the last state stays"));
    let json = serde_json::to_string(state).map_err(|error| refusal(format!("is not JSON: {error}")))?;
    if json.len() > JSON_BYTES_MAX {
        let kib = JSON_BYTES_MAX >> 10;
        return Err(refusal(format!("is too large: it has {} bytes, and the limit is {kib} KiB", json.len())));
    }
    // serde_json writes a NaN as null, which would fail every later call.
    parse::<T>(&json).map_err(|error| refusal(format!("can't be read back: {error}")))?;
    raw::set(&json);
    Ok(())
}

/// Removes the state, if this call succeeds.
pub fn clear() {
    raw::set("null");
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, serde_path_to_error::Error<serde_json::Error>> {
    serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(json))
}

/// Adds the earlier forms of [`get`] and [`set`] to a kind's input and plan.
macro_rules! earlier_methods {
    ($input:ty, $plan:ty) => {
        impl $input {
            #[doc(hidden)]
            pub fn state<T: DeserializeOwned>(&self) -> Result<Option<T>, Failure> {
                get()
            }
        }

        impl $plan {
            #[doc(hidden)]
            pub fn with_state<T: Serialize + DeserializeOwned>(self, state: &T) -> Result<Self, Failure> {
                set(state)?;
                Ok(self)
            }
        }
    };
}

earlier_methods!(compaction::Input, compaction::Plan);
earlier_methods!(quota::Input, quota::Decision);
earlier_methods!(backup_schedule::Input, backup_schedule::Plan);

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Growth {
        rates: Vec<f64>,
    }

    #[test]
    fn a_state_is_carried_until_it_is_cleared() {
        assert_eq!(get::<u64>(), Ok(None));
        set(&u64::MAX).unwrap();
        assert_eq!(get(), Ok(Some(u64::MAX)));
        clear();
        assert_eq!(get::<u64>(), Ok(None));
    }

    #[test]
    fn a_bad_state_is_refused_and_the_last_one_stays() {
        let largest = "x".repeat(JSON_BYTES_MAX - 2);
        set(&largest).unwrap();
        let failure = set(&format!("{largest}x")).unwrap_err().to_string();
        assert!(failure.contains("16385 bytes, and the limit is 16 KiB"), "{failure}");
        let failure = set(&Growth { rates: vec![f64::NAN] }).unwrap_err().to_string();
        assert!(failure.contains("can't be read back: rates[0]"), "{failure}");
        assert_eq!(get(), Ok(Some(largest)));
    }

    #[test]
    fn a_state_of_another_type_names_the_field_and_the_way_out() {
        raw::set(r#"{"rates": [1, true]}"#);
        let failure = get::<Growth>().unwrap_err().to_string();
        assert!(failure.contains("Growth: rates[1]") && failure.contains("unwrap_or_default"), "{failure}");
        assert_eq!(get::<Growth>().unwrap_or_default(), None);
    }
}
