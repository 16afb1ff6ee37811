//! The filter of a read, as query parameters. Scope: per request.
//! Invariants: values are percent-decoded to bytes, because keys and headers need not be text.

use felix_sdk_client::Filter;
use percent_encoding::percent_decode_str;

use super::call::Call;
use super::problem::Problem;

/// The parameters that [`parse`] reads. Each may be repeated.
pub const PARAMETERS: &[&str] = &["key", "key_prefix", "header"];

pub fn parse(call: &Call, all_shards: bool) -> Result<Filter, Problem> {
    let mut filter = Filter::new().all_shards(all_shards);
    for (parameter, value) in call.parameters() {
        let mut value = Vec::from_iter(percent_decode_str(&value.replace('+', " ")));
        filter = match parameter {
            "key" => filter.key(value),
            "key_prefix" => filter.key_prefix(value),
            "header" => {
                let end = value.iter().position(|byte| *byte == b'=').filter(|end| *end > 0);
                let end = end.ok_or_else(|| Problem::invalid("`header` must be NAME=VALUE"))?;
                let name = Vec::from_iter(value.drain(..=end).take(end));
                filter.header(name, value)
            }
            _ => filter,
        };
    }
    filter.check().map_err(Problem::invalid)?;
    Ok(filter)
}
