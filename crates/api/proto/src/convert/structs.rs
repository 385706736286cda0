//! Conversions between JSON values and `google.protobuf.Struct`, for documents whose fields Gantry does not define.

use prost_types::value::Kind;
use prost_types::{ListValue, Struct};
use serde_json::Value;

use super::{Convert, DecodeError};

/// A `Struct` stores numbers as doubles, which represent integers exactly up to this magnitude.
const EXACT_INTEGER_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// A value that is not an object has no wire form, and an absent `Struct` is null.
impl Convert<Option<Struct>> for Value {
    fn to_proto(&self) -> Option<Struct> {
        let fields = self
            .as_object()?
            .iter()
            .map(|(key, value)| (key.clone(), encode(value)));
        Some(Struct {
            fields: fields.collect(),
        })
    }

    fn from_proto(object: Option<Struct>) -> Result<Self, DecodeError> {
        let kind = object.map(Kind::StructValue);
        Ok(decode(prost_types::Value { kind }))
    }
}

fn encode(value: &Value) -> prost_types::Value {
    let kind = match value {
        Value::Null => Some(Kind::NullValue(0)),
        Value::Bool(value) => Some(Kind::BoolValue(*value)),
        Value::Number(number) => number.as_f64().map(Kind::NumberValue),
        Value::String(text) => Some(Kind::StringValue(text.clone())),
        Value::Array(items) => Some(Kind::ListValue(ListValue {
            values: items.iter().map(encode).collect(),
        })),
        Value::Object(_) => <Value as Convert<Option<Struct>>>::to_proto(value).map(Kind::StructValue),
    };
    prost_types::Value { kind }
}

fn decode(value: prost_types::Value) -> Value {
    match value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::BoolValue(value)) => value.into(),
        Some(Kind::NumberValue(number)) if number.fract() == 0.0 && number.abs() <= EXACT_INTEGER_MAX => {
            (number as i64).into()
        }
        Some(Kind::NumberValue(number)) => number.into(),
        Some(Kind::StringValue(text)) => text.into(),
        Some(Kind::ListValue(list)) => list.values.into_iter().map(decode).collect(),
        Some(Kind::StructValue(object)) => Value::Object(
            object
                .fields
                .into_iter()
                .map(|(key, value)| (key, decode(value)))
                .collect(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_stay_integers() {
        let value = serde_json::json!({ "Interval": 30_000_000_000_u64, "list": [-1, 0.5, null, "a", { "b": true }] });
        let encoded: Option<Struct> = value.to_proto();
        assert_eq!(Value::from_proto(encoded), Ok(value));
    }
}
