//! Reads a payload as a value.

use nightjar_base::internal::{JsonError, parse_json_payload};
use serde::de::DeserializeOwned;

/// The payload as text, without surrounding white space, byte order mark and trailing NULs. `None` if it is not UTF-8.
pub(crate) fn trimmed_text(payload: &[u8]) -> Option<&str> {
    // Windows programs can start a text with a byte order mark, and C programs can send its terminating NUL.
    Some(str::from_utf8(payload).ok()?.trim_start_matches('\u{feff}').trim_end_matches('\0').trim())
}

/// Parses `text` as JSON or a number. Empty text becomes null, and anything else stays text.
pub(crate) fn parse<'a, T>(text: &'a str) -> Result<T, &'static str>
where
    T: DeserializeOwned + From<&'a str> + From<f64> + From<()>,
{
    // Devices also send numbers that are not JSON, such as `+5` and `007`.
    let number = text.parse::<f64>().ok().filter(|number| number.is_finite());
    Ok(match number {
        Some(number) if text.contains(['.', 'e', 'E']) => number.into(),
        _ if text.is_empty() => ().into(),
        _ => match parse_json_payload(text) {
            Ok(value) => value,
            Err(JsonError::Invalid) => number.map_or_else(|| text.into(), T::from),
            Err(JsonError::TooManyValues) => return Err("the payload has more than 65,536 JSON values"),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_base::internal::{JsonSize, MAX_JSON_VALUES};
    use serde_json::Value;

    #[test]
    fn the_number_of_json_values_is_limited() {
        let array = |count: usize| format!("[{}1]", "null,".repeat(count - 1));
        assert!(matches!(parse(&array(MAX_JSON_VALUES)), Ok(Value::Array(_))));
        assert!(parse::<Value>(&array(MAX_JSON_VALUES + 1)).is_err());
        assert!(matches!(parse(&(array(MAX_JSON_VALUES + 1) + "x")), Ok(Value::String(_))));
        assert_eq!(JsonSize::of(br#"{"a":"\",[{\\","b":1}"#).values, 2);
    }
}
