//! The value that a periodic plugin keeps between its calls. The released records can't gain a field, so host calls carry it.

use std::any::type_name;

use serde::{Serialize, de::DeserializeOwned};

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::state as raw;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::state as raw;
use crate::{Failure, backup_schedule, compaction, quota};

/// The host's limit, from `policy.wit`.
const JSON_BYTES_MAX: usize = 16 << 10;

/// Adds the methods to a kind's input and plan. With a trait, each plugin would need an import.
macro_rules! methods {
    ($input:ty, $plan:ty) => {
        impl $input {
            /// The state that an earlier call has returned by `with_state`. `None` at first. Fails if it does not fit `T`.
            ///
            /// It is replicated, and outlasts upgrades. A rollback takes it back too. It needs feature level 10.
            pub fn state<T: DeserializeOwned>(&self) -> Result<Option<T>, Failure> {
                read()
            }
        }

        impl $plan {
            /// Adds the state for later calls. Without this the state stays as it is, and `&()` clears it.
            ///
            /// Call it only on the value that you return: the last `with_state` of a successful call counts. Fails if the
            /// JSON exceeds 16 KiB or can't be read back, as with a NaN.
            pub fn with_state<T: Serialize + DeserializeOwned>(self, state: &T) -> Result<Self, Failure> {
                write(state)?;
                Ok(self)
            }
        }
    };
}

methods!(compaction::Input, compaction::Plan);
methods!(quota::Input, quota::Decision);
methods!(backup_schedule::Input, backup_schedule::Plan);

fn read<T: DeserializeOwned>() -> Result<Option<T>, Failure> {
    let Some(json) = raw::get() else { return Ok(None) };
    parse(&json).map(Some).map_err(|error| {
        Failure::Permanent(format!(
            "the stored state does not fit {}: {error}; give new fields #[serde(default)], or start anew with \
             input.state().unwrap_or_default()",
            type_name::<T>()
        ))
    })
}

fn write<T: Serialize + DeserializeOwned>(state: &T) -> Result<(), Failure> {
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

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, serde_path_to_error::Error<serde_json::Error>> {
    serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(json))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compaction::{Input, Plan};

    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Growth {
        rates: Vec<f64>,
    }

    #[test]
    fn a_state_is_carried_until_it_is_cleared() {
        let input = Input::default();
        assert_eq!(input.state::<u64>(), Ok(None));
        Plan::wait(0, "").with_state(&u64::MAX).unwrap();
        assert_eq!(input.state(), Ok(Some(u64::MAX)));
        Plan::wait(0, "").with_state(&()).unwrap();
        assert_eq!(input.state::<u64>(), Ok(None));
    }

    #[test]
    fn a_bad_state_is_refused_and_the_last_one_stays() {
        let largest = "x".repeat(JSON_BYTES_MAX - 2);
        Plan::wait(0, "").with_state(&largest).unwrap();
        let failure = Plan::wait(0, "").with_state(&format!("{largest}x")).unwrap_err().to_string();
        assert!(failure.contains("16385 bytes, and the limit is 16 KiB"), "{failure}");
        let failure = Plan::wait(0, "").with_state(&Growth { rates: vec![f64::NAN] }).unwrap_err().to_string();
        assert!(failure.contains("can't be read back: rates[0]"), "{failure}");
        assert_eq!(Input::default().state(), Ok(Some(largest)));
    }

    #[test]
    fn a_state_of_another_type_names_the_field_and_the_way_out() {
        raw::set(r#"{"rates": [1, true]}"#);
        let failure = Input::default().state::<Growth>().unwrap_err().to_string();
        assert!(failure.contains("Growth: rates[1]") && failure.contains("unwrap_or_default"), "{failure}");
        assert_eq!(Input::default().state::<Growth>().unwrap_or_default(), None);
    }
}
