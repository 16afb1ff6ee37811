//! The text form of [`Positions`]. Applications store it, so it must stay readable.

use std::fmt;
use std::str::FromStr;

use felix_wire::id::Offset;

use super::{Position, Positions};
use crate::error::Error;

/// No positions. Empty text is an error instead, because an empty file would otherwise replay the whole stream.
const NONE: &str = "none";

impl fmt::Display for Positions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str(NONE);
        }
        for (index, (shard, position)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{shard}/{}", position.next.get())?;
            if let Some(boot) = position.boot {
                write!(f, "@{boot}")?;
            }
        }
        Ok(())
    }
}

impl FromStr for Positions {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        let mut positions = Self::default();
        if text == NONE {
            return Ok(positions);
        }
        for entry in text.split([',', ';', '\n', '\r']).map(str::trim).filter(|entry| !entry.is_empty()) {
            let invalid = || {
                let shown: String = entry.chars().take(64).collect();
                Error::config(format!("invalid position {shown:?}; expected SHARD/OFFSET, such as 0/12"))
            };
            let (shard, position) = entry.split_once('/').ok_or_else(invalid)?;
            let shard = shard.trim().parse().map_err(|_| invalid())?;
            if positions.0.insert(shard, parse_position(position).ok_or_else(invalid)?).is_some() {
                return Err(Error::config(format!("shard {shard} has more than one position")));
            }
        }
        if positions.0.is_empty() {
            return Err(Error::config(
                "the positions are empty; expected a list such as 0/12,1/7, or `none`",
            ));
        }
        Ok(positions)
    }
}

fn parse_position(text: &str) -> Option<Position> {
    let mut numbers = text.splitn(2, '@').map(|number| number.trim().parse());
    Some(Position { next: Offset(numbers.next()?.ok()?), boot: numbers.next().transpose().ok()? })
}

// A string works in every format, whereas integer keys and 64-bit numbers do not.
#[cfg(feature = "serde")]
impl serde::Serialize for Positions {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Positions {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Positions {
        let at = |next, boot| Position { next: Offset(next), boot };
        Positions([(0, at(12, None)), (3, at(7, Some(99)))].into())
    }

    #[test]
    fn positions_round_trip_through_text() {
        assert_eq!(sample().to_string(), "0/12,3/7@99");
        for text in ["0/12,3/7@99", "3/7@99\r\n0/12\r\n", " 0 / 12 ; 3/7 @ 99,"] {
            assert_eq!(text.parse(), Ok(sample()), "{text:?}");
        }
        assert_eq!(Positions::default().to_string().parse(), Ok(Positions::default()));
    }

    #[test]
    fn malformed_positions_are_rejected() {
        for text in ["", ",\n", "12", "0/", "0/-1", "0/1,000", "0/1@", "0/1@2@3", "0/1,0/2", "4294967296/0"] {
            assert!(text.parse::<Positions>().is_err(), "{text:?}");
        }
    }

    #[cfg(feature = "serde")]
    #[test]
    fn serde_uses_the_text_form() {
        let json = serde_json::to_value(sample()).unwrap();
        assert_eq!(json, "0/12,3/7@99");
        assert_eq!(serde_json::from_value::<Positions>(json).unwrap(), sample());
    }
}
