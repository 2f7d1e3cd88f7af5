//! Finds keywords that a validator would ignore: those of another draft, and those that depend on a missing one.

use serde_json::{Map, Value};

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Draft {
    V4,
    V6,
    V7,
    V2019,
    #[default]
    V2020,
}

impl Draft {
    /// The draft that a schema names. boon refuses an unknown one.
    pub(super) fn of(schema: &Value) -> Self {
        let url = schema["$schema"].as_str().unwrap_or_default();
        let names = [("draft-04", Self::V4), ("draft-06", Self::V6), ("draft-07", Self::V7), ("2019-09", Self::V2019)];
        names.into_iter().find(|(name, _)| url.contains(name)).map(|(_, draft)| draft).unwrap_or_default()
    }

    /// Refuses a keyword of this subschema that is meant to constrain the value, and would not.
    pub(super) fn check(self, keyword: &str, subschema: &Map<String, Value>) -> Result<(), &'static str> {
        let since = match keyword {
            "const" | "contains" | "propertyNames" => Self::V6,
            "if" | "then" | "else" => Self::V7,
            "dependentRequired" | "dependentSchemas" | "minContains" | "maxContains" => Self::V2019,
            "unevaluatedProperties" | "unevaluatedItems" => Self::V2019,
            "prefixItems" => Self::V2020,
            _ => Self::V4,
        };
        let has = |other: &str| subschema.contains_key(other);
        match keyword {
            _ if self < since => Err("the draft of $schema ignores this keyword: name a newer one"),
            _ if self < Self::V2019 && has("$ref") => {
                Err("the draft of $schema ignores a keyword beside $ref: put both into allOf")
            }
            "additionalItems" if self == Self::V2020 => Err("draft 2020-12 ignores this keyword: use items"),
            "additionalItems" if !subschema.get("items").is_some_and(Value::is_array) => {
                Err("it has no effect unless items is a list")
            }
            "then" | "else" if !has("if") => Err("it has no effect without if"),
            "if" if !has("then") && !has("else") => Err("it has no effect without then or else"),
            "minContains" | "maxContains" if !has("contains") => Err("it has no effect without contains"),
            _ => Ok(()),
        }
    }
}
