//! The labeled counters of the Kafka listener. Scope: the cells after a core's plain counters.

use std::ops::RangeInclusive;

use felix_kafka::messages::ApiKey;
use felix_kafka::{APIS, ResponseError};

use super::counters::Counter;

/// The error codes that have a cell. Any other counts as the first.
const CODES: RangeInclusive<i16> = -1..=126;
const CODE_CELLS: usize = (*CODES.end() - *CODES.start() + 1) as usize;
const FIRST_REQUEST_CELL: usize = Counter::ALL.len() + Refused::ALL.len();
/// The cells of a core that has a listener, including its plain counters.
pub const CELLS: usize = FIRST_REQUEST_CELL + APIS.len() * CODE_CELLS;

/// Why a connection was closed as soon as it was accepted.
#[derive(Clone, Copy, Debug)]
pub enum Refused {
    Draining,
    ConnectionLimit,
    PerIpLimit,
}

impl Refused {
    /// Each with its label.
    pub const ALL: [(Refused, &str); 3] = [
        (Refused::Draining, "draining"),
        (Refused::ConnectionLimit, "connection_limit"),
        (Refused::PerIpLimit, "per_ip_limit"),
    ];

    pub fn cell(self) -> usize {
        Counter::ALL.len() + self as usize
    }
}

/// The cell of the requests to `api` whose first error was `code`.
pub(crate) fn request_cell(api: ApiKey, code: i16) -> usize {
    let code = if CODES.contains(&code) { code - CODES.start() } else { 0 };
    FIRST_REQUEST_CELL
        + APIS.iter().position(|known| known.key == api).unwrap_or(0) * CODE_CELLS
        + code as usize
}

/// The cell, API name and error of every request counter.
pub fn request_cells() -> impl Iterator<Item = (usize, &'static str, Option<ResponseError>)> {
    APIS.iter().flat_map(|api| {
        CODES.map(|code| (request_cell(api.key, code), api.name, ResponseError::try_from_code(code)))
    })
}
