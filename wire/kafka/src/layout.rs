//! Checks a request's counts before `kafka-protocol` allocates memory for them. Scope: one request.
//! Owns: the layout of every supported request version.
//! Invariant: the walk reads each count at the position where the library will read it.

use Field::{Array, Blob, Dropped, Fixed, Int32s, Missing, Since, Str, Strs, Until};

use bytes::Bytes;

use super::{Api, ApiKey, INVALID_FIELD, RequestError, StrBytes};

/// Array elements and tagged fields that one request may contain.
pub const ELEMENTS_MAX: usize = 100_000;

pub(super) const TRUNCATED: RequestError = RequestError::Malformed("it ends in the middle of a field");

/// The fields of a struct. In flexible versions, tagged fields follow them.
pub(super) type Layout = &'static [Field];

#[derive(Debug)]
pub(super) enum Field {
    /// Numbers and booleans that take this many bytes in total.
    Fixed(usize),
    Str,
    Blob,
    Int32s,
    Strs,
    Array(Layout),
    /// Fields of this version and later ones.
    Since(i16, Layout),
    /// Fields of this version and earlier ones.
    Until(i16, Layout),
    /// For versions older than the library's: bytes to remove, and zeros to insert, to get its oldest version.
    Dropped(usize),
    Missing(usize),
}

pub(super) const PRODUCE: Layout = &[Str, Fixed(6), Array(&[Str, Array(&[Fixed(4), Blob])])];
pub(super) const FETCH: Layout = &[
    Fixed(17),
    Since(7, &[Fixed(8)]),
    Array(&[Str, Array(&[Fixed(16), Since(5, &[Fixed(8)]), Since(9, &[Fixed(4)]), Since(12, &[Fixed(4)])])]),
    Since(7, &[Array(&[Str, Int32s])]),
    Since(11, &[Str]),
];
pub(super) const LIST_OFFSETS: Layout =
    &[Fixed(4), Since(2, &[Fixed(1)]), Array(&[Str, Array(&[Fixed(12), Since(4, &[Fixed(4)])])])];
pub(super) const METADATA: Layout = &[
    Array(&[Since(10, &[Fixed(16)]), Str]),
    Since(4, &[Fixed(1)]),
    Since(8, &[Until(10, &[Fixed(1)]), Fixed(1)]),
];
pub(super) const OFFSET_COMMIT: Layout = &[
    Str,
    Fixed(4),
    Str,
    Since(7, &[Str]),
    Until(1, &[Missing(8)]),
    Since(2, &[Until(4, &[Fixed(8)])]),
    Array(&[Str, Array(&[Fixed(12), Until(1, &[Dropped(8)]), Since(6, &[Fixed(4)]), Str])]),
];
pub(super) const OFFSET_FETCH: Layout = &[
    Until(7, &[Str, Array(&[Str, Int32s])]),
    Since(8, &[Array(&[Str, Since(9, &[Str, Fixed(4)]), Array(&[Str, Int32s])])]),
    Since(7, &[Fixed(1)]),
];
pub(super) const FIND_COORDINATOR: Layout = &[Until(3, &[Str]), Since(1, &[Fixed(1)]), Since(4, &[Strs])];
pub(super) const JOIN_GROUP: Layout = &[
    Str,
    Fixed(4),
    Since(1, &[Fixed(4)]),
    Str,
    Since(5, &[Str]),
    Str,
    Array(&[Str, Blob]),
    Since(8, &[Str]),
];
pub(super) const HEARTBEAT: Layout = &[Str, Fixed(4), Str, Since(3, &[Str])];
pub(super) const LEAVE_GROUP: Layout =
    &[Str, Until(2, &[Str]), Since(3, &[Array(&[Str, Str, Since(5, &[Str])])])];
pub(super) const SYNC_GROUP: Layout =
    &[Str, Fixed(4), Str, Since(3, &[Str]), Since(5, &[Str, Str]), Array(&[Str, Blob])];
pub(super) const DESCRIBE_GROUPS: Layout = &[Strs, Since(3, &[Fixed(1)])];
pub(super) const LIST_GROUPS: Layout = &[Since(4, &[Strs])];
pub(super) const SASL_HANDSHAKE: Layout = &[Str];
pub(super) const API_VERSIONS: Layout = &[Since(3, &[Str, Str])];
pub(super) const CREATE_TOPICS: Layout = &[
    Array(&[Str, Fixed(6), Array(&[Fixed(4), Int32s]), Array(&[Str, Str])]),
    Fixed(4),
    Until(0, &[Missing(1)]),
    Since(1, &[Fixed(1)]),
];
pub(super) const DELETE_TOPICS: Layout =
    &[Until(5, &[Strs]), Since(6, &[Array(&[Str, Fixed(16)])]), Fixed(4)];
pub(super) const DELETE_RECORDS: Layout = &[Array(&[Str, Array(&[Fixed(12)])]), Fixed(4)];
pub(super) const DESCRIBE_ACLS: Layout =
    &[Fixed(1), Str, Until(0, &[Missing(1)]), Since(1, &[Fixed(1)]), Str, Str, Fixed(2)];
pub(super) const DESCRIBE_LOG_DIRS: Layout = &[Array(&[Str, Int32s])];
pub(super) const CREATE_PARTITIONS: Layout = &[Array(&[Str, Fixed(4), Array(&[Int32s])]), Fixed(5)];
pub(super) const INIT_PRODUCER_ID: Layout = &[Str, Fixed(4), Since(3, &[Fixed(10)])];
pub(super) const DESCRIBE_CONFIGS: Layout =
    &[Array(&[Fixed(1), Str, Strs]), Until(0, &[Missing(1)]), Since(1, &[Fixed(1)]), Since(3, &[Fixed(1)])];
pub(super) const SASL_AUTHENTICATE: Layout = &[Blob];
pub(super) const DELETE_GROUPS: Layout = &[Strs];
pub(super) const ALTER_CONFIGS: Layout = &[Array(&[Fixed(1), Str, Array(&[Str, Fixed(1), Str])]), Fixed(1)];
pub(super) const OFFSET_DELETE: Layout = &[Str, Array(&[Str, Array(&[Fixed(4)])])];
pub(super) const DESCRIBE_CLUSTER: Layout = &[Fixed(1), Since(1, &[Fixed(1)])];
pub(super) const REPLACE_CONFIGS: Layout = &[Array(&[Fixed(1), Str, Array(&[Str, Str])]), Fixed(1)];
pub(super) const CONSUMER_HEARTBEAT: Layout =
    &[Str, Str, Fixed(4), Str, Str, Fixed(4), Strs, Since(1, &[Str]), Str, Array(&[Fixed(16), Int32s])];

/// Walks the header and body in `frame`, and rewrites a version that the library lacks.
/// Returns the number of array elements and tagged fields.
pub(super) fn walk(frame: &mut Bytes, api: &Api, version: i16) -> Result<usize, RequestError> {
    let mut walker = Walker::new(frame, api.key, version);
    walker.header()?;
    walker.fields(api.layout)?;
    // Fetch's cluster id is the only tagged field that the library knows in the supported versions.
    walker.tags((api.key == ApiKey::Fetch).then_some(0))?;
    let Walker { elements, mut rewritten, uncopied, .. } = walker;
    if !rewritten.is_empty() {
        rewritten.extend_from_slice(uncopied);
        *frame = rewritten.into();
    }
    Ok(elements)
}

pub(super) struct Walker<'a> {
    /// The start of a rewritten frame, and what remains to be added to it.
    rewritten: Vec<u8>,
    uncopied: &'a [u8],
    pub rest: &'a [u8],
    version: i16,
    /// Whether lengths are varints and structs end with tagged fields.
    flexible: bool,
    elements: usize,
}

impl<'a> Walker<'a> {
    pub fn new(rest: &'a [u8], api: ApiKey, version: i16) -> Walker<'a> {
        let flexible = api.request_header_version(version) >= 2;
        Walker { rewritten: Vec::new(), uncopied: rest, rest, version, flexible, elements: 0 }
    }

    pub fn header(&mut self) -> Result<(), RequestError> {
        // The client id is never a compact string.
        let flexible = std::mem::take(&mut self.flexible);
        self.fields(&[Fixed(8), Str])?;
        self.flexible = flexible;
        self.tags(None)
    }

    /// Copies a string, with null as empty.
    pub fn string(&mut self) -> Result<StrBytes, RequestError> {
        let len = self.length(true)?;
        let bytes = self.rest.split_off(..len).ok_or(TRUNCATED)?;
        StrBytes::from_utf8(Bytes::copy_from_slice(bytes)).map_err(|_| INVALID_FIELD)
    }

    fn rewrite(&mut self, dropped: usize, zeros: usize) -> Result<(), RequestError> {
        self.rewritten.extend(self.uncopied.iter().take(self.uncopied.len() - self.rest.len()));
        self.rewritten.resize(self.rewritten.len() + zeros, 0);
        self.skip(dropped).map(|()| self.uncopied = self.rest)
    }

    fn fields(&mut self, layout: Layout) -> Result<(), RequestError> {
        for field in layout {
            match *field {
                Fixed(len) => self.skip(len)?,
                Str | Blob => {
                    let len = self.length(matches!(field, Str))?;
                    self.skip(len)?;
                }
                Int32s => self.array(|walker| walker.skip(4))?,
                Strs => self.array(|walker| walker.fields(&[Str]))?,
                Array(element) => {
                    self.array(|walker| walker.fields(element).and_then(|()| walker.tags(None)))?
                }
                Since(first, fields) if self.version >= first => self.fields(fields)?,
                Until(last, fields) if self.version <= last => self.fields(fields)?,
                Dropped(len) => self.rewrite(len, 0)?,
                Missing(len) => self.rewrite(0, len)?,
                Since(..) | Until(..) => {}
            }
        }
        Ok(())
    }

    fn array(&mut self, element: impl Fn(&mut Self) -> Result<(), RequestError>) -> Result<(), RequestError> {
        let count = self.length(false)?;
        self.count(count)?;
        (0..count).try_for_each(|_| element(self))
    }

    /// Skips tagged fields. The library reads `string_tag` as a string and ignores its stated size.
    pub fn tags(&mut self, string_tag: Option<usize>) -> Result<(), RequestError> {
        if !self.flexible {
            return Ok(());
        }
        let count = self.varint()?;
        self.count(count)?;
        for _ in 0..count {
            let (tag, size) = (self.varint()?, self.varint()?);
            let before = self.rest.len();
            if Some(tag) == string_tag { self.fields(&[Str]) } else { self.skip(size) }?;
            if before - self.rest.len() != size {
                return Err(RequestError::Malformed("a tagged field has the wrong size"));
            }
        }
        Ok(())
    }

    fn count(&mut self, count: usize) -> Result<(), RequestError> {
        if count > self.rest.len() {
            return Err(RequestError::Malformed("a count exceeds the remaining bytes"));
        }
        self.elements += count;
        if self.elements > ELEMENTS_MAX {
            return Err(RequestError::Malformed("it has more than 100,000 elements"));
        }
        Ok(())
    }

    /// Reads a length or a count, with null as 0. Outside flexible versions, a `short` one has 16 bits.
    pub fn length(&mut self, short: bool) -> Result<usize, RequestError> {
        let len = match (self.flexible, short) {
            (true, _) => return Ok(self.varint()?.saturating_sub(1)),
            (false, true) => i16::from_be_bytes(self.take()?).into(),
            (false, false) => i32::from_be_bytes(self.take()?),
        };
        if len < -1 { Err(RequestError::Malformed("a length is negative")) } else { Ok(len.max(0) as usize) }
    }

    fn varint(&mut self) -> Result<usize, RequestError> {
        let value =
            felix_wire::kafka::take_unsigned(&mut self.rest, 5).and_then(|value| u32::try_from(value).ok());
        Ok(value.ok_or(RequestError::Malformed("a varint is truncated or exceeds 32 bits"))? as usize)
    }

    pub fn take<const N: usize>(&mut self) -> Result<[u8; N], RequestError> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or(TRUNCATED)?;
        self.rest = rest;
        Ok(*bytes)
    }

    fn skip(&mut self, len: usize) -> Result<(), RequestError> {
        self.rest.split_off(..len).map(drop).ok_or(TRUNCATED)
    }
}
