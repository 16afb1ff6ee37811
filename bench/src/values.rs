//! Value parsers for flags: the shared syntax, narrowed to the types and ranges that the benchmarks use.

use std::ops::RangeInclusive;

use felix_process::input::{self, TimeUnit};

pub(crate) fn size<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    T::try_from(input::size(text)?).map_err(|_| "the size is too large".to_owned())
}

pub(crate) fn size_in(range: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| {
        let bytes = Some(size(text)?).filter(|bytes| range.contains(bytes));
        bytes.ok_or_else(|| format!("expected {} to {} bytes", range.start(), range.end()))
    }
}

/// A size in MiB, rounded up. A bare number is MiB.
pub(crate) fn mebibytes(text: &str) -> Result<u64, String> {
    let mib = input::number(text).or_else(|_| input::size(text).map(|bytes| bytes.div_ceil(1 << 20)))?;
    if (1..=1 << 20).contains(&mib) { Ok(mib) } else { Err("expected 1MiB to 1TiB".to_owned()) }
}

/// A duration in seconds. The caller checks the range.
pub(crate) fn duration(text: &str) -> Result<f64, String> {
    text.parse().or_else(|_| input::duration(text).map(|time| time.as_secs_f64()))
}

/// A finite duration that is long enough to measure CPU time over.
pub(crate) fn seconds(text: &str) -> Result<f64, String> {
    let value = duration(text)?;
    if (0.1..=3_600.0).contains(&value) { Ok(value) } else { Err("must be 0.1 to 3600 seconds".to_owned()) }
}

pub(crate) fn microseconds(text: &str) -> Result<u64, String> {
    TimeUnit::Microseconds.count(text)
}
