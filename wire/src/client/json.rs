//! The JSON encoding of message members.
//! Owns: base64 members, borrowed optional text, defaults, and putting `type` in front of the members.
//! Invariants: base64 is decoded directly into its final buffer; absent and null read alike except where a member must
//! be present.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::borrow::Cow;

use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, BytesMut};
use serde::de::{IgnoredAny, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::frame::DecodeError;

/// Reads the members of one message, which is a JSON object.
pub(super) fn read<'de, T: Deserialize<'de>>(text: &'de str) -> Result<T, DecodeError> {
    let mut parser = serde_json::Deserializer::from_str(text);
    match T::deserialize(Object(&mut parser)) {
        Ok(body) => parser.end().map(|()| body).map_err(refuse),
        Err(error) => Err(refuse(error)),
    }
}

/// Requires `text` to be one JSON value and nothing else.
pub(super) fn check_grammar(text: &str) -> Result<(), DecodeError> {
    serde_json::from_str(text).map(|IgnoredAny| ()).map_err(refuse)
}

/// Reads a struct from an object only. Serde can also read one from an array, and would compile that for every message.
struct Object<D>(D);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Object<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_map(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

fn refuse(error: serde_json::Error) -> DecodeError {
    DecodeError::Malformed(match error.classify() {
        serde_json::error::Category::Data => "a field is missing, duplicated or invalid",
        serde_json::error::Category::Eof => "the JSON is truncated",
        serde_json::error::Category::Syntax | serde_json::error::Category::Io => "not JSON",
    })
}

/// Appends `{"type":name, members of body}`; `body` must serialize to an object.
pub(super) fn write_message<T: Serialize>(out: &mut BytesMut, name: &str, body: &T) {
    out.extend_from_slice(b"{\"type\":");
    write_json(out, name);
    let brace = out.len();
    write_json(out, body);
    // `{}` has no members to separate; otherwise the comma takes the place of the brace.
    if out.len() == brace + 2 {
        out.truncate(brace);
        out.extend_from_slice(b"}");
    } else if let Some(first) = out.get_mut(brace) {
        *first = b',';
    }
}

/// Appends a value. Our messages have string keys and finite numbers and writing to memory always succeeds, so this
/// cannot fail.
pub(super) fn write_json<T: Serialize + ?Sized>(out: &mut BytesMut, value: &T) {
    let written = serde_json::to_writer(out.writer(), value);
    assert!(written.is_ok(), "a message of ours cannot be written as JSON");
}

/// Reads null as the default, as it is for an absent member.
pub(super) fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

/// True for a value that is left out when written.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Text that borrows where it has no escapes. Inside an `Option` or a `Vec`, a plain `Cow` would always copy.
#[derive(Deserialize)]
#[serde(transparent)]
struct Borrowed<'a>(#[serde(borrow)] Cow<'a, str>);

/// Reads borrowed text, or null.
pub(super) fn opt_text<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Cow<'de, str>>, D::Error> {
    Ok(Option::<Borrowed<'de>>::deserialize(deserializer)?.map(|text| text.0))
}

/// Reads an array of borrowed texts.
pub(super) fn texts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Cow<'de, str>>, D::Error> {
    Ok(Vec::<Borrowed<'de>>::deserialize(deserializer)?.into_iter().map(|text| text.0).collect())
}

/// Bytes as standard base64.
pub(super) mod base64_bytes {
    use bytes::Bytes;
    use serde::{Deserializer, Serializer};

    pub(in crate::client) fn serialize<S: Serializer>(
        bytes: &Bytes,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        super::write_base64(bytes, serializer)
    }

    pub(in crate::client) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Bytes, D::Error> {
        deserializer.deserialize_str(super::IntoBytes)
    }
}

/// Bytes as standard base64, or null. Whether the member may be absent is the field's own attribute.
pub(super) mod base64_opt {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    #[derive(Deserialize)]
    #[serde(transparent)]
    struct Decoded(#[serde(deserialize_with = "super::base64_bytes::deserialize")] Bytes);

    pub(in crate::client) fn serialize<S: Serializer>(
        bytes: &Option<Bytes>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match bytes {
            Some(bytes) => super::write_base64(bytes, serializer),
            None => serializer.serialize_none(),
        }
    }

    pub(in crate::client) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Bytes>, D::Error> {
        Ok(Option::<Decoded>::deserialize(deserializer)?.map(|decoded| decoded.0))
    }
}

/// An array of base64 strings, read straight into one record run.
pub(super) mod base64_records {
    use serde::de::{DeserializeSeed, SeqAccess, Visitor};
    use serde::ser::SerializeSeq;
    use serde::{Deserializer, Serializer};

    use crate::client::records::{Records, RecordsBuilder};

    struct Base64<'a>(&'a [u8]);

    impl serde::Serialize for Base64<'_> {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            super::write_base64(self.0, serializer)
        }
    }

    pub(in crate::client) fn serialize<S: Serializer>(
        records: &Records,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut seq = serializer.serialize_seq(Some(records.count() as usize))?;
        for payload in records {
            seq.serialize_element(&Base64(payload))?;
        }
        seq.end()
    }

    pub(in crate::client) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Records, D::Error> {
        deserializer.deserialize_seq(Run)
    }

    struct Run;

    impl<'de> Visitor<'de> for Run {
        type Value = Records;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("an array of base64 strings")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Records, A::Error> {
            let mut builder = RecordsBuilder::default();
            while seq.next_element_seed(Append(&mut builder))?.is_some() {}
            Ok(builder.finish())
        }
    }

    struct Append<'b>(&'b mut RecordsBuilder);

    impl<'de> DeserializeSeed<'de> for Append<'_> {
        type Value = ();

        fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
            deserializer.deserialize_str(self)
        }
    }

    impl Visitor<'_> for Append<'_> {
        type Value = ();

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a base64 string")
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<(), E> {
            self.0.push_with(|out| super::append_base64(text, out).map_err(E::custom))
        }
    }
}

struct IntoBytes;

impl Visitor<'_> for IntoBytes {
    type Value = bytes::Bytes;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a base64 string")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<bytes::Bytes, E> {
        let mut out = BytesMut::new();
        append_base64(text, &mut out).map_err(E::custom)?;
        Ok(out.freeze())
    }
}

fn write_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&Base64Display::new(bytes, &STANDARD))
}

/// Decodes `text` and appends it to `out`. Standard alphabet, padded, no trailing bits.
fn append_base64(text: &str, out: &mut BytesMut) -> Result<(), base64::DecodeSliceError> {
    let start = out.len();
    out.resize(start + text.len().div_ceil(4) * 3, 0);
    let target = out.get_mut(start..).unwrap_or_default();
    let written = STANDARD.decode_slice(text, target)?;
    out.truncate(start + written);
    Ok(())
}
