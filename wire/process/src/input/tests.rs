use clap::{Arg, Command};
use felix_wire::text::escape;
use proptest::prelude::*;

use super::settings::{Kind, Parser, from_toml, nearest};
use super::*;

#[test]
fn sizes_take_binary_and_decimal_units() {
    for (expected, texts) in [
        (4_096, &["4096", "+4096", "4_096", "4096b", "4k", "4KiB", " 4\tkib "][..]),
        (10 << 30, &["10G", "10g", "10Gi", "10GiB", "10GIB", "10 GiB", "10\u{a0}GiB"]),
        (10_000_000_000, &["10GB", "10 gb", "1e10"]),
        (3 << 29, &["1.5GiB", "1536m"]),
        (512, &[".5k"]),
        (u64::MAX, &["18446744073709551615"]),
    ] {
        for text in texts {
            assert_eq!(size(text), Ok(expected), "{text}");
        }
    }
    for text in ["", "-1", "GiB", ".k", "1.000", "1,5GB", "1é", "99999999999TiB", "184467440737095516155"] {
        assert!(size(text).is_err(), "{text}");
    }
    assert_eq!(
        [0, 1_500, 65_536, 10 << 30, 10_000_000_000].map(show_size),
        ["0", "1500", "64KiB", "10GiB", "10GB"]
    );
}

#[test]
fn durations_take_fractions_and_several_units() {
    for (millis, texts) in [
        (0, &["0", "0s"][..]),
        (250, &["250ms", ".25s", "250000us", "250MS"]),
        (5_400_000, &["+5400s", "90m", "1h30m", "1h 30min", "1.5h", "1.5H", "90 Minutes"]),
        (1_209_600_000, &["14d", "2w", "2 weeks"]),
    ] {
        for text in texts {
            assert_eq!(duration(text).map(|time| time.as_millis()), Ok(millis), "{text}");
        }
    }
    for text in
        ["", "7", "0.25", "s", "-1s", "1h30", "1,5h", "18446744073709551615", "18446744073709551615s 1000ms"]
    {
        assert!(duration(text).is_err(), "{text}");
    }
    assert!(duration("5M").unwrap_err().contains("ambiguous"));
    assert!(positive_duration("0").is_err() && positive_duration("10us").is_err());
    assert!(seconds("1500ms").is_err() && seconds("0").is_err());
    assert_eq!(seconds("2000ms").unwrap().as_secs(), 2);
    assert_eq!(["250", "1.5s"].map(|text| TimeUnit::Milliseconds.count(text)), [Ok(250), Ok(1_500)]);
    assert!(TimeUnit::Seconds.count("500ms").is_err(), "rounding to 0 would change the meaning");
    assert_eq!([0, 1, 90, 3_600, 604_800].map(show_seconds), ["0s", "1s", "90s", "1h", "7d"]);
}

proptest! {
    #[test]
    fn formatted_values_parse_back(count in 0..5_000_u64, unit in prop::sample::select(&[1_u64, 60, 1_000_000, 1 << 30][..])) {
        let value = count * unit;
        prop_assert_eq!(size(&show_size(value)), Ok(value));
        prop_assert_eq!(TimeUnit::Seconds.count(&show_seconds(value)), Ok(value));
    }
}

#[test]
fn messages_are_short_and_free_of_control_characters() {
    assert_eq!(escape("é\x1b[31m\n\u{9b}\u{202e}"), r"é\u{1b}[31m\n\u{9b}\u{202e}");
    let long = "é".repeat(10_000);
    assert!(size(&long).unwrap_err().len() < 300);
    let error = from_toml::<toml::Table>(&format!("a = 1\ntoken = {long}")).unwrap_err();
    assert!(error.starts_with("line 2, `token`: ") && !error.contains('é'), "{error}");
    assert!(from_toml::<toml::Table>("a =\u{a0}1").unwrap_err().contains("non-breaking space"));
}

#[test]
fn log_filters_accept_warning_and_reject_typos() {
    let parse = |text: &str| {
        Parser { home: None, warnings: Vec::new() }.parse("log_level", Kind::LogLevel, &text.into())
    };
    assert_eq!(parse("WARNING, quinn = Warning").unwrap(), "warn,quinn=warn");
    assert_eq!(parse("3").unwrap(), "info");
    for text in ["off", "felix_ctrl", "info,quinn_proto::connection", "a[span{b=1}]=debug"] {
        assert_eq!(parse(text).unwrap(), text);
    }
    for text in ["inof", "verbose", "9", "info,debgu", "felix=loudly"] {
        assert!(parse(text).unwrap_err().contains("error, warn, info"), "{text}");
    }
}

#[test]
fn a_misspelled_name_suggests_the_nearest() {
    let known = ["tls_cert", "tls_key", "quic_bind", "shed"];
    assert_eq!(nearest("tls-crt", known), Some("tls_cert"));
    assert_eq!(nearest("QUIC_BIND", known), Some("quic_bind"));
    assert_eq!(nearest("shd", known), Some("shed"));
    assert_eq!(nearest("completely_else", known), None);
}

#[test]
fn commands_gain_aliases_and_missing_help_is_found() {
    let ls = Command::new("ls").about("List").arg(Arg::new("format").value_parser(["json"]));
    let tool = command::lenient(Command::new("tool").subcommand(ls));
    assert_eq!(command::lint(&tool), ["tool has no description", "tool ls format has no description"]);
    assert_eq!(tool.try_get_matches_from(["tool", "list", "JSON"]).unwrap().subcommand_name(), Some("ls"));
}
