//! Values as JSON, which the `serde` feature enables. Scope: values.
//! Invariants: a null or deleted value reads as JSON's `null`, so an `Option` can take it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
/// Why a value could not be written or read as JSON.
pub use serde_json::Error as JsonError;

use crate::{Change, Delivery, Entry, Event, Job, LogRecord, Record, StateEntry};

impl Record {
    /// A record with this value as JSON, and no metadata.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(publisher: felix_sdk::Publisher, mut events: felix_sdk::Subscription)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Record;
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Order {
    ///     cents: u64,
    /// }
    /// publisher.send_record(&Record::from_json(&Order { cents: 250 })?.key("order-7")).await?.await?;
    /// while let Some(event) = events.next().await {
    ///     let order: Order = event?.json()?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The value has no JSON form, such as a map whose keys are structs.
    pub fn from_json<T: Serialize + ?Sized>(value: &T) -> Result<Self, JsonError> {
        serde_json::to_vec(value).map(Self::new)
    }
}

/// Adds `json` to each type, given how to reach its value.
macro_rules! readable {
    ($($type:ty: |$this:ident| $value:expr,)+) => {$(
        impl $type {
            /// Parses the value as JSON.
            ///
            /// # Errors
            /// The value is not JSON, or does not fit `T`.
            pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, JsonError> {
                let $this = self;
                parse($value)
            }
        }
    )+};
}

readable! {
    Record: |record| record.value.as_ref(),
    Job: |job| job.record.value.as_ref(),
    Event: |event| Some(&event.payload),
    Delivery: |delivery| Some(&delivery.payload),
    LogRecord: |record| Some(&record.payload),
    Entry: |entry| Some(&entry.value),
    Change: |change| change.value.as_ref(),
    StateEntry: |entry| entry.value.as_ref(),
}

fn parse<'a, T: Deserialize<'a>>(value: Option<&'a Bytes>) -> Result<T, JsonError> {
    serde_json::from_slice(value.map_or(b"null", |value| value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order<'a> {
        item: &'a str,
    }

    #[test]
    fn a_value_survives_json_and_a_wrong_one_names_its_fault() {
        let record = Record::from_json(&Order { item: "tea" }).unwrap();
        assert_eq!(record, Record::new(r#"{"item":"tea"}"#));
        let entry = Entry { value: record.value.clone().unwrap(), version: None };
        assert_eq!(record.json::<Order<'_>>().unwrap(), Order { item: "tea" });
        assert_eq!(entry.json::<Order<'_>>().unwrap(), Order { item: "tea" });
        assert_eq!(Record::null().json::<Option<Order<'_>>>().unwrap(), None);
        for (value, fault) in [("{}", "missing field `item`"), ("", "EOF"), ("tea", "line 1")] {
            let error = Record::new(value).json::<Order<'_>>().unwrap_err();
            assert!(error.to_string().contains(fault), "{error}");
        }
    }
}
