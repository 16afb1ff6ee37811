//! How each type is laid out in a peer frame.

use std::borrow::Cow;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::{Malformed, Writer};
use crate::client::group::details::GroupOptions;
use crate::client::{Duplicate, Duplicates, Records, RefusalReason, WriteTag};
use crate::error_code::{ErrorCode, RetryClass};
use crate::id::{CoreId, Generation, Incarnation, NodeId, Offset, ProducerId, Sequence, ShardIndex};

/// A value that can be part of a peer frame. It takes at least one byte.
pub trait Field: Sized {
    /// Appends the value.
    fn put(&self, out: &mut Writer);

    /// Removes a value from the front of `from`.
    ///
    /// # Errors
    /// The bytes are too few, or not a value of this type.
    fn get(from: &mut Bytes) -> Result<Self, Malformed>;
}

/// Implements [`Field`](crate::peer::Field) from a list of fields in wire order. An enum starts with a one-byte tag, and
/// a struct may name a function that checks a decoded value.
#[doc(hidden)]
#[macro_export]
macro_rules! peer_layout {
    (struct $name:ident { $($field:tt),+ } $(if $valid:expr)?) => {
        impl $crate::peer::Field for $name {
            #[inline]
            fn put(&self, out: &mut $crate::peer::Writer) {
                $($crate::peer::Field::put(&self.$field, out);)+
            }

            #[inline]
            fn get(from: &mut ::bytes::Bytes) -> Result<Self, $crate::peer::Malformed> {
                let value = Self { $($field: $crate::peer::Field::get(from)?),+ };
                $(if !$valid(&value) {
                    return Err($crate::peer::Malformed::Value(stringify!($name)));
                })?
                Ok(value)
            }
        }
    };
    (enum $name:ident { $($tag:literal => $variant:ident $(($inner:ident))? $({ $($field:ident),+ })?),+ $(,)? } $(except $unsent:pat)?) => {
        impl $crate::peer::Field for $name {
            fn put(&self, out: &mut $crate::peer::Writer) {
                match self {
                    $(Self::$variant $(($inner))? $({ $($field),+ })? => {
                        <u8 as $crate::peer::Field>::put(&$tag, out);
                        $($crate::peer::Field::put($inner, out);)?
                        $($($crate::peer::Field::put($field, out);)+)?
                    })+
                    $($unsent => unreachable!("this variant is never sent to a peer"),)?
                }
            }

            fn get(from: &mut ::bytes::Bytes) -> Result<Self, $crate::peer::Malformed> {
                match <u8 as $crate::peer::Field>::get(from)? {
                    $($tag => {
                        $(let $inner = $crate::peer::Field::get(from)?;)?
                        $($(let $field = $crate::peer::Field::get(from)?;)+)?
                        Ok(Self::$variant $(($inner))? $({ $($field),+ })?)
                    })+
                    tag => Err($crate::peer::Malformed::Tag { of: stringify!($name), tag }),
                }
            }
        }
    };
}

macro_rules! integers {
    ($($int:ty),+) => {$(
        impl Field for $int {
            #[inline]
            fn put(&self, out: &mut Writer) {
                out.raw(&self.to_le_bytes());
            }

            #[inline]
            fn get(from: &mut Bytes) -> Result<Self, Malformed> {
                let value = Self::from_le_bytes(*from.first_chunk().ok_or(Malformed::Truncated)?);
                from.advance(size_of::<Self>());
                Ok(value)
            }
        }
    )+};
}

macro_rules! strings {
    ($($type:ty => $parse:expr),+) => {$(
        impl Field for $type {
            fn put(&self, out: &mut Writer) {
                let text: &str = self.as_ref();
                text.len().put(out);
                out.raw(text.as_bytes());
            }

            fn get(from: &mut Bytes) -> Result<Self, Malformed> {
                let bytes = <Bytes as Field>::get(from)?;
                std::str::from_utf8(&bytes).ok().and_then($parse).ok_or(Malformed::Value("string"))
            }
        }
    )+};
}

integers!(u8, u16, u32, u64, u128, i64);
strings!(
    Arc<str> => |text| Some(text.into()),
    Cow<'static, str> => |text| Some(text.to_owned().into()),
    NodeId => |text| NodeId::new(text).ok()
);
peer_layout!(struct CoreId { 0 });
peer_layout!(struct Generation { 0 });
peer_layout!(struct Incarnation { 0 });
peer_layout!(struct Offset { 0 });
peer_layout!(struct ProducerId { 0 });
peer_layout!(struct Sequence { 0 });
peer_layout!(struct ShardIndex { 0 });
peer_layout!(struct Duplicates { base, records });
peer_layout!(struct GroupOptions { ordered, block_on_dead_letter, max_attempts, visibility_ms, backoff_ms, backoff_max_ms });
peer_layout!(struct WriteTag { writer, sequence, is_retry });

type OwnedReason = RefusalReason<'static>;
peer_layout!(enum OwnedReason {
    0 => SequenceGap { expected },
    1 => UnknownProducer,
    2 => SequenceExpired,
    3 => SequenceReused,
    4 => OffsetMismatch { tail },
    5 => NotLeader { node_id, addr },
});

/// A length or index, in 32 bits.
/// The layout has no room for `earlier`, so a forwarded publish does not learn where such an original is.
impl Field for Duplicate {
    fn put(&self, out: &mut Writer) {
        self.index.put(out);
        self.offset.put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Duplicate { index: Field::get(from)?, offset: Field::get(from)?, earlier: None })
    }
}

impl Field for usize {
    fn put(&self, out: &mut Writer) {
        u32::try_from(*self).unwrap_or(u32::MAX).put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok(u32::get(from)? as usize)
    }
}

/// A number in 1 to 10 bytes: seven bits in each, the lowest first, with the top bit set in all but the last byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Varint(pub u64);

impl Field for Varint {
    #[inline]
    fn put(&self, out: &mut Writer) {
        let mut rest = self.0;
        while rest >= 0x80 {
            out.raw(&[rest as u8 | 0x80]);
            rest >>= 7;
        }
        out.raw(&[rest as u8]);
    }

    #[inline]
    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        let mut value = 0;
        for (index, &byte) in from.iter().enumerate() {
            // The tenth byte holds only bit 63.
            if index == 9 && byte > 1 {
                return Err(Malformed::Value("varint"));
            }
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 {
                from.advance(index + 1);
                return Ok(Varint(value));
            }
        }
        Err(Malformed::Truncated)
    }
}

impl Field for NonZeroU64 {
    fn put(&self, out: &mut Writer) {
        self.get().put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Self::new(u64::get(from)?).ok_or(Malformed::Value("nonzero number"))
    }
}

impl Field for bool {
    fn put(&self, out: &mut Writer) {
        u8::from(*self).put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        match u8::get(from)? {
            tag @ 2.. => Err(Malformed::Tag { of: "bool", tag }),
            tag => Ok(tag == 1),
        }
    }
}

impl Field for Bytes {
    fn put(&self, out: &mut Writer) {
        self.len().put(out);
        out.share(self);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        let length = usize::get(from)?;
        if length <= from.len() { Ok(from.split_to(length)) } else { Err(Malformed::Truncated) }
    }
}

impl Field for Box<[u8]> {
    fn put(&self, out: &mut Writer) {
        self.len().put(out);
        out.raw(self);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok(<Bytes as Field>::get(from)?.as_ref().into())
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Writer) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        bool::get(from)?.then(|| T::get(from)).transpose()
    }
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut Writer) {
        self.len().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    /// Grows with the items decoded, never by the claimed count.
    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        (0..usize::get(from)?).map(|_| T::get(from)).collect()
    }
}

impl<T: Field> Field for [T; 2] {
    fn put(&self, out: &mut Writer) {
        self.iter().for_each(|value| value.put(out));
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok([T::get(from)?, T::get(from)?])
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, out: &mut Writer) {
        self.0.put(out);
        self.1.put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok((A::get(from)?, B::get(from)?))
    }
}

impl<T: Field> Field for Range<T> {
    fn put(&self, out: &mut Writer) {
        self.start.put(out);
        self.end.put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok(T::get(from)?..T::get(from)?)
    }
}

impl<T: Field> Field for Box<T> {
    fn put(&self, out: &mut Writer) {
        T::put(self, out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        T::get(from).map(Box::new)
    }
}

impl Field for Records {
    fn put(&self, out: &mut Writer) {
        self.is_annotated().put(out);
        self.count().put(out);
        self.bytes().put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        let annotated = bool::get(from)?;
        let records = Records::decode(u32::get(from)?, &Field::get(from)?).ok();
        let records = if annotated { records.and_then(Records::into_annotated) } else { records };
        records.ok_or(Malformed::Value("run of records"))
    }
}

impl Field for ErrorCode {
    fn put(&self, out: &mut Writer) {
        self.number().put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        u16::get(from).map(Self::from_number)
    }
}

impl Field for RetryClass {
    fn put(&self, out: &mut Writer) {
        self.number().put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        u8::get(from).map(Self::from_number)
    }
}
