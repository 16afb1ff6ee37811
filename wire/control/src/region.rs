//! Which regions may hold or relay the data of another.

use serde::{Deserialize, Serialize};

/// Pairs of a source and a destination region. A bridge is directional and not transitive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RegionBridges(Vec<(String, String)>);

impl RegionBridges {
    /// Whether a broker in `region` may have the data of a stream or cache whose region is `home`.
    pub fn allows(&self, home: Option<&str>, region: &str) -> bool {
        home.is_none_or(|home| home == region || self.sources(region).any(|source| source == home))
    }

    /// The other regions whose data `region` may have.
    pub fn sources<'a>(&'a self, region: &'a str) -> impl Iterator<Item = &'a String> {
        self.0.iter().filter(move |(_, to)| to == region).map(|(from, _)| from)
    }
}

impl std::str::FromStr for RegionBridges {
    type Err = String;

    /// Parses `eu>us,eu>uk`.
    fn from_str(text: &str) -> Result<RegionBridges, String> {
        let parse = |bridge: &str| match bridge.split('>').map(str::trim).collect::<Vec<_>>()[..] {
            [from, to] if !from.is_empty() && !to.is_empty() => Ok((from.to_owned(), to.to_owned())),
            _ => Err(format!(
                "`{}` is not a bridge; write SOURCE>DESTINATION, such as eu>us",
                bridge.escape_debug()
            )),
        };
        let bridges = text.split(',').filter(|bridge| !bridge.trim().is_empty());
        bridges.map(parse).collect::<Result<_, _>>().map(RegionBridges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_is_directional_and_not_transitive() {
        let bridges: RegionBridges = " eu > us ,us>asia,".parse().unwrap();
        let allowed = |home| ["eu", "us", "asia"].map(|region| bridges.allows(home, region));
        assert_eq!(allowed(Some("eu")), [true, true, false]);
        assert_eq!(allowed(Some("us")), [false, true, true]);
        assert_eq!(allowed(None), [true; 3]);
        for bad in ["eu", "eu>", ">us", "a>b>c"] {
            assert!(bad.parse::<RegionBridges>().unwrap_err().contains(bad));
        }
    }
}
