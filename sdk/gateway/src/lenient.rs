//! The fields of a batch, in the forms that people write them. Scope: values.
//! Invariants: a value that is not a string keeps its JSON text, so large numbers stay exact; lists are bounded.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::limits::HEADERS_MAX;

/// A string, or the text of any other JSON value. It is borrowed from the body unless it is a string with escapes.
pub struct Payload<'a>(pub Cow<'a, str>);

/// Like [`Payload`], but not an object or a list, whose text depends on its formatting.
pub struct Scalar<'a>(pub Cow<'a, str>);

// A string that is borrowed from the body unless it has escapes.
#[derive(Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Text<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// Milliseconds. A fraction is rounded up, so that a delay is never shortened.
#[derive(Clone, Copy)]
pub struct Millis(pub u64);

/// A list of headers, or an object of names and values.
#[derive(Default)]
pub struct NewHeaders<'a>(pub Vec<NewHeader<'a>>);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewHeader<'a> {
    #[serde(borrow)]
    pub name: Option<Text<'a>>,
    pub name_base64: Option<Text<'a>>,
    pub value: Option<Scalar<'a>>,
    pub value_base64: Option<Text<'a>>,
}

/// Stops at the limit, because a parsed item can be a hundred times the size of its JSON.
fn collect<T, E: Error>(max: usize, mut next: impl FnMut() -> Result<Option<T>, E>) -> Result<Vec<T>, E> {
    let mut items = Vec::new();
    while let Some(item) = next()? {
        if items.len() == max {
            return Err(E::custom(format!("it may have at most {max} items")));
        }
        items.push(item);
    }
    Ok(items)
}

pub fn at_most<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    list: D,
) -> Result<Vec<T>, D::Error> {
    struct Items<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Items<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            collect(MAX, || items.next_element())
        }
    }

    list.deserialize_seq(Items::<T, MAX>(PhantomData))
}

fn text_of<E: Error>(value: &RawValue) -> Result<Cow<'_, str>, E> {
    let json = value.get();
    match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(text) if text.contains('\\') => serde_json::from_str(json)
            .map(Cow::Owned)
            .map_err(|_| E::custom("the string has half a surrogate pair; send such bytes as base64")),
        text => Ok(text.unwrap_or(json).into()),
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Payload<'a> {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        text_of(<&RawValue>::deserialize(value)?).map(Self)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Scalar<'a> {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        let value = <&RawValue>::deserialize(value)?;
        if value.get().starts_with(['{', '[']) {
            return Err(D::Error::custom("expected a string, a number or a boolean"));
        }
        text_of(value).map(Self)
    }
}

impl<'de> Deserialize<'de> for Millis {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        struct Number;

        impl Visitor<'_> for Number {
            type Value = Millis;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number of milliseconds, 0 or more")
            }

            fn visit_u64<E: Error>(self, ms: u64) -> Result<Millis, E> {
                Ok(Millis(ms))
            }

            fn visit_f64<E: Error>(self, ms: f64) -> Result<Millis, E> {
                if (0.0..u64::MAX as f64).contains(&ms) {
                    Ok(Millis(ms.ceil() as u64))
                } else {
                    Err(E::invalid_value(Unexpected::Float(ms), &self))
                }
            }
        }

        value.deserialize_f64(Number)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for NewHeaders<'a> {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        struct Either;

        impl<'de> Visitor<'de> for Either {
            type Value = Vec<NewHeader<'de>>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list or an object")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
                collect(HEADERS_MAX, || items.next_element())
            }

            fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
                let header = |(name, value)| NewHeader {
                    name: Some(name),
                    name_base64: None,
                    value,
                    value_base64: None,
                };
                collect(HEADERS_MAX, || Ok(members.next_entry()?.map(header)))
            }
        }

        value.deserialize_any(Either).map(Self)
    }
}

macro_rules! schema {
    ($name:ty, |$schemas:pat_param| $schema:tt) => {
        impl JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema($schemas: &mut SchemaGenerator) -> Schema {
                json_schema!($schema)
            }
        }
    };
}

schema!(Payload<'_>, |_| {"type": ["string", "number", "boolean", "object", "array"]});
schema!(Scalar<'_>, |_| {"type": ["string", "number", "boolean"]});
// Generated clients keep their integer fields.
schema!(Millis, |_| {"type": "integer", "format": "uint64", "minimum": 0});
schema!(NewHeaders<'_>, |schemas| {
    "type": ["array", "object"],
    "items": schemas.subschema_for::<NewHeader>(),
    "maxItems": HEADERS_MAX,
    "additionalProperties": schemas.subschema_for::<Option<Scalar>>(),
    "maxProperties": HEADERS_MAX,
});
