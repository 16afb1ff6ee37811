//! Keyset paging of listings.

use axum::extract::FromRequestParts;
use axum::extract::Query;
use axum::http::request::Parts;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use felix_control::Page;
use serde::de::DeserializeOwned;

use super::error::ApiError;
use crate::limits::{PAGE_ITEMS_DEFAULT, PAGE_ITEMS_MAX};
use crate::store::ledger::{Ledger, parse};
use crate::store::{Key, Row, StoreError, Want, past};

/// A query's parameters in the order given, repeated ones included.
pub(crate) struct Params(Vec<(String, String)>);

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Params, ApiError> {
        let query = Query::<Vec<(String, String)>>::from_request_parts(parts, state).await;
        query.map(|Query(pairs)| Params(pairs)).map_err(|_| ApiError::invalid("the query is not valid"))
    }
}

impl Params {
    /// The last value of a parameter.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().rfind(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Every value of a parameter.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    /// A parameter that is `true` or `false`, and false if absent.
    pub(crate) fn switch(&self, name: &'static str) -> Result<bool, ApiError> {
        self.get(name)
            .map_or(Ok(false), str::parse)
            .map_err(|_| ApiError::invalid(format!("{name} must be true or false")))
    }

    /// A parameter that is a number.
    pub(crate) fn number(&self, name: &'static str) -> Result<Option<u64>, ApiError> {
        let number =
            |text: &str| text.parse().map_err(|_| ApiError::invalid(format!("{name} must be a number")));
        self.get(name).map(number).transpose()
    }

    /// `limit` and `cursor`.
    pub(crate) fn page(&self) -> Result<PageRequest, ApiError> {
        let limit = match self.number("limit")? {
            None => PAGE_ITEMS_DEFAULT,
            Some(n) => match usize::try_from(n) {
                Ok(n) if (1..=PAGE_ITEMS_MAX).contains(&n) => n,
                _ => return Err(ApiError::invalid("limit must be 1 to 10000")),
            },
        };
        let cursor = self.get("cursor").filter(|cursor| !cursor.is_empty());
        let decode = |text: &str| {
            URL_SAFE_NO_PAD.decode(text).map_err(|_| ApiError::invalid("the cursor is not valid"))
        };
        Ok(PageRequest { limit, after: cursor.map(decode).transpose()? })
    }
}

/// The requested page of a listing.
pub(crate) struct PageRequest {
    limit: usize,
    /// The key of the previous page's last entry, without the listing's prefix.
    after: Option<Vec<u8>>,
}

impl PageRequest {
    /// Skips the entries up to `key`, which is given without the listing's prefix.
    pub(crate) fn after(self, key: Option<Vec<u8>>) -> PageRequest {
        PageRequest { after: self.after.max(key), ..self }
    }

    /// Reads a page of the rows under `prefix` that `keep` accepts. It is filled after filtering, so only the last page
    /// is short.
    pub(crate) fn read<T: DeserializeOwned>(
        &self,
        ledger: &Ledger,
        prefix: &[u8],
        keep: impl Fn(&T) -> bool,
    ) -> Result<Page<T>, ApiError> {
        let mut items = Vec::new();
        let next_cursor = self.scan(ledger, prefix, &mut |row| {
            let count = items.len();
            items.extend(Some(parse(row)?).filter(&keep));
            Ok(items.len() > count)
        })?;
        items.truncate(self.limit);
        Ok(Page { items, next_cursor })
    }

    /// Offers rows to `take` until it has accepted more than a page. Returns the cursor of the next page.
    fn scan(
        &self,
        ledger: &Ledger,
        prefix: &[u8],
        take: &mut dyn FnMut(&Row) -> Result<bool, StoreError>,
    ) -> Result<Option<String>, StoreError> {
        let until = past(prefix);
        let mut from = prefix.to_vec();
        if let Some(after) = &self.after {
            from.extend_from_slice(after);
            from.push(0);
        }
        let mut taken: Vec<Key> = Vec::new();
        // One extra row shows whether another page follows.
        while taken.len() <= self.limit {
            let want = Want { from, until: until.clone(), limit: self.limit + 1 };
            let rows = ledger.read(&[want])?.into_iter().next().unwrap_or_default();
            let Some((last, _)) = rows.last() else { return Ok(None) };
            from = last.clone();
            from.push(0);
            for (key, row) in rows {
                taken.extend(take(&row)?.then_some(key));
            }
        }
        Ok(taken[self.limit - 1].strip_prefix(prefix).map(|rest| URL_SAFE_NO_PAD.encode(rest)))
    }
}
