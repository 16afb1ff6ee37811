//! Records with a key, headers and other metadata. Scope: values.
//! Owns: the conversion between a [`Record`] and its entry on the wire.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use felix_wire::client::directive::{
    DELAY_HEADER, DELIVER_AT_HEADER, HEADER_PREFIX, ID_HEADER, INVALID_ID, is_valid_id,
};
use felix_wire::client::{Entry, Headers};

use crate::group::ids::InheritedId;

/// A value and its metadata.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example(client: felix_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::Record;
///
/// let mut events = client.subscribe("orders").open().await?;
/// let publisher = client.publisher("orders").open().await?;
/// let record = Record::new("paid").key("order-7").header("trace-id", "4bf9");
/// publisher.send_record(&record).await?.await?;
/// while let Some(next) = events.next_record().await {
///     let (event, record) = next?;
///     println!("{:?}: {:?} is {:?}", event.offset, record.key, record.value);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The value. `None` is null, which readers that take only a payload see as empty.
    pub value: Option<Bytes>,
    /// The key, which also selects the shard.
    pub key: Option<Bytes>,
    /// Header names and values, in order. Names may repeat, and a value may be null.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
    /// When the event happened, by the publisher's clock. It is stored in whole milliseconds since 1970; an earlier
    /// time becomes 0.
    pub event_time: Option<SystemTime>,
    /// The subject of the publisher's token, if the cluster records publishers. Publishing ignores this field.
    pub publisher: Option<String>,
    pub(crate) inherited_id: InheritedId,
}

impl Record {
    /// A record with this value and no metadata.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self { value: Some(value.into()), ..Self::null() }
    }

    /// A record with a null value, such as a tombstone for its key.
    pub fn null() -> Self {
        Self {
            value: None,
            key: None,
            headers: Vec::new(),
            event_time: None,
            publisher: None,
            inherited_id: InheritedId::default(),
        }
    }

    /// Sets the key.
    #[must_use]
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Appends a header.
    #[must_use]
    pub fn header(mut self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), Some(value.into())));
        self
    }

    /// The value of the last header with this name, which is case-sensitive. `None` if the header is missing or null.
    ///
    /// ```
    /// let record = felix_sdk_client::Record::new("paid").header("hop", "web").header("hop", "billing");
    /// assert_eq!(record.header_text("hop"), Some("billing"));
    /// assert_eq!(record.header_values("hop").count(), 2);
    /// ```
    pub fn header_value(&self, name: impl AsRef<[u8]>) -> Option<&Bytes> {
        self.header_values(name).next_back().flatten()
    }

    /// Like [`Record::header_value`], and also `None` if the value is not UTF-8.
    pub fn header_text(&self, name: impl AsRef<[u8]>) -> Option<&str> {
        str::from_utf8(self.header_value(name)?).ok()
    }

    /// The values of all headers with this name, in order. A null value is `None`.
    pub fn header_values(&self, name: impl AsRef<[u8]>) -> impl DoubleEndedIterator<Item = Option<&Bytes>> {
        self.headers.iter().filter(move |(other, _)| other == name.as_ref()).map(|(_, value)| value.as_ref())
    }

    /// Sets the event time.
    #[must_use]
    pub fn event_time(mut self, at: SystemTime) -> Self {
        self.event_time = Some(at);
        self
    }

    /// Sets the deduplication id, of 1 to 128 bytes. It is stored as the header `felix-id`.
    ///
    /// A durable stream leaves out a record whose id its shard has stored within the deduplication window, which is 10
    /// minutes by default. [`Receipt::stored`](crate::Receipt::stored) reports that. Without a key, the id selects the shard.
    ///
    /// A received record keeps its id when it is published again; see [`Record::forwarded`]. The exception is a record that
    /// a group delivered and that returns to the same stream. It would be a duplicate of itself, so it gets a new id.
    #[must_use]
    pub fn id(mut self, id: impl Into<Bytes>) -> Self {
        self.inherited_id = InheritedId::default();
        self.replace_header(ID_HEADER, id.into())
    }

    /// Hides the record from consumer groups for this long after the broker appends it. Subscribers see it at once.
    /// Brokers refuse a delay of over 30 years, or beyond the stream's retention age.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(publisher: felix_sdk::Publisher) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Record;
    ///
    /// let reminder = Record::new("remind").key("order-7").delay(Duration::from_secs(600));
    /// publisher.send_record(&reminder).await?.await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        self.replace_header(DELAY_HEADER, decimal_millis(delay))
    }

    /// Hides the record from consumer groups until this time, by the broker's clock. A past time delivers it at once.
    /// Brokers refuse a time that was evidently built from the wrong unit, such as seconds taken for milliseconds.
    #[must_use]
    pub fn deliver_at(self, at: SystemTime) -> Self {
        self.replace_header(
            DELIVER_AT_HEADER,
            decimal_millis(at.duration_since(UNIX_EPOCH).unwrap_or_default()),
        )
    }

    /// Prepares a received record to be published as a new one. It removes the `felix-*` headers, which belong to the
    /// original publish: the id could make the copy a duplicate, and the delay would start again.
    ///
    /// [`Job::forward`](crate::Job::forward) also sets a new id.
    ///
    /// ```no_run
    /// # async fn example(mut events: felix_sdk_client::Subscription, publisher: felix_sdk_client::Publisher)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some(next) = events.next_record().await {
    ///     let (_, record) = next?;
    ///     publisher.send_record(&record.forwarded()).await?;
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn forwarded(mut self) -> Self {
        self.headers.retain(|(name, _)| !name.starts_with(HEADER_PREFIX));
        Self { inherited_id: InheritedId::default(), ..self }
    }

    pub(crate) fn id_header(&self) -> Option<&[u8]> {
        self.header_value(ID_HEADER).map(|id| &**id)
    }

    fn replace_header(mut self, name: &'static str, value: Bytes) -> Self {
        self.headers.retain(|(other, _)| other != name);
        self.header(name, value)
    }

    /// A record as it was received: its payload, and its entry if it has metadata.
    pub(crate) fn received(payload: &Bytes, encoded: Option<&Bytes>) -> Self {
        let Some(encoded) = encoded else { return Self::new(payload.clone()) };
        let (entry, share) = (Entry::stored(encoded, true), |part| encoded.slice_ref(part));
        Self {
            value: entry.value.map(share),
            key: entry.key.map(share),
            headers: entry.headers.iter().map(|(name, value)| (share(name), value.map(share))).collect(),
            event_time: entry.event_time_ms.and_then(|ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms))),
            publisher: entry.publisher.map(|name| String::from_utf8_lossy(name).into_owned()),
            inherited_id: InheritedId::default(),
        }
    }

    /// What selects its shard: the key, or else the id.
    ///
    /// # Errors The id is invalid.
    #[doc(hidden)]
    pub fn routing_key(&self) -> Result<Option<&Bytes>, String> {
        let Some((_, id)) = self.headers.iter().rfind(|(name, _)| name == ID_HEADER) else {
            return Ok(self.key.as_ref());
        };
        check_id(id.as_deref().unwrap_or_default())?;
        Ok(self.key.as_ref().or(id.as_ref()))
    }

    /// Whether it can be sent as a bare value.
    pub(crate) fn is_plain(&self) -> bool {
        self.value.is_some() && self.key.is_none() && self.headers.is_empty() && self.event_time.is_none()
    }

    /// The bytes to send: its entry if `annotated`, else its value.
    #[doc(hidden)]
    pub fn encode(&self, annotated: bool) -> Bytes {
        if !annotated {
            return self.value.clone().unwrap_or_default();
        }
        let size =
            |(name, value): &(Bytes, Option<Bytes>)| 8 + name.len() + value.as_ref().map_or(0, Bytes::len);
        // An id and a trace context fit on the stack, which leaves the entry as the only allocation.
        let length: usize = self.headers.iter().map(size).sum();
        let (mut short, mut long) = ([0; 192], Vec::new());
        let headers = if length <= short.len() {
            &mut short[..length]
        } else {
            long.resize(length, 0);
            &mut long[..]
        };
        let mut free = &mut *headers;
        self.headers.iter().for_each(|(name, value)| Headers::push(&mut free, name, value.as_deref()));
        let since_1970 = self.event_time.map(|at| at.duration_since(UNIX_EPOCH).unwrap_or_default());
        let entry = Entry {
            event_time_ms: since_1970.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
            key: self.key.as_deref(),
            headers: Headers::decode(headers).unwrap_or_default(),
            publisher: None,
            value: self.value.as_deref(),
        };
        entry.to_bytes()
    }
}

/// # Errors The id is empty or too long.
pub fn check_id(id: &[u8]) -> Result<(), String> {
    if is_valid_id(id) { Ok(()) } else { Err(format!("{INVALID_ID}, not {}", id.len())) }
}

/// Rounds up, so that a delay is never shortened.
fn decimal_millis(time: Duration) -> Bytes {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_header_of_a_name_counts() {
        let mut record =
            Record::null().header("a", "1").header("b", &b"\xff"[..]).header("a", "2").header("c", "3");
        record.headers.push(("c".into(), None));
        assert_eq!(["a", "A", "b", "c"].map(|name| record.header_text(name)), [Some("2"), None, None, None]);
        assert_eq!(record.header_value(b"b").unwrap(), &b"\xff"[..]);
        assert_eq!(Vec::from_iter(record.header_values("c")), [Some(&Bytes::from("3")), None]);
    }

    #[test]
    fn a_record_survives_its_encoding_without_the_publisher() {
        let at = UNIX_EPOCH + Duration::from_millis(1_800_000_000_123);
        let mut full = Record::new("v").key("").header("a", "1").header("a", "").event_time(at);
        full.headers.push(("null".into(), None));
        for record in [full.clone().header("long", vec![7; 200]), full, Record::null(), Record::new("")] {
            let sent = Record { publisher: Some("me".into()), ..record.clone() };
            assert_eq!(Record::received(&Bytes::new(), Some(&sent.encode(true))), record);
        }
    }
}
