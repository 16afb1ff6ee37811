//! Value parsers for flags: the shared syntax, narrowed to the types and ranges that the benchmarks use.

use std::ops::RangeInclusive;

use felix_wire::input::{self, TimeUnit};

pub fn size<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    T::try_from(input::size(text)?).map_err(|_| "the size is too large".to_owned())
}

pub fn size_in(range: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| {
        let bytes = Some(size(text)?).filter(|bytes| range.contains(bytes));
        bytes.ok_or_else(|| format!("expected {} to {} bytes", range.start(), range.end()))
    }
}

/// A size in MiB, rounded up. A bare number is MiB.
pub fn mebibytes(text: &str) -> Result<u64, String> {
    let mib = input::number(text).or_else(|_| input::size(text).map(|bytes| bytes.div_ceil(1 << 20)))?;
    if (1..=1 << 20).contains(&mib) { Ok(mib) } else { Err("expected 1MiB to 1TiB".to_owned()) }
}

/// A duration in seconds. The caller checks the range.
pub fn duration(text: &str) -> Result<f64, String> {
    text.parse().or_else(|_| input::duration(text).map(|time| time.as_secs_f64()))
}

pub fn microseconds(text: &str) -> Result<u64, String> {
    TimeUnit::Microseconds.count(text)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::args::{Args, Command};

    #[test]
    fn every_argument_has_help() {
        assert_eq!(felix_wire::input::command::lint(&Args::command()), [""; 0]);
    }

    #[test]
    fn flags_accept_units_and_host_names() {
        let parse =
            |line: &str| Args::read(format!("felix-bench {line}").split(' ')).map(|args| args.command);
        let Ok(Some(Command::Load(load))) = parse("load --size 4KiB --duration 5s --warmup 0") else {
            panic!("not a load")
        };
        let shape = load.shape().unwrap();
        assert_eq!((shape.record_bytes, shape.duration_s, shape.warmup_s), (4_096, 5.0, 0.0));
        for (typed, plain) in [
            (
                "sink --bind localhost:1 --spin-us 1ms --mtu 8k",
                "sink --bind 127.0.0.1:1 --spin-us 1000 --mtu 8192",
            ),
            (
                "compare-disk --seconds 1m --keep-mib 1GiB --case ALL",
                "compare-disk --seconds 60 --keep-mib 1024",
            ),
        ] {
            assert_eq!(format!("{:?}", parse(typed).unwrap()), format!("{:?}", parse(plain).unwrap()));
        }
        assert!(parse("load --size 4GiB").is_err() && parse("restart --size 2MiB").is_err());
    }
}
